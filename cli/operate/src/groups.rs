//! `broky groups`: lists the consumer groups of all nodes, or shows one with its members.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use broky_node::json::{GroupReport, Groups, MemberReport, OnNode};
use broky_shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, fail};
use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::stdio::print;
use broky_shell::table::{Align, Column, or_unknown, table};
use broky_shell::units::show_bytes;

use super::admin::get;
use super::args::{GroupsAction, GroupsArgs, ListArgs};
use super::group_changes::{create, delete, seek, update};

type Group = OnNode<GroupReport>;

const COLUMNS: [Column<Group>; 14] = [
    ("group", Align::Left, |group| group.report.name.clone()),
    ("node", Align::Left, |group| group.node.clone()),
    ("waiting", Align::Right, |group| show_waiting(&group.report)),
    ("running", Align::Right, |group| group.report.outstanding_messages.to_string()),
    ("scheduled", Align::Right, |group| show_scheduled(&group.report)),
    ("acked", Align::Right, |group| group.report.acked_messages.to_string()),
    ("again", Align::Right, |group| group.report.redelivered_messages.to_string()),
    ("dead", Align::Right, |group| dead(&group.report).to_string()),
    ("lost", Align::Right, |group| show_lost(&group.report)),
    ("patterns", Align::Left, |group| group.report.patterns.join(" ")),
    ("members", Align::Left, show_members),
    ("backlog", Align::Right, |group| show_bytes(group.report.backlog_bytes)),
    ("limit", Align::Right, |group| show_bytes(group.report.backlog_max_bytes)),
    ("oldest", Align::Right, |group| show_oldest(&group.report)),
];

const MEMBER_COLUMNS: [Column<MemberReport>; 6] = [
    ("member", Align::Left, |member| member.name.clone()),
    ("weight", Align::Right, |member| member.weight.to_string()),
    ("credit", Align::Right, |member| member.credit.to_string()),
    ("running", Align::Right, |member| member.outstanding_messages.to_string()),
    ("state", Align::Left, |member| String::from(if member.is_silent { "silent" } else { "active" })),
    ("id", Align::Left, |member| member.id.clone()),
];

/// Lists the consumer groups, or shows or changes one.
pub(crate) fn run(args: &GroupsArgs) -> anyhow::Result<()> {
    match &args.action {
        None => list(&args.list),
        Some(GroupsAction::Show { name }) => show(&args.list, name),
        Some(GroupsAction::Create(group)) => create(&args.list, group),
        Some(GroupsAction::Update(group)) => update(&args.list, group),
        Some(GroupsAction::Seek { name, to }) => seek(&args.list, name, *to),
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
    for OnNode { report: group, .. } in &answer.groups {
        if group.options.get("rate").is_some_and(|rate| rate == "0") {
            say!("broky: {} is paused", group.name);
        }
        group.problems.iter().for_each(|problem| say!("broky: {}: {problem}", group.name));
    }
    if answer.groups.iter().any(|group| group.report.uncounted_gaps > 0) {
        say!("broky: a ? under `lost` is a possible loss of unknown size; see `broky status`");
    }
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

fn parse(body: &str) -> anyhow::Result<Groups> {
    serde_json::from_str(body).context("the node's answer is no list of groups")
}

fn show_members(OnNode { report: group, .. }: &Group) -> String {
    let members: Vec<String> = group.members.iter().map(show_member).collect();
    if members.is_empty() { "none".to_owned() } else { members.join(" ") }
}

/// The dead letters that the group keeps, or those that it has pushed to its key.
pub(crate) fn dead(group: &GroupReport) -> u64 {
    let has_key = group.options.get("dead_letter_key").is_some_and(|key| !key.is_empty());
    if has_key { group.dead_letters } else { group.dead_messages }
}

/// The number of lost messages. A `?` marks gaps of unknown length.
fn show_lost(group: &GroupReport) -> String {
    match (group.lost_messages, group.uncounted_gaps) {
        (counted, 0) => counted.to_string(),
        (0, _) => "?".to_owned(),
        (counted, _) => format!("{counted}+?"),
    }
}

/// The jobs that wait for a worker. The lag also has those in their back-off, which count as scheduled.
pub(crate) fn show_waiting(group: &GroupReport) -> String {
    or_unknown(group.lag_messages.map(|lag| lag.saturating_sub(group.delayed_messages)), |jobs| jobs.to_string())
}

pub(crate) fn show_scheduled(group: &GroupReport) -> String {
    (group.scheduled_messages + group.delayed_messages).to_string()
}

/// The age of the oldest unsettled message, in its two largest units: `1h5m`, `12s`.
fn show_oldest(group: &GroupReport) -> String {
    let seconds = Duration::try_from_secs_f64(group.oldest_seconds).unwrap_or_default().as_secs();
    match seconds {
        _ if group.backlog_messages == 0 => "-".to_owned(),
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{}m", seconds / 3_600, seconds / 60 % 60),
        86_400.. => format!("{}d{}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

fn show_backlog(group: &GroupReport) -> String {
    let (bytes, limit) = (show_bytes(group.backlog_bytes), show_bytes(group.backlog_max_bytes));
    let rejecting = if group.is_rejecting { "  (full: pushes are rejected)" } else { "" };
    format!("{bytes} of {limit}  messages={}  oldest={}{rejecting}", group.backlog_messages, show_oldest(group))
}

pub(crate) fn show_options(options: &BTreeMap<String, String>) -> String {
    let pairs: Vec<_> = options.iter().map(|(name, value)| printable(format!("{name}={value}"))).collect();
    pairs.join("  ")
}

fn describe(OnNode { node, report: group }: &Group) -> String {
    let pairs = |pairs: &mut dyn Iterator<Item = (&str, String)>| {
        let pairs: Vec<_> = pairs.map(|(name, value)| printable(format!("{name}={value}"))).collect();
        pairs.join("  ")
    };
    let jobs = [
        ("waiting", show_waiting(group)),
        ("running", group.outstanding_messages.to_string()),
        ("scheduled", show_scheduled(group)),
        ("dead", group.dead_messages.to_string()),
    ];
    let counts = [
        ("acked", group.acked_messages.to_string()),
        ("again", group.redelivered_messages.to_string()),
        ("dead", group.dead_letters.to_string()),
        ("lost", show_lost(group)),
        ("expired", group.expired_messages.to_string()),
    ];
    let problems: Vec<_> = group.problems.iter().map(|text| format!("problem       {}\n", printable(text))).collect();
    format!(
        "group {} at node {}\npatterns      {}\noptions       {}\njobs          {}\nmessages      {}\nignored acks  {}\n\
         backlog       {}\n{}\n{}",
        printable(&group.name),
        printable(node),
        printable(group.patterns.join(" ")),
        show_options(&group.options),
        pairs(&mut jobs.into_iter()),
        pairs(&mut counts.into_iter()),
        pairs(&mut group.ignored_acks.iter().map(|(name, count)| (name.as_str(), count.to_string()))),
        show_backlog(group),
        problems.concat(),
        table(&MEMBER_COLUMNS, &group.members, usize::MAX),
    )
}

/// The member's name, and the number of its unacknowledged messages.
fn show_member(member: &MemberReport) -> String {
    let silent = if member.is_silent { ", silent" } else { "" };
    format!("{}({}{silent})", member.name, member.outstanding_messages)
}
