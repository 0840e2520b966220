//! Formats a status for people to read.

use std::io::{Result, Write};

use chrono::{DateTime, Utc};

use super::gather::Facts;
use super::model::{Cluster, NO_ACCESS, Node, Status};
use crate::table::{Align, table};
use crate::units::{show_bytes, show_count};

pub(super) fn show(out: &mut impl Write, status: &Status, facts: &[Facts]) -> Result<()> {
    writeln!(
        out,
        "node           {} at {}, up {:.0} s, {} worker(s)",
        status.name, status.address, status.uptime_seconds, status.workers
    )?;
    writeln!(out, "cluster        {}", status.cluster_id)?;
    if let Some(expires) = status.certificate_expires.and_then(|seconds| DateTime::from_timestamp(seconds, 0)) {
        writeln!(out, "certificate    {}", show_expiry(expires, std::time::SystemTime::now().into()))?;
    }
    writeln!(out, "vbuckets led   {}", status.vbuckets_led)?;
    writeln!(
        out,
        "memory         {} of {}",
        show_bytes(status.memory_used_bytes),
        show_bytes(status.memory_max_bytes)
    )?;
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

fn show_cluster(out: &mut impl Write, cluster: &Cluster) -> Result<()> {
    if let Some(reason) = &cluster.waiting_for {
        writeln!(out, "not ready      {reason}")?;
    }
    let Cluster { replicas, vbuckets, min_isr, under_replicated, frozen, leaderless, moving, misplaced, .. } = cluster;
    // Each replica needs a node of its own, so a small cluster has fewer replicas.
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
    let raft = &cluster.raft;
    let leader = raft.leader.as_deref().unwrap_or("nobody");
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

const HEADER: [(&str, Align); 13] = [
    ("  node", Align::Left),
    ("id", Align::Right),
    ("incarnation", Align::Right),
    ("zone", Align::Left),
    ("state", Align::Left),
    ("leads", Align::Right),
    ("copies", Align::Right),
    ("in sync", Align::Right),
    ("copying", Align::Right),
    ("to copy", Align::Right),
    ("pushed", Align::Right),
    ("memory", Align::Right),
    ("clients", Align::Left),
];

fn show_nodes(out: &mut impl Write, nodes: &[Node], facts: &[Facts]) -> Result<()> {
    let rows: Vec<_> = nodes.iter().zip(facts).map(|(node, facts)| row(node, facts)).collect();
    write!(out, "{}", table(&HEADER, &rows, usize::MAX))?;
    for (node, _) in nodes.iter().zip(facts).filter(|(node, facts)| node.may_answer() && !facts.answers) {
        writeln!(out, "\n{} does not answer on {}, its admin address", node.name, node.admin)?;
    }
    for (node, facts) in nodes.iter().zip(facts).filter(|(_, facts)| facts.access_differs) {
        let difference = match facts.access_hash.as_deref() {
            Some(NO_ACCESS) => "no access file, unlike other nodes",
            Some(_) | None => "another access file than other nodes",
        };
        writeln!(out, "\n{} has {difference}: give all nodes the same file (--access)", node.name)?;
    }
    Ok(())
}

fn row(node: &Node, facts: &Facts) -> Vec<String> {
    let count = |count: Option<u64>| count.map_or_else(|| "?".to_owned(), show_count);
    let me = if node.is_me { '*' } else { ' ' };
    vec![
        format!("{me} {}", node.name),
        node.id.to_string(),
        node.incarnation.to_string(),
        if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() },
        node.state().to_owned(),
        node.leads.to_string(),
        node.copies.to_string(),
        node.in_sync.to_string(),
        node.learning.to_string(),
        count(facts.lag_messages),
        count(facts.pushed_messages),
        facts.memory_used_bytes.map_or_else(|| "?".to_owned(), show_bytes),
        node.client.clone(),
    ]
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

fn show_expiry(expires: DateTime<Utc>, now: DateTime<Utc>) -> String {
    if expires < now {
        format!("EXPIRED {expires}: new connections fail, renew it")
    } else {
        format!("expires {expires}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_certificate_is_shown_as_expired() {
        let [early, late] = [1, 2].map(|seconds| DateTime::from_timestamp(seconds, 0).unwrap());
        assert!(show_expiry(early, late).starts_with("EXPIRED"));
        assert!(show_expiry(late, early).starts_with("expires"));
    }
}
