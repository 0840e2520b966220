//! Answers the rounds of coordinators, and passes the resulting gates to the workers.

use std::sync::Arc;
use std::time::Duration;

use broky_group::{Answer, LEASE, Round, StoredGates};
use broky_ring::level::Level;
use broky_ring::map::ClusterMap;
use futures_util::future::join_all;

use super::{Exchange, Question, ask};
use crate::helpers::task::lock;
use crate::worker::ToWorker;

/// The first and the longest pause between two questions for the gates of stored groups.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// Applies a coordinator's round. `None` when the workers do not run yet, or do not answer.
pub(super) async fn answer_round(exchange: &Exchange, round: Round) -> Option<Answer> {
    let (room, shares) = ask(exchange.workers.inboxes().first()?, ToWorker::GroupRoom).await?;
    let mut answer = lock(&exchange.leases).handle_round(exchange.now(), round, room);
    publish(exchange);
    // A worker answers this question only after it has applied the gates.
    let limits = exchange.workers.ask_all(ToWorker::LimitsInShares).await?;
    answer.shares = shares;
    answer.limits_in_shares = limits.into_iter().flatten().collect();
    Some(answer)
}

/// Gets the gates of all stored groups when the workers have started, and then lets the shards evict.
pub(super) async fn ask_for_stored(exchange: &Exchange) {
    exchange.allowances.until_first_round().await;
    let mut maps = exchange.control.map();
    let mut pause = PAUSES.0;
    loop {
        let map = maps.borrow_and_update().clone();
        let Some(answers) = stored_gates(exchange, &map).await else { break };
        for stored in answers {
            lock(&exchange.leases).handle_stored(exchange.now(), stored);
        }
        publish(exchange);
        if map.vbucket_count().is_some_and(|count| lock(&exchange.leases).has_heard_all(count)) {
            break;
        }
        let has_new_map = tokio::time::timeout(pause, maps.changed()).await.is_ok();
        pause = if has_new_map { PAUSES.0 } else { (2 * pause).min(PAUSES.1) };
        tokio::time::sleep(PAUSES.0).await;
    }
    exchange.workers.send_to_all(|| ToWorker::AllGates);
}

/// Asks the leaders about overdue gates, and ends those whose group is gone. Never returns.
pub(super) async fn keep_expiring(exchange: &Exchange) {
    loop {
        let next = lock(&exchange.leases).next_timeout();
        tokio::time::sleep(next.map_or(LEASE, |next| next.since(exchange.now()).max(PAUSES.1))).await;
        let now = exchange.now();
        if lock(&exchange.leases).next_timeout().is_none_or(|next| now < next) {
            continue;
        }
        let map = exchange.map();
        match stored_gates(exchange, &map).await.zip(map.vbucket_count()) {
            Some((answers, count)) => answers
                .iter()
                .for_each(|it| lock(&exchange.leases).review(now, it, |name| broky_group::vbucket_of(name, count))),
            None => lock(&exchange.leases).end_overdue(now),
        }
        publish(exchange);
    }
}

/// The answers of the living nodes. `None` while a node may not know the question.
async fn stored_gates(exchange: &Exchange, map: &ClusterMap) -> Option<Vec<StoredGates>> {
    // A cluster with a single node has no older one.
    if map.level() < Level::KEEPING && map.nodes().count() > 1 {
        return None;
    }
    let living = map.nodes().filter(|(id, _)| map.alive(*id).is_some());
    let asked = living.map(|(_, node)| exchange.ask::<Vec<StoredGates>>(node, &Question::StoredGates));
    Some(join_all(asked).await.into_iter().flatten().flatten().collect())
}

/// Passes the gates to the workers if they have changed.
fn publish(exchange: &Exchange) {
    let mut leases = lock(&exchange.leases);
    let Some(gates) = leases.take_changed() else { return };
    let gates: Vec<_> = gates.map(|gate| Arc::clone(&gate.0)).collect();
    exchange.workers.send_to_all(|| ToWorker::Gates(gates.clone()));
    exchange.allowances.wants_floors.notify_one();
}
