//! `broky explain`: shows why groups and subscribers get the messages of a key, or do not get them.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::Context as _;
use broky_node::json::{Explained, GroupReport, Log};
use broky_shell::exit::{IO_ERROR, OrExit as _, UNAVAILABLE};
use broky_shell::printable::printable;
use broky_shell::stdio::print;
use broky_shell::table::or_unknown;

use super::admin::{encode, get};
use super::args::ExplainArgs;
use super::subscribers::{show_age, show_name, warn_of_silent};

/// Shows the vbucket of a key, its replicas, and the groups and subscribers that match.
pub(crate) fn run(args: &ExplainArgs) -> anyhow::Result<()> {
    let mut path = format!("/explain?key={}", encode(args.key.as_bytes()));
    if let Some(partition) = &args.partition {
        path += &format!("&partition={}", encode(partition.as_bytes()));
    }
    let body = get(&args.admin, &path).or_exit(UNAVAILABLE)?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    let explained: Explained = serde_json::from_str(&body).context("the node's answer explains nothing")?;
    print(&show(&explained)).or_exit(IO_ERROR)?;
    warn_of_silent(&explained.silent);
    Ok(())
}

fn show(explained: &Explained) -> String {
    // Writing to a string cannot fail.
    let mut text = String::new();
    let _ = writeln!(text, "vbucket        {} (token {:#010x})", explained.vbucket, explained.token);
    let _ = match &explained.leader {
        Some(leader) => writeln!(text, "leader         {}, epoch {}", printable(leader), explained.epoch),
        None => writeln!(text, "leader         none: messages wait until a replica is back"),
    };
    if explained.is_frozen {
        let _ = writeln!(text, "               too few replicas are in sync: nothing is committed");
    }
    for replica in &explained.replicas {
        let state = if replica.in_sync { "in sync" } else { "not in sync" };
        let log = match &replica.log {
            Some(Log { start, end, committed }) if start == end => format!("no messages, next offset {committed}"),
            Some(Log { start, end, committed }) => {
                let uncommitted =
                    if committed < end { format!(", {} not committed", end - committed) } else { String::new() };
                format!("offsets {start} to {}{uncommitted}", end - 1)
            }
            None => "no answer".to_owned(),
        };
        let _ = writeln!(text, "replica        {}: {state}, {log}", printable(&replica.node));
    }
    text.extend(explained.groups.iter().map(|group| show_group(&group.report)));
    if explained.subscribers.is_empty() {
        text += "subscribers    none matches this key\n";
    }
    for subscriber in &explained.subscribers {
        let offset = subscriber.report.offset.map(|offset| format!(", next offset {offset}")).unwrap_or_default();
        let name = show_name(subscriber);
        let _ = writeln!(text, "subscriber     {name}: {} messages behind{offset}", subscriber.report.lag_messages);
    }
    text
}

fn show_group(group: &GroupReport) -> String {
    let lag = or_unknown(group.lag_messages, |lag| lag.to_string());
    let (name, members, held) = (printable(&group.name), group.members.len(), group.outstanding_messages);
    let mut text = format!("group          {name}: {lag} messages behind, {held} held by {members} member(s)");
    // Writing to a string cannot fail.
    if group.oldest_seconds > 0.0 {
        let _ = write!(text, ", the oldest is {} old", show_age(group.oldest_seconds));
    }
    for problem in &group.problems {
        let _ = write!(text, "\n               {}", printable(problem));
    }
    text + "\n"
}
