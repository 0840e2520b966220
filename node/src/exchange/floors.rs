//! Asks for the floors of groups, and passes them to the shards, which then remove their pins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broky_host::group::{FloorsFrom, floors_from};
use broky_proto::id::NodeId;
use broky_shard::{GroupOffsets, Urgency};
use tokio::task::JoinHandle;

use super::{Exchange, Question, Workers};
use crate::helpers::task::{lock, spawn};
use crate::worker::ToWorker;

/// The shortest pause between two questions.
const PAUSE: Duration = Duration::from_millis(8);
/// The longest one, while the node has gates.
const PERIOD: Duration = Duration::from_secs(2);

/// Answers another node's question for floors. `None` when a worker does not answer.
pub(super) async fn own_floors(workers: &Workers, ends: GroupOffsets, is_urgent: bool) -> Option<GroupOffsets> {
    let ends = Arc::new(ends);
    let floors = workers.ask_all(|answer| ToWorker::AskFloors(ends.clone(), is_urgent, answer)).await?;
    Some(floors.into_iter().flatten().collect())
}

fn pass_floors(workers: &Workers, floors: GroupOffsets) {
    let floors = Arc::new(floors);
    workers.send_to_all(|| ToWorker::Floors(floors.clone()));
}

/// Never returns.
pub(super) async fn keep_asking(exchange: &Arc<Exchange>) {
    // Each node has one open question, so a silent node delays no other one.
    let mut open = BTreeMap::<NodeId, JoinHandle<()>>::new();
    loop {
        let pinned = exchange.workers.ask_all(ToWorker::Pinned).await.unwrap_or_default();
        let urgency = pinned.iter().map(|(_, urgency)| *urgency).max().unwrap_or_default();
        let map = exchange.map();
        let me = exchange.control.me().map(|me| me.node);
        open.retain(|_, task| !task.is_finished());
        for (from, ends) in floors_from(&map, me, pinned.into_iter().map(|(ends, _)| ends)) {
            match from {
                FloorsFrom::Node(node) => {
                    _ = open.entry(node).or_insert_with(|| spawn(ask(exchange.clone(), node, ends, urgency)))
                }
                FloorsFrom::Nobody => pass_floors(&exchange.workers, ends),
            }
        }
        tokio::time::sleep(PAUSE).await;
        let has_gates = lock(&exchange.leases).next_timeout().is_some();
        if !has_gates {
            exchange.allowances.wants_floors.notified().await;
        } else if urgency == Urgency::Low {
            let _ = tokio::time::timeout(PERIOD, exchange.allowances.wants_floors.notified()).await;
        }
    }
}

async fn ask(exchange: Arc<Exchange>, node: NodeId, ends: GroupOffsets, urgency: Urgency) {
    let map = exchange.map();
    let Some(node) = map.node(node) else { return };
    if let Some(floors) = exchange.ask(node, &Question::Floors(ends, urgency == Urgency::Highest)).await {
        pass_floors(&exchange.workers, floors);
    }
}
