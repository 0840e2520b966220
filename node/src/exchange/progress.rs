//! Passes the progress of event streams to their nodes, when a proxy has sent a client's reports elsewhere.
//! Also announces the calls of named subscribers, because their previous calls can be at any node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::id::NodeId;
use futures_util::future::join_all;

use super::{Exchange, Question, Workers, living};
use crate::helpers::task::lock;
use crate::worker::{LatestCalls, StreamProgress, ToWorker};

/// An announcement collects calls for this long. So a node sends at most four a second.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(250);

/// Returns whether all living nodes have taken their reports. Only a node that knows this question issues tickets.
pub(super) async fn forward(exchange: &Exchange, reports: BTreeMap<NodeId, Vec<StreamProgress>>) -> bool {
    let map = exchange.map();
    let mut is_taken = true;
    for (node, reports) in reports {
        if let Some(node) = map.alive(node).and_then(|member| map.node(member.node)) {
            is_taken &= exchange.ask::<bool>(node, &Question::Progress(reports)).await.is_some();
        }
    }
    is_taken
}

/// Passes reports to the streams of this node. `None` before the workers run.
pub(super) fn deliver(workers: &Workers, reports: Vec<StreamProgress>) -> Option<bool> {
    StreamProgress::deliver(reports, workers.inboxes());
    workers.have_started().then_some(true)
}

/// Takes the calls, and passes them to all living nodes.
pub(super) async fn announce(exchange: &Exchange, calls: &Mutex<LatestCalls>) {
    tokio::time::sleep(ANNOUNCE_DELAY).await;
    let question = Question::LatestCalls(std::mem::take(&mut *lock(calls)));
    let map = exchange.map();
    let nodes = living(&map).into_iter().filter_map(|member| map.node(member.node));
    join_all(nodes.map(|node| exchange.ask::<bool>(node, &question))).await;
}

/// Passes an announcement to the workers of this node. `None` before they run.
pub(super) fn deliver_calls(workers: &Workers, latest: LatestCalls) -> Option<bool> {
    let latest = Arc::new(latest);
    workers.send_to_all(|| ToWorker::LatestCalls(latest.clone()));
    workers.have_started().then_some(true)
}
