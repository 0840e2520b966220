//! `broky groups`: lists the consumer groups of all nodes, shows one with its members, or deletes one.

use std::collections::BTreeMap;

use super::args::{GroupsAction, GroupsArgs, ListArgs};
use crate::shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, fail};
use crate::shell::say::say;
use crate::shell::stdio::print;
use anyhow::Context as _;
use serde::Deserialize;

use super::admin::{encode, get, post};
use super::table::{Align, Column, printable, table};

/// A consumer group, as its coordinator reports it.
#[derive(Deserialize)]
struct Group {
    name: String,
    /// The node that coordinates the group.
    node: String,
    patterns: Vec<String>,
    options: BTreeMap<String, String>,
    members: Vec<Member>,
    /// The group's lag, in messages. `None` when the group has stopped because it had no members for a while.
    lag_messages: Option<u64>,
    outstanding_messages: u64,
    acked_messages: u64,
    redelivered_messages: u64,
    dead_letters: u64,
    lost_messages: u64,
    #[serde(default)]
    expired_messages: u64,
    /// How many acks, nacks and similar requests the group has ignored, by cause.
    ignored_acks: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
struct Member {
    name: String,
    weight: u32,
    credit: u64,
    outstanding_messages: u64,
    /// Whether the group suspects that the member hangs. There are two causes:
    ///
    /// - The member missed an ack deadline.
    /// - With `--affinity`, the member had neither credit nor messages for the length of an ack deadline.
    is_silent: bool,
}

#[derive(Deserialize)]
struct Answer {
    groups: Vec<Group>,
    /// Nodes that did not answer.
    silent: Vec<String>,
}

const COLUMNS: [Column<Group>; 10] = [
    ("group", Align::Left, |group| printable(&group.name)),
    ("node", Align::Left, |group| group.node.clone()),
    ("lag", Align::Right, Group::lag),
    ("held", Align::Right, |group| group.outstanding_messages.to_string()),
    ("acked", Align::Right, |group| group.acked_messages.to_string()),
    ("again", Align::Right, |group| group.redelivered_messages.to_string()),
    ("dead", Align::Right, |group| group.dead_letters.to_string()),
    ("lost", Align::Right, |group| group.lost_messages.to_string()),
    ("patterns", Align::Left, |group| printable(&group.patterns.join(" "))),
    ("members", Align::Left, Group::show_members),
];

const MEMBER_COLUMNS: [Column<Member>; 5] = [
    ("member", Align::Left, |member| printable(&member.name)),
    ("weight", Align::Right, |member| member.weight.to_string()),
    ("credit", Align::Right, |member| member.credit.to_string()),
    ("held", Align::Right, |member| member.outstanding_messages.to_string()),
    ("state", Align::Left, |member| String::from(if member.is_silent { "silent" } else { "active" })),
];

/// Lists the consumer groups, or shows or deletes one.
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
    print(&table(&COLUMNS, &answer.groups, usize::MAX)).or_exit(IO_ERROR)?;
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
    fn show_members(&self) -> String {
        let members: Vec<String> = self.members.iter().map(Member::show).collect();
        if members.is_empty() { "none".to_owned() } else { members.join(" ") }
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
        format!(
            "group {} at node {}\npatterns      {}\noptions       {}\nmessages      {}\nignored acks  {}\n\n{}",
            printable(&self.name),
            self.node,
            printable(&self.patterns.join(" ")),
            pairs(&mut self.options.iter().map(|(name, value)| (name.as_str(), value.clone()))),
            pairs(&mut counts.into_iter()),
            pairs(&mut self.ignored_acks.iter().map(|(name, count)| (name.as_str(), count.to_string()))),
            table(&MEMBER_COLUMNS, &self.members, usize::MAX),
        )
    }
}

impl Member {
    /// The member's name, and the number of its unacknowledged messages.
    fn show(&self) -> String {
        let silent = if self.is_silent { ", silent" } else { "" };
        format!("{}({}{silent})", printable(&self.name), self.outstanding_messages)
    }
}
