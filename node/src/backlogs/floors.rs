//! Asks for the floors of groups, and passes them to the shards, which then remove their pins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broky_host::group::{FloorsFrom, floors_from};
use broky_proto::id::NodeId;
use broky_shard::{GroupOffsets, Urgency};
use tokio::task::JoinHandle;

use super::lock;
use crate::admin::Admin;
use crate::admin::report::Question;
use crate::helpers::task::spawn;
use crate::worker::ToWorker;

/// The shortest pause between two questions.
const PAUSE: Duration = Duration::from_millis(8);
/// The longest one, while the node has gates.
const PERIOD: Duration = Duration::from_secs(2);

impl Admin {
    /// Answers another node's question for floors. `None` when a worker does not answer.
    pub(crate) async fn own_floors(&self, ends: GroupOffsets, is_urgent: bool) -> Option<GroupOffsets> {
        let ends = Arc::new(ends);
        let floors = self.ask_workers(|answer| ToWorker::AskFloors(ends.clone(), is_urgent, answer)).await?;
        Some(floors.into_iter().flatten().collect())
    }

    fn pass_floors(&self, floors: GroupOffsets) {
        let floors = Arc::new(floors);
        // A send fails only when the node stops.
        self.inboxes.get().into_iter().flatten().for_each(|inbox| drop(inbox.send(ToWorker::Floors(floors.clone()))));
    }
}

/// Never returns.
pub(super) async fn keep_asking(admin: &Arc<Admin>) {
    // Each node has one open question, so a silent node delays no other one.
    let mut open = BTreeMap::<NodeId, JoinHandle<()>>::new();
    loop {
        let pinned = admin.ask_workers(ToWorker::Pinned).await.unwrap_or_default();
        let urgency = pinned.iter().map(|(_, urgency)| *urgency).max().unwrap_or_default();
        let map = admin.control.map().borrow().clone();
        let me = admin.control.me().map(|me| me.node);
        open.retain(|_, task| !task.is_finished());
        for (from, ends) in floors_from(&map, me, pinned.into_iter().map(|(ends, _)| ends)) {
            match from {
                FloorsFrom::Node(node) => {
                    _ = open.entry(node).or_insert_with(|| spawn(ask(admin.clone(), node, ends, urgency)))
                }
                FloorsFrom::Nobody => admin.pass_floors(ends),
            }
        }
        tokio::time::sleep(PAUSE).await;
        let has_gates = lock(&admin.hub.leases).next_timeout().is_some();
        if !has_gates {
            admin.hub.wants_floors.notified().await;
        } else if urgency == Urgency::Low {
            let _ = tokio::time::timeout(PERIOD, admin.hub.wants_floors.notified()).await;
        }
    }
}

async fn ask(admin: Arc<Admin>, node: NodeId, ends: GroupOffsets, urgency: Urgency) {
    let map = admin.control.map().borrow().clone();
    let Some(node) = map.node(node) else { return };
    if let Some(floors) = admin.ask_node(node, &Question::Floors(ends, urgency == Urgency::Highest)).await {
        admin.pass_floors(floors);
    }
}
