//! Formats the output of `broky status` as text.

use std::io::{Result, Write};
use std::time::Duration;

use broky_node::json::{ClusterStatus, NodeStatus, Outlook, Status, Storage};
use broky_shell::printable::printable;
use broky_shell::table::{Align, Column, name_order, or_unknown, table};
use broky_shell::units::{show_bytes, show_count};
use jiff::Timestamp;
use jiff::civil::{DateTime, datetime};
use jiff::tz::Offset;

use super::gather::Facts;
use super::state::{may_answer, state};
use crate::subscribers::show_age;

/// The `access_hash` that a node reports when it has no file of users and permissions (`--access`).
const NO_ACCESS: &str = "none";

pub(super) fn show(out: &mut impl Write, status: &Status, facts: &[Facts]) -> Result<()> {
    writeln!(out, "{}", show_outlook(&status.outlook))?;
    let shards = if status.shards > 0 { format!(", {} shard(s)", status.shards) } else { String::new() };
    writeln!(
        out,
        "node           {} at {}, up {:.0} s, {} worker(s){shards}",
        printable(&status.name),
        printable(&status.address),
        status.uptime_seconds,
        status.workers
    )?;
    writeln!(out, "cluster        {}", printable(&status.cluster_id))?;
    if let Some(expires) = status.certificate_expires.and_then(utc_of) {
        writeln!(out, "certificate    {}", show_expiry(expires, Offset::UTC.to_datetime(Timestamp::now())))?;
    }
    writeln!(out, "time zones     {}", printable(&status.time_zones))?;
    writeln!(out, "vbuckets led   {}", status.vbuckets_led)?;
    writeln!(
        out,
        "memory         {} of {}",
        show_bytes(status.memory_used_bytes),
        show_bytes(status.memory_max_bytes)
    )?;
    show_storage(out, status.storage)?;
    if let Some(disk) = status.disk {
        let [free, size, reserved] = [disk.free_bytes, disk.size_bytes, disk.reserved_bytes].map(show_bytes);
        writeln!(out, "disk           {free} of {size} free; the control log has {reserved}")?;
    }
    writeln!(out, "connections    {}, {} subscriptions", status.connections, status.subscriptions)?;
    writeln!(
        out,
        "messages       {} pushed, {} delivered, {} reported as missed",
        show_count(status.pushed_messages),
        show_count(status.delivered_messages),
        show_count(status.dropped_messages)
    )?;
    show_cluster(out, &status.cluster)?;
    writeln!(out)?;
    show_nodes(out, &status.cluster.nodes, facts)
}

/// Four lines: the state, the loss of data, the effect of one more failure, and the cure.
pub(crate) fn show_outlook(outlook: &Outlook) -> String {
    let Outlook { state, summary, data, next_failure, action, .. } = outlook;
    let state = format!("{state}: {summary}");
    let lines = [("state", &state), ("data", data), ("next failure", next_failure), ("to do", action)];
    let line = |(label, text): (&str, &String)| format!("{label:15}{}\n", printable(text));
    let mut text = lines.map(line).concat();
    if !outlook.next_stop.is_empty() {
        text += &line(("next stop", &outlook.next_stop));
    }
    for file in &outlook.saved_files {
        let label = if file.is_pending { "not loaded yet" } else { "kept file" };
        let age = show_age(file.age_seconds as f64);
        text += &line((label, &format!("at {}, {age} old: {}", file.node, file.command)));
    }
    text
}

fn show_storage(out: &mut impl Write, storage: Storage) -> Result<()> {
    let Storage { backlog_bytes, backlog_max_bytes, retained_bytes, retained_max_bytes, .. } = storage;
    writeln!(out, "backlogs       {} of {}", show_bytes(backlog_bytes), show_bytes(backlog_max_bytes))?;
    writeln!(out, "retained       {} of {}", show_bytes(retained_bytes), show_bytes(retained_max_bytes))?;
    if let Some(percent) = storage.fullest_share_percent {
        writeln!(out, "fullest share  {percent} %")?;
    }
    if storage.evictable_bytes > 0 {
        writeln!(out, "evictable      {}", show_bytes(storage.evictable_bytes))?;
    }
    if let Some(advised) = storage.advised_shards {
        writeln!(out, "shards         too few: this node has cores for {advised}, which needs a new cluster")?;
    }
    writeln!(out, "oldest message {}", show_oldest(storage))
}

fn show_oldest(storage: Storage) -> String {
    storage.oldest_message_seconds.map_or_else(|| "none".to_owned(), show_age)
}

