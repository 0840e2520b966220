//! Checks continuously whether the cluster would survive the death of any single node, while a scenario changes the
//! cluster. Without the dead node, a majority of the raft voters and an in-sync copy of every vbucket must remain.
//!
//! The check uses the cluster map and the list of voters. It does not ask the broker whether a node may stop, because
//! the broker's answer is under test.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use broky_ring::map::ClusterMap;
use serde_json::Value;

use super::Violations;
use crate::observer::{pull_map, status};

/// Time between two checks.
const PERIOD: Duration = Duration::from_millis(100);

/// A task that checks continuously whether the cluster would survive the death of any single node. Dropping this value
/// ends the task.
#[derive(Debug)]
pub struct Tolerance {
    shared: Arc<Mutex<Seen>>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Seen {
    looks: usize,
    faults: Violations,
}

impl Tolerance {
    /// Starts the checks. The node at these addresses supplies the cluster map and the voters.
    pub(super) fn watch(peer: SocketAddr, admin: SocketAddr) -> Self {
        let shared = Arc::<Mutex<Seen>>::default();
        let task = tokio::spawn(keep_looking(shared.clone(), peer, admin));
        Self { shared, task }
    }

    /// The number of checks so far, and the violations. A violation is a check that found a node whose death the
    /// cluster would not survive.
    pub(super) fn seen(&self) -> (usize, Violations) {
        let seen = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        (seen.looks, seen.faults.clone())
    }
}

impl Drop for Tolerance {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn keep_looking(shared: Arc<Mutex<Seen>>, peer: SocketAddr, admin: SocketAddr) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let (Ok(map), Ok(status), Ok(later)) = (pull_map(peer).await, status(admin).await, pull_map(peer).await) else {
            continue;
        };
        // The check needs the voters and the map from the same moment. The voters come from the node's raft log, but a
        // newer map can arrive earlier by gossip. `applied` tells whether the raft log has caught up with the map.
        let applied = status.pointer("/cluster/raft/last_applied").and_then(Value::as_u64).unwrap_or_default();
        // Skip this check if the map changed while the voters were read, or if the raft log is behind the map. The `+
        // 1` is there because raft entry N produces map version N + 1.
        if later.version() != map.version() || applied + 1 < map.version().0 {
            continue;
        }
        let voters = status.pointer("/cluster/raft/voters").and_then(Value::as_array);
        let voters: Vec<&str> = voters.into_iter().flatten().filter_map(Value::as_str).collect();
        let mut seen = shared.lock().unwrap_or_else(PoisonError::into_inner);
        seen.looks += 1;
        if let Some(fault) = indispensable(&map, &voters) {
            seen.faults.add(|| fault);
        }
    }
}

/// Finds a node that the cluster cannot afford to lose. Returns a text with the node's name and the reason, or `None`
/// if there is no such node.
fn indispensable(map: &ClusterMap, voters: &[&str]) -> Option<String> {
    let alive: Vec<_> =
        map.nodes().filter_map(|(id, node)| map.alive(id).map(|member| (member, node.name.as_str()))).collect();
    alive.iter().find_map(|(member, name)| {
        let left = voters.iter().filter(|voter| *voter != name && alive.iter().any(|(_, name)| name == *voter));
        let left = left.count();
        if voters.contains(name) && left <= voters.len() / 2 {
            return Some(format!("without {name} {left} of the voters {voters:?} would be left"));
        }
        let is_only = |isr: &[broky_proto::id::Member]| isr.contains(member) && isr.len() == 1;
        let only = map.vbuckets().filter(|(_, vbucket)| is_only(&vbucket.isr)).count();
        (only > 0).then(|| format!("{name} has the only copy of {only} vbuckets"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_without_a_spare_voter_is_noticed() {
        use broky_ring::command::Command;
        use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
        let mut state = broky_ring::state::ClusterState::new();
        let found = Command::Found {
            cluster: broky_proto::id::ClusterId([1; 16]),
            vbuckets: broky_proto::id::VBucketCount::new(8).unwrap(),
            shards: std::num::NonZeroU16::MIN,
            copies: Copies::DEFAULT,
            expect: 3,
        };
        state.apply(LogIndex(1), found);
        for (index, name) in [(2, "a"), (3, "b"), (4, "c")] {
            let (boot, addresses, zone) = (BootId([index; 16]), Addresses::default(), Zone::default());
            state.apply(LogIndex(index.into()), Command::Register { name: name.to_owned(), boot, addresses, zone });
        }
        assert_eq!(indispensable(state.map(), &["a", "b", "c"]), None);
        assert!(indispensable(state.map(), &["a", "b", "c", "gone", "gone too"]).is_some());
        assert!(indispensable(state.map(), &["a", "b"]).is_some());
    }
}
