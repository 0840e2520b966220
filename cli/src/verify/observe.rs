//! Writes changes of the nodes, waits and progress to the timeline.
//!
//! The map that clients get does not say whether a node is alive. A node that is dead, frozen, cut off or drained
//! shows as one that leads no vbucket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use broky_client::{Topology, VBucketId};

use super::load::Run;
use super::timeline::show_time;
use super::verdict::Counts;

/// A wait of this length is an event when it ends.
const NOTABLE_WAIT: Duration = Duration::from_millis(500);
/// A wait of this length is an event while it lasts.
const LONG_WAIT: Duration = Duration::from_secs(1);
/// The time between two lines of progress doubles from the first value to the second.
const PROGRESS_FIRST: Duration = Duration::from_secs(1);
const PROGRESS_MAX: Duration = Duration::from_secs(30);

pub(super) async fn nodes(run: Arc<Run>, mut before: Topology) -> anyhow::Result<()> {
    let mut maps = run.client.watch_topology()?;
    while let Some(map) = maps.next().await {
        if map.cluster_id != before.cluster_id {
            run.timeline.say("a new cluster has replaced the old one");
        } else if map.map_version > before.map_version {
            changes(&before, &map).iter().for_each(|change| run.timeline.say(change));
        } else {
            continue;
        }
        before = Topology::clone(&map);
    }
    bail!("the watch of the cluster map has ended")
}

pub(super) async fn waits(run: Arc<Run>) -> anyhow::Result<()> {
    let mut is_announced = false;
    loop {
        tokio::time::sleep(LONG_WAIT / 2).await;
        let wait = run.ledger().open_wait(Instant::now());
        if wait < NOTABLE_WAIT {
            is_announced = false;
            report_wait(&run);
        } else if wait >= LONG_WAIT && !std::mem::replace(&mut is_announced, true) {
            run.timeline
                .say(format_args!("pushes wait: {}", run.push_obstacle().as_deref().unwrap_or("no answer yet")));
        }
    }
}

/// Reports the longest wait that has ended since the previous call, unless it is short.
pub(super) fn report_wait(run: &Run) {
    let wait = run.ledger().take_wait();
    if wait >= NOTABLE_WAIT {
        run.timeline.say(format_args!("messages waited up to {}", show_time(wait)));
    }
}

pub(super) async fn progress(run: Arc<Run>) -> anyhow::Result<()> {
    let mut pause = PROGRESS_FIRST;
    loop {
        tokio::time::sleep(pause).await;
        pause = PROGRESS_MAX.min(pause * 2);
        let counts = run.ledger().counts(Instant::now());
        let Counts { pushed, acknowledged, delivered, .. } = counts;
        let mut parts = vec![format!("so far {pushed} pushed, {acknowledged} acknowledged, {delivered} delivered")];
        parts.extend(counts.faults());
        run.timeline.show(parts.join("; "));
    }
}

fn changes(before: &Topology, after: &Topology) -> Vec<String> {
    let mut changes = Vec::new();
    for node in &after.nodes {
        match before.nodes.iter().find(|old| old.name == node.name) {
            None => changes.push(format!("node {} has joined", node.name)),
            Some(old) if old.incarnation != node.incarnation => {
                changes.push(format!("node {} has restarted", node.name))
            }
            Some(_) => {}
        }
    }
    let led = leaders(before);
    let leads = leaders(after);
    changes.extend(led.difference(&leads).map(|name| format!("node {name} is out: it leads no vbucket")));
    changes.extend(leads.difference(&led).map(|name| format!("node {name} is in: it leads vbuckets")));
    let removed = before.nodes.iter().filter(|old| after.nodes.iter().all(|node| node.name != old.name));
    changes.extend(removed.map(|node| format!("node {} is no longer a member", node.name)));
    changes
}

fn leaders(map: &Topology) -> BTreeSet<&str> {
    (0..map.vbuckets()).filter_map(|vbucket| Some(map.leader(VBucketId(vbucket))?.0.name.as_str())).collect()
}
