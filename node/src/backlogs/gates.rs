//! Answers the rounds of coordinators, and passes the resulting gates to the workers.

use std::sync::Arc;
use std::time::Duration;

use broky_group::{Answer, LEASE, Round, StoredGates};
use broky_ring::level::Level;
use broky_ring::map::ClusterMap;
use futures_util::future::join_all;

use super::lock;
use crate::admin::report::Question;
use crate::admin::{Admin, ask};
use crate::worker::ToWorker;

/// The first and the longest pause between two questions for the gates of stored groups.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

impl Admin {
    /// Applies a coordinator's round. `None` when the workers do not run yet, or do not answer.
    pub(crate) async fn answer_round(&self, round: Round) -> Option<Answer> {
        let (room, shares) = ask(self.inboxes.get()?.first()?, ToWorker::GroupRoom).await?;
        let mut answer = lock(&self.hub.leases).handle_round(self.hub.now(), round, room);
        publish(self);
        // A worker answers this question only after it has applied the gates.
        let limits = self.ask_workers(ToWorker::LimitsInShares).await?;
        answer.shares = shares;
        answer.limits_in_shares = limits.into_iter().flatten().collect();
        Some(answer)
    }
}

/// Gets the gates of all stored groups when the workers have started, and then lets the shards evict.
pub(super) async fn ask_for_stored(admin: &Admin) {
    // The wait cannot fail, because the hub has the sender.
    let _ = admin.hub.is_wanted.subscribe().wait_for(|is_wanted| *is_wanted).await;
    let mut maps = admin.control.map();
    let mut pause = PAUSES.0;
    loop {
        let map = maps.borrow_and_update().clone();
        let Some(answers) = stored_gates(admin, &map).await else { break };
        for stored in answers {
            lock(&admin.hub.leases).handle_stored(admin.hub.now(), stored);
        }
        publish(admin);
        if map.vbucket_count().is_some_and(|count| lock(&admin.hub.leases).has_heard_all(count)) {
            break;
        }
        let has_new_map = tokio::time::timeout(pause, maps.changed()).await.is_ok();
        pause = if has_new_map { PAUSES.0 } else { (2 * pause).min(PAUSES.1) };
        tokio::time::sleep(PAUSES.0).await;
    }
    // A send fails only when the node stops.
    admin.inboxes.get().into_iter().flatten().for_each(|inbox| drop(inbox.send(ToWorker::AllGates)));
}

/// Asks the leaders about overdue gates, and ends those whose group is gone. Never returns.
pub(super) async fn keep_expiring(admin: &Admin) {
    loop {
        let next = lock(&admin.hub.leases).next_timeout();
        tokio::time::sleep(next.map_or(LEASE, |next| next.since(admin.hub.now()).max(PAUSES.1))).await;
        let now = admin.hub.now();
        if lock(&admin.hub.leases).next_timeout().is_none_or(|next| now < next) {
            continue;
        }
        let map = admin.control.map().borrow().clone();
        match stored_gates(admin, &map).await.zip(map.vbucket_count()) {
            Some((answers, count)) => answers
                .iter()
                .for_each(|it| lock(&admin.hub.leases).review(now, it, |name| broky_group::vbucket_of(name, count))),
            None => lock(&admin.hub.leases).end_overdue(now),
        }
        publish(admin);
    }
}

/// The answers of the living nodes. `None` while a node may not know the question.
async fn stored_gates(admin: &Admin, map: &ClusterMap) -> Option<Vec<StoredGates>> {
    // A cluster with a single node has no older one.
    if map.level() < Level::KEEPING && map.nodes().count() > 1 {
        return None;
    }
    let living = map.nodes().filter(|(id, _)| map.alive(*id).is_some());
    let asked = living.map(|(_, node)| admin.ask_node::<Vec<StoredGates>>(node, &Question::StoredGates));
    Some(join_all(asked).await.into_iter().flatten().flatten().collect())
}

/// Passes the gates to the workers if they have changed.
fn publish(admin: &Admin) {
    let mut leases = lock(&admin.hub.leases);
    let Some(gates) = leases.take_changed() else { return };
    let gates: Vec<_> = gates.map(|gate| Arc::clone(&gate.0)).collect();
    // A send fails only when the node stops.
    admin.inboxes.get().into_iter().flatten().for_each(|inbox| drop(inbox.send(ToWorker::Gates(gates.clone()))));
    admin.hub.wants_floors.notify_one();
}
