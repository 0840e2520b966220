//! `broky groups`: lists the consumer groups of all nodes, shows one with its members, or deletes one.

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde::Deserialize;

use crate::admin::{encode, get, post};
use crate::args::{GroupsAction, GroupsArgs, ListArgs};
use crate::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, fail};
use crate::say::say;
use crate::stdio::print;
use crate::table::{Align, printable, table};

/// A consumer group, as its coordinator reports it.
#[derive(Deserialize)]
struct Group {
    name: String,
    /// The node that coordinates the group.
    node: String,
    patterns: Vec<String>,
    options: BTreeMap<String, String>,
    members: Vec<Member>,
    /// `None` when the group does not run, because it has had no members for a while.
    lag_messages: Option<u64>,
    outstanding_messages: u64,
    acked_messages: u64,
    redelivered_messages: u64,
    dead_letters: u64,
    lost_messages: u64,
    #[serde(default)]
    expired_messages: u64,
    /// Number of acknowledgements and other settlements that the group ignored, by cause.
    ignored_acks: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
struct Member {
    name: String,
    weight: u32,
    credit: u64,
    outstanding_messages: u64,
    /// Whether the member has let a deadline pass, and has settled nothing since.
    is_silent: bool,
}

#[derive(Deserialize)]
struct Answer {
    groups: Vec<Group>,
    /// Nodes that did not answer.
    silent: Vec<String>,
}

const HEADER: [(&str, Align); 10] = [
    ("group", Align::Left),
    ("node", Align::Left),
    ("lag", Align::Right),
    ("held", Align::Right),
    ("acked", Align::Right),
    ("again", Align::Right),
    ("dead", Align::Right),
    ("lost", Align::Right),
    ("patterns", Align::Left),
    ("members", Align::Left),
];

const MEMBERS_HEADER: [(&str, Align); 5] = [
    ("member", Align::Left),
    ("weight", Align::Right),
    ("credit", Align::Right),
    ("held", Align::Right),
    ("state", Align::Left),
];

pub(crate) fn run(args: &GroupsArgs) -> anyhow::Result<()> {
    match &args.action {
        None => list(&args.list),
        Some(GroupsAction::Show { name }) => show(&args.list, name),
        Some(GroupsAction::Delete { name }) => delete(&args.list, name),
    }
}

fn list(args: &ListArgs) -> anyhow::Result<()> {
    let body = get(&args.admin, "/groups").or_exit(UNAVAILABLE)?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    let answer = parse(&body)?;
    let rows: Vec<_> = answer.groups.iter().map(Group::row).collect();
    print(&table(&HEADER, &rows, usize::MAX)).or_exit(IO_ERROR)?;
    if !answer.silent.is_empty() {
        say!("broky: {} did not answer; their groups are missing", answer.silent.join(", "));
    }
    Ok(())
}

fn show(args: &ListArgs, name: &str) -> anyhow::Result<()> {
    let body = get(&args.admin, "/groups").or_exit(UNAVAILABLE)?;
    let Answer { groups, silent } = parse(&body)?;
    let Some(group) = groups.iter().find(|group| group.name == name) else {
        let silent = if silent.is_empty() { String::new() } else { format!("; {} did not answer", silent.join(", ")) };
        return Err(fail(FAILED, format!("no group is called {name:?}{silent}")));
    };
    if args.json {
        let answer: serde_json::Value = serde_json::from_str(&body)?;
        let groups = answer.get("groups").and_then(serde_json::Value::as_array).into_iter().flatten();
        let mut group = groups.filter(|group| group.get("name").is_some_and(|it| it == name));
        return print(&format!("{}\n", group.next().unwrap_or_default())).or_exit(IO_ERROR);
    }
    print(&group.describe()).or_exit(IO_ERROR)
}

fn delete(args: &ListArgs, name: &str) -> anyhow::Result<()> {
    let path = format!("/groups/{}/delete", encode(name));
    let answer = post(&args.admin, &path).or_exit(UNAVAILABLE)?;
    match answer.status {
        200 => say!("{name} is deleted"),
        503 => return Err(fail(UNAVAILABLE, format!("{name} is not deleted: {}", answer.body.trim()))),
        _ => return Err(fail(FAILED, format!("{name} is not deleted: {}", answer.body.trim()))),
    }
    Ok(())
}

fn parse(body: &str) -> anyhow::Result<Answer> {
    serde_json::from_str(body).context("the node's answer is no list of groups")
}

impl Group {
    fn row(&self) -> Vec<String> {
        let counts = [
            self.outstanding_messages,
            self.acked_messages,
            self.redelivered_messages,
            self.dead_letters,
            self.lost_messages,
        ];
        let members: Vec<String> = self.members.iter().map(Member::show).collect();
        let names = [printable(&self.name), self.node.clone(), self.lag()];
        let members = if members.is_empty() { "none".to_owned() } else { members.join(" ") };
        let lists = [printable(&self.patterns.join(" ")), members];
        names.into_iter().chain(counts.iter().map(u64::to_string)).chain(lists).collect()
    }

    fn lag(&self) -> String {
        self.lag_messages.map_or_else(|| "?".to_owned(), |lag| lag.to_string())
    }

    fn describe(&self) -> String {
        let pairs = |pairs: &mut dyn Iterator<Item = (&str, String)>| {
            let pairs: Vec<_> = pairs.map(|(name, value)| format!("{name}={}", printable(&value))).collect();
            pairs.join("  ")
        };
        let counts = [
            ("lag", self.lag()),
            ("held", self.outstanding_messages.to_string()),
            ("acked", self.acked_messages.to_string()),
            ("again", self.redelivered_messages.to_string()),
            ("dead", self.dead_letters.to_string()),
            ("lost", self.lost_messages.to_string()),
            ("expired", self.expired_messages.to_string()),
        ];
        let rows: Vec<_> = self.members.iter().map(Member::row).collect();
        format!(
            "group {} at node {}\npatterns      {}\noptions       {}\nmessages      {}\nignored acks  {}\n\n{}",
            printable(&self.name),
            self.node,
            printable(&self.patterns.join(" ")),
            pairs(&mut self.options.iter().map(|(name, value)| (name.as_str(), value.clone()))),
            pairs(&mut counts.into_iter()),
            pairs(&mut self.ignored_acks.iter().map(|(name, count)| (name.as_str(), count.to_string()))),
            table(&MEMBERS_HEADER, &rows, usize::MAX),
        )
    }
}

impl Member {
    fn row(&self) -> Vec<String> {
        let state = if self.is_silent { "silent" } else { "active" };
        let counts = [u64::from(self.weight), self.credit, self.outstanding_messages].map(|count| count.to_string());
        std::iter::once(printable(&self.name)).chain(counts).chain([state.to_owned()]).collect()
    }

    /// The member's name, and the number of messages that it holds.
    fn show(&self) -> String {
        let silent = if self.is_silent { ", silent" } else { "" };
        format!("{}({}{silent})", printable(&self.name), self.outstanding_messages)
    }
}
