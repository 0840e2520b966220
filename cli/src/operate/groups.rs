//! `broky groups`: lists the consumer groups of all nodes, shows one with its members, or deletes one.

use anyhow::Context as _;
use broky_node::json::{GroupReport, Groups, MemberReport, OnNode};

use super::admin::{encode, get, post};
use super::args::{GroupsAction, GroupsArgs, ListArgs};
use super::table::{Align, Column, printable, table};
use crate::shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, fail};
use crate::shell::say::say;
use crate::shell::stdio::print;

type Group = OnNode<GroupReport>;

const COLUMNS: [Column<Group>; 10] = [
    ("group", Align::Left, |group| printable(&group.report.name)),
    ("node", Align::Left, |group| group.node.clone()),
    ("lag", Align::Right, show_lag),
    ("held", Align::Right, |group| group.report.outstanding_messages.to_string()),
    ("acked", Align::Right, |group| group.report.acked_messages.to_string()),
    ("again", Align::Right, |group| group.report.redelivered_messages.to_string()),
    ("dead", Align::Right, |group| group.report.dead_letters.to_string()),
    ("lost", Align::Right, |group| group.report.lost_messages.to_string()),
    ("patterns", Align::Left, |group| printable(&group.report.patterns.join(" "))),
    ("members", Align::Left, show_members),
];

const MEMBER_COLUMNS: [Column<MemberReport>; 5] = [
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
    let Groups { groups, silent } = parse(&body)?;
    let Some(group) = groups.iter().find(|group| group.report.name == name) else {
        let silent = if silent.is_empty() { String::new() } else { format!("; {} did not answer", silent.join(", ")) };
        return Err(fail(FAILED, format!("no group is called {name:?}{silent}")));
    };
    if args.json {
        let answer: serde_json::Value = serde_json::from_str(&body)?;
        let groups = answer.get("groups").and_then(serde_json::Value::as_array).into_iter().flatten();
        let mut group = groups.filter(|group| group.get("name").is_some_and(|it| it == name));
        return print(&format!("{}\n", group.next().unwrap_or_default())).or_exit(IO_ERROR);
    }
    print(&describe(group)).or_exit(IO_ERROR)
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

fn parse(body: &str) -> anyhow::Result<Groups> {
    serde_json::from_str(body).context("the node's answer is no list of groups")
}

fn show_members(OnNode { report: group, .. }: &Group) -> String {
    let members: Vec<String> = group.members.iter().map(show_member).collect();
    if members.is_empty() { "none".to_owned() } else { members.join(" ") }
}

fn show_lag(OnNode { report: group, .. }: &Group) -> String {
    group.lag_messages.map_or_else(|| "?".to_owned(), |lag| lag.to_string())
}

fn describe(whole: &Group) -> String {
    let OnNode { node, report: group } = whole;
    let pairs = |pairs: &mut dyn Iterator<Item = (&str, String)>| {
        let pairs: Vec<_> = pairs.map(|(name, value)| format!("{name}={}", printable(&value))).collect();
        pairs.join("  ")
    };
    let counts = [
        ("lag", show_lag(whole)),
        ("held", group.outstanding_messages.to_string()),
        ("acked", group.acked_messages.to_string()),
        ("again", group.redelivered_messages.to_string()),
        ("dead", group.dead_letters.to_string()),
        ("lost", group.lost_messages.to_string()),
        ("expired", group.expired_messages.to_string()),
    ];
    format!(
        "group {} at node {}\npatterns      {}\noptions       {}\nmessages      {}\nignored acks  {}\n\n{}",
        printable(&group.name),
        node,
        printable(&group.patterns.join(" ")),
        pairs(&mut group.options.iter().map(|(name, value)| (name.as_str(), value.clone()))),
        pairs(&mut counts.into_iter()),
        pairs(&mut group.ignored_acks.iter().map(|(name, count)| (name.as_str(), count.to_string()))),
        table(&MEMBER_COLUMNS, &group.members, usize::MAX),
    )
}

/// The member's name, and the number of its unacknowledged messages.
fn show_member(member: &MemberReport) -> String {
    let silent = if member.is_silent { ", silent" } else { "" };
    format!("{}({}{silent})", printable(&member.name), member.outstanding_messages)
}
