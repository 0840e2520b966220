//! Answers the rounds of coordinators, and passes the resulting gates to the workers.

use std::sync::Arc;

use broky_group::{Answer, LEASE, Round};

use super::lock;
use crate::admin::{Admin, ask};
use crate::worker::ToWorker;

impl Admin {
    /// Applies a coordinator's round. `None` when the workers do not run yet, or do not answer.
    pub(crate) async fn answer_round(&self, round: Round) -> Option<Answer> {
        let (room, shares) = ask(self.inboxes.get()?.first()?, ToWorker::GroupRoom).await?;
        let limits = if shares.is_empty() { Vec::new() } else { self.ask_workers(ToWorker::LimitsInShares).await? };
        let mut answer = lock(&self.hub.leases).handle_round(self.hub.now(), round, room);
        answer.shares = shares;
        answer.limits_in_shares = limits.into_iter().flatten().collect();
        answer.knows_jobs = self.hub.knows_jobs() == broky_group::Support::All;
        answer.knows_queues = self.hub.knows_queues() == broky_group::Support::All;
        publish(self);
        Some(answer)
    }
}

/// Ends the gates whose lease is over. Never returns.
pub(super) async fn keep_expiring(admin: &Admin) {
    loop {
        let next = lock(&admin.hub.leases).next_timeout();
        tokio::time::sleep(next.map_or(LEASE, |next| next.since(admin.hub.now()))).await;
        for group in lock(&admin.hub.leases).handle_timeout(admin.hub.now()) {
            tracing::warn!(group, "a group has no coordinator, so this node stops rejecting pushes for it");
        }
        publish(admin);
    }
}

/// Passes the gates to the workers if they have changed.
fn publish(admin: &Admin) {
    let mut leases = lock(&admin.hub.leases);
    let Some(gates) = leases.take_changed() else { return };
    let gates: Vec<_> = gates.map(|gate| Arc::clone(&gate.0)).collect();
    // A send fails only when the node stops.
    admin.inboxes.get().into_iter().flatten().for_each(|inbox| drop(inbox.send(ToWorker::Gates(gates.clone()))));
}
