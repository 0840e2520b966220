//! Asks all nodes at once for their status, and computes the lag of each.
//!
//! A node's lag is the number of messages that its copies lack, summed over its vbuckets. Each copy is compared with
//! the copy of that vbucket that is furthest ahead. The nodes answer at nearly the same time. Under load, messages
//! pushed between two answers count as lag too. Without pushes the number is exact.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_node::json::{HeldLog, NodeStatus, Status, Storage};
use serde::Serialize;

use super::state::{may_answer, state};
use crate::operate::admin::get_within;

/// Time limit for the answer of each node.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of nodes to ask at the same time.
const ASKED_AT_ONCE: usize = 64;

/// The details of one node for `broky status`. When the node does not answer, `answers` is false and the counters are
/// `None`. `state` comes from the cluster map, so it is always set.
#[derive(Clone, Default, Serialize)]
pub(super) struct Facts {
    pub(super) state: &'static str,
    pub(super) answers: bool,
    pub(super) lag_messages: Option<u64>,
    pub(super) uptime_seconds: Option<f64>,
    pub(super) connections: Option<u64>,
    pub(super) subscriptions: Option<u64>,
    pub(super) pushed_messages: Option<u64>,
    pub(super) delivered_messages: Option<u64>,
    pub(super) memory_used_bytes: Option<u64>,
    pub(super) memory_max_bytes: Option<u64>,
    pub(super) storage: Option<Storage>,
    pub(super) access_hash: Option<String>,
    /// Whether this node's `--access` file differs from the file of the majority of nodes. Also true when no file has a
    /// majority. Nodes without an `access_hash` are ignored.
    pub(super) access_differs: bool,
}

struct Answers {
    logs: Option<Vec<HeldLog>>,
    status: Option<Status>,
}

/// Fetches the status and the log offsets from every node that may be alive. `status` lists the nodes, and came from
/// the node at the address `admin`. The result has one entry per listed node, in the same order.
pub(super) fn gather(status: &Status, admin: &str) -> Vec<Facts> {
    let nodes = &status.cluster.nodes;
    // Reuse `admin` for the node that sent `status`, because its advertised address may not work from here.
    let address = |node: &NodeStatus| if node.is_me { admin.to_owned() } else { node.admin.clone() };
    let mut answers = Vec::new();
    for nodes in nodes.chunks(ASKED_AT_ONCE) {
        let asking: Vec<_> = nodes
            .iter()
            .map(|node| may_answer(node).then(|| address(node)))
            .map(|address| address.map(|address| std::thread::spawn(move || ask(&address))))
            .collect();
        answers.extend(asking.into_iter().map(|asking| asking.and_then(|asking| asking.join().ok())));
    }
    let logs: Vec<_> = answers.iter().map(|answers| answers.as_ref()?.logs.clone()).collect();
    let facts = |((node, answers), lag_messages): ((&NodeStatus, Option<Answers>), Option<u64>)| Facts {
        state: state(node),
        lag_messages,
        ..answers.and_then(|answers| answers.status).map(Facts::of).unwrap_or_default()
    };
    let mut facts: Vec<_> = nodes.iter().zip(answers).zip(lags(&logs)).map(facts).collect();
    mark_access(&mut facts);
    facts
}

fn ask(address: &str) -> Answers {
    let read = |path| get_within(address, path, TIMEOUT).ok();
    Answers {
        logs: read("/logs").and_then(|body| serde_json::from_str(&body).ok()),
        status: read("/status").and_then(|body| serde_json::from_str(&body).ok()),
    }
}

impl Facts {
    fn of(status: Status) -> Self {
        Self {
            answers: true,
            uptime_seconds: Some(status.uptime_seconds),
            connections: Some(status.connections),
            subscriptions: Some(status.subscriptions),
            pushed_messages: Some(status.pushed_messages),
            delivered_messages: Some(status.delivered_messages),
            memory_used_bytes: Some(status.memory_used_bytes),
            memory_max_bytes: Some(status.memory_max_bytes),
            storage: status.storage,
            access_hash: status.access_hash,
            ..Self::default()
        }
    }
}

/// Sets `access_differs` on the nodes whose `--access` file differs from the majority's file. Without a majority, sets
/// it on all nodes. Ignores nodes that report no `access_hash`.
fn mark_access(facts: &mut [Facts]) {
    let hashes: Vec<_> = facts.iter().filter_map(|facts| facts.access_hash.clone()).collect();
    for node in facts {
        let same = hashes.iter().filter(|hash| Some(*hash) == node.access_hash.as_ref()).count();
        node.access_differs = node.access_hash.is_some() && 2 * same <= hashes.len();
    }
}

/// Computes each node's lag: the number of messages that the node's replicas lack. `logs` has one entry per node.
fn lags(logs: &[Option<Vec<HeldLog>>]) -> Vec<Option<u64>> {
    let mut furthest: BTreeMap<u16, HeldLog> = BTreeMap::new();
    for log in logs.iter().flatten().flatten() {
        let known = furthest.entry(log.0).or_insert(*log);
        if (log.1, log.3) > (known.1, known.3) {
            *known = *log;
        }
    }
    let lag = |log: &HeldLog| furthest.get(&log.0).map_or(0, |first| behind(*log, *first));
    logs.iter().map(|logs| logs.as_ref().map(|logs| logs.iter().map(lag).sum())).collect()
}

/// Number of messages that `log` lacks, compared with `other`, a log that is further ahead. Messages that
/// `other` no longer holds do not count, because they cannot be copied.
fn behind(log: HeldLog, other: HeldLog) -> u64 {
    let from = if log.1 == other.1 { log.3.max(other.2) } else { other.2 };
    other.3.saturating_sub(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_most_advanced_replica() {
        let logs = [
            Some(vec![HeldLog(0, 1, 0, 100), HeldLog(1, 1, 0, 40)]),
            Some(vec![HeldLog(0, 1, 0, 90), HeldLog(1, 1, 0, 50)]),
            None,
        ];
        assert_eq!(lags(&logs), [Some(10), Some(10), None]);
    }

    #[test]
    fn evicted_messages_do_not_count_as_lag() {
        let logs = [Some(vec![HeldLog(0, 1, 70, 100)]), Some(vec![HeldLog(0, 1, 0, 10)])];
        assert_eq!(lags(&logs), [Some(0), Some(30)]);
    }

    #[test]
    fn copy_of_an_older_lineage_lacks_everything() {
        let logs = [Some(vec![HeldLog(0, 2, 1000, 1005)]), Some(vec![HeldLog(0, 1, 0, 2000)])];
        assert_eq!(lags(&logs), [Some(0), Some(5)]);
    }

    #[test]
    fn node_is_marked_when_most_nodes_have_another_access_file() {
        let marked = |hashes: &[Option<&str>]| {
            let facts = |hash: &Option<&str>| Facts { access_hash: hash.map(str::to_owned), ..Facts::default() };
            let mut facts: Vec<_> = hashes.iter().map(facts).collect();
            mark_access(&mut facts);
            facts.iter().map(|facts| facts.access_differs).collect::<Vec<_>>()
        };
        assert_eq!(marked(&[Some("1"), Some("2"), Some("1")]), [false, true, false]);
        assert_eq!(marked(&[Some("1"), Some("1"), Some("none"), None]), [false, false, true, false]);
        assert_eq!(marked(&[Some("1"), Some("2")]), [true, true]);
        assert_eq!(marked(&[Some("1"), None, None]), [false; 3], "old nodes and silent nodes report no hash");
    }
}