fn show_cluster(out: &mut impl Write, cluster: &ClusterStatus) -> Result<()> {
    if let Some(reason) = &cluster.waiting_for {
        writeln!(out, "not ready      {}", printable(reason))?;
    }
    let ClusterStatus { replicas, vbuckets, min_isr, under_replicated, frozen, leaderless, moving, misplaced, .. } =
        cluster;
    // Show the effective replication factor. Each replica needs its own node, so the number of nodes limits it.
    let replicas_now = usize::from(*replicas).min(cluster.nodes.len());
    let min_isr = usize::from(*min_isr).min(replicas_now);
    let wanted = if replicas_now < usize::from(*replicas) {
        format!("; {replicas} once there are as many nodes")
    } else {
        String::new()
    };
    writeln!(out, "replicas       {replicas_now} of each of {vbuckets} vbuckets, {min_isr} to commit{wanted}")?;
    if !cluster.is_current {
        writeln!(out, "health         unknown, because no raft leader is heard. Before that:")?;
    }
    writeln!(
        out,
        "health         {under_replicated} vbuckets under-replicated, {frozen} frozen, {leaderless} without a leader"
    )?;
    writeln!(out, "moves          {moving} vbuckets being copied, {misplaced} not yet where they should be")?;
    show_risks(out, cluster)?;
    for node in &cluster.nodes {
        let Some(skew) = node.large_clock_skew_seconds() else { continue };
        let side = if skew > 0.0 { "ahead of" } else { "behind" };
        let (name, seconds) = (printable(&node.name), skew.abs());
        writeln!(
            out,
            "clock          {name} is {seconds:.0} s {side} the other nodes: synchronize the clocks with NTP"
        )?;
    }
    let raft = &cluster.raft;
    let leader = printable(raft.leader.as_deref().unwrap_or("nobody"));
    writeln!(
        out,
        "raft           led by {leader} in term {}, {} applied, map {}; voters: {}; learners: {}",
        raft.term,
        raft.last_applied,
        cluster.map_version,
        list(&raft.voters),
        list(&raft.learners)
    )
}

fn show_risks(out: &mut impl Write, cluster: &ClusterStatus) -> Result<()> {
    if cluster.risks.is_empty() {
        let or_zone = if cluster.nodes.iter().all(|node| node.zone.is_empty()) { "" } else { " or zone" };
        writeln!(out, "risk           none: pushes continue after the loss of any one node{or_zone}")?;
    }
    for risk in &cluster.risks {
        let lost = if risk.name.is_empty() {
            "the nodes without a zone".to_owned()
        } else {
            printable(format!("{} {}", risk.kind, risk.name))
        };
        let effect = match risk.loses_majority {
            true => "the cluster: no majority of the voters would remain".to_owned(),
            false => format!("{} vbuckets: too few copies would remain", risk.frozen),
        };
        writeln!(out, "risk           the loss of {lost} would stop {effect}")?;
    }
    Ok(())
}

fn show_nodes(out: &mut impl Write, nodes: &[NodeStatus], facts: &[Facts]) -> Result<()> {
    let columns: [Column<(&NodeStatus, &Facts)>; 14] = [
        ("  node", Align::Left, |(node, _)| format!("{} {}", if node.is_me { '*' } else { ' ' }, node.name)),
        ("id", Align::Right, |(node, _)| node.id.to_string()),
        ("incarnation", Align::Right, |(node, _)| node.incarnation.to_string()),
        ("zone", Align::Left, |(node, _)| if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() }),
        ("state", Align::Left, |(node, _)| state(node).to_owned()),
        ("leads", Align::Right, |(node, _)| node.leads.to_string()),
        ("copies", Align::Right, |(node, _)| node.copies.to_string()),
        ("in sync", Align::Right, |(node, _)| node.in_sync.to_string()),
        ("copying", Align::Right, |(node, _)| node.learning.to_string()),
        ("to copy", Align::Right, |(_, facts)| or_unknown(facts.lag_messages, show_count)),
        ("pushed", Align::Right, |(_, facts)| or_unknown(facts.pushed_messages, show_count)),
        ("memory", Align::Right, |(_, facts)| or_unknown(facts.memory_used_bytes, show_bytes)),
        ("clients", Align::Left, |(node, _)| node.client.clone()),
        ("oldest", Align::Right, |(_, facts)| facts.storage.map_or_else(|| "?".to_owned(), show_oldest)),
    ];
    let mut rows: Vec<_> = nodes.iter().zip(facts).collect();
    rows.sort_by_key(|(node, _)| name_order(&node.name));
    write!(out, "{}", table(&columns, &rows, usize::MAX))?;
    for (node, _) in rows.iter().filter(|(node, facts)| may_answer(node) && !facts.answers) {
        writeln!(
            out,
            "\n{} does not answer on {}, its address for other nodes",
            printable(&node.name),
            printable(&node.peer)
        )?;
    }
    for (node, problem) in rows.iter().filter_map(|(node, facts)| Some((node, facts.disk?.problem()?))) {
        writeln!(out, "\n{}: {problem}", printable(&node.name))?;
    }
    for (node, facts) in rows.iter().filter(|(_, facts)| facts.access_differs) {
        let difference = match facts.access_hash.as_deref() {
            Some(NO_ACCESS) => "no access file, unlike other nodes",
            Some(_) | None => "another access file than other nodes",
        };
        writeln!(out, "\n{} has {difference}: give all nodes the same file (--access)", printable(&node.name))?;
    }
    Ok(())
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { printable(names.join(", ")) }
}

/// A `Timestamp` cannot hold 9999-12-31, the date of certificates that never expire.
fn utc_of(unix_s: u64) -> Option<DateTime> {
    datetime(1970, 1, 1, 0, 0, 0, 0).checked_add(Duration::from_secs(unix_s)).ok()
}

fn show_expiry(expires: DateTime, now: DateTime) -> String {
    let shown = expires.strftime("%Y-%m-%d %H:%M:%S UTC");
    if expires < now { format!("EXPIRED {shown}: new connections fail, renew it") } else { format!("expires {shown}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_certificate_is_shown_as_expired() {
        let [early, late] = [1, 253_402_300_799].map(|seconds| utc_of(seconds).unwrap());
        assert!(show_expiry(early, late).starts_with("EXPIRED"));
        assert_eq!(show_expiry(late, early), "expires 9999-12-31 23:59:59 UTC");
    }
}
