//! The gates of this node. A *gate* limits the pushes for one group with `reject`, at the vbuckets that this node leads.
//!
//! The group's coordinator renews the allowance in each [`Round`]. When the coordinator dies, the gate stays, and rejects
//! pushes once the allowance is used up. After [`LEASE`] without a round, the gate ends, because its group may be gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broky_delivery::InterestKey;
use broky_shard::Gate;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{NodeRoom, lock};
use crate::admin::{Admin, ask};
use crate::worker::ToWorker;

/// A gate ends after this time without a round.
pub(super) const LEASE: Duration = Duration::from_secs(30);

/// The allowances of one node's groups for another node.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
pub(crate) struct Round {
    pub(super) grants: Vec<Grant>,
    /// The groups whose gates must end, each with its coordinator's epoch.
    pub(super) closed: Vec<(String, u64)>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) struct Grant {
    pub(super) group: String,
    /// The epoch of the coordinator. A higher one fences the lower ones.
    pub(super) epoch: u64,
    pub(super) patterns: Vec<Vec<u8>>,
    pub(super) key_partitions: Vec<Vec<u8>>,
    pub(super) message_bytes_max: usize,
    /// The new allowance.
    pub(super) bytes: u64,
}

/// The answer to a [`Round`].
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct Answer {
    /// For each group: the bytes that its gate has admitted since the previous round.
    pub(super) admitted: BTreeMap<String, u64>,
    pub(super) room: NodeRoom,
}

#[derive(Default)]
pub(super) struct Gates {
    leases: BTreeMap<String, Lease>,
    /// Whether the workers have an outdated list of gates.
    has_changed: bool,
}

struct Lease {
    gate: Arc<Gate>,
    grant: Grant,
    until: Instant,
}

impl Grant {
    fn has_same_gate(&self, other: &Self) -> bool {
        (&self.patterns, &self.key_partitions, self.message_bytes_max)
            == (&other.patterns, &other.key_partitions, other.message_bytes_max)
    }

    fn gate(&self) -> Option<Arc<Gate>> {
        let list = |list: &[Vec<u8>]| list.iter().cloned().map(Bytes::from).collect::<Vec<_>>();
        let interest = InterestKey::parse(&list(&self.patterns), &list(&self.key_partitions)).ok()?;
        Some(Arc::new(Gate::new(self.group.clone(), interest, self.message_bytes_max)))
    }
}

impl Gates {
    /// Applies a round. Returns the bytes that each of its gates has admitted since the previous one.
    fn handle_round(&mut self, now: Instant, Round { grants, closed }: Round) -> BTreeMap<String, u64> {
        for (group, epoch) in closed {
            if self.leases.get(&group).is_some_and(|lease| lease.grant.epoch <= epoch) {
                self.leases.remove(&group);
                self.has_changed = true;
            }
        }
        let mut admitted = BTreeMap::new();
        for grant in grants {
            let known = self.leases.get(&grant.group);
            if known.is_some_and(|lease| lease.grant.epoch > grant.epoch) {
                continue;
            }
            let same = known.filter(|lease| lease.grant.has_same_gate(&grant)).map(|lease| lease.gate.clone());
            self.has_changed |= same.is_none();
            let Some(gate) = same.or_else(|| grant.gate()) else { continue };
            admitted.insert(grant.group.clone(), gate.grant(grant.bytes));
            self.leases.insert(grant.group.clone(), Lease { gate, grant, until: now + LEASE });
        }
        admitted
    }

    fn handle_time(&mut self, now: Instant) {
        for (group, _) in self.leases.extract_if(.., |_, lease| lease.until <= now) {
            tracing::warn!(group, "a group has no coordinator, so this node stops rejecting pushes for it");
            self.has_changed = true;
        }
    }

    /// Passes the gates to the workers if they have changed.
    fn publish(&mut self, admin: &Admin) {
        if std::mem::take(&mut self.has_changed) {
            let gates: Vec<_> = self.leases.values().map(|lease| lease.gate.clone()).collect();
            // A send fails only when the node stops.
            admin
                .inboxes
                .get()
                .into_iter()
                .flatten()
                .for_each(|inbox| drop(inbox.send(ToWorker::Gates(gates.clone()))));
        }
    }
}

impl Admin {
    /// Applies a coordinator's round. `None` when the workers do not run yet, or do not answer.
    pub(crate) async fn answer_round(&self, round: Round) -> Option<Answer> {
        let room = ask(self.inboxes.get()?.first()?, ToWorker::GroupRoom).await?;
        let mut gates = lock(&self.hub.gates);
        let admitted = gates.handle_round(Instant::now(), round);
        gates.publish(self);
        Some(Answer { admitted, room })
    }
}

/// Ends the gates whose lease is over. Never returns.
pub(super) async fn keep_expiring(admin: &Admin) {
    loop {
        let next = lock(&admin.hub.gates).leases.values().map(|lease| lease.until).min();
        tokio::time::sleep_until(next.unwrap_or_else(|| Instant::now() + LEASE)).await;
        let mut gates = lock(&admin.hub.gates);
        gates.handle_time(Instant::now());
        gates.publish(admin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(epoch: u64, pattern: &str) -> Round {
        let (group, patterns) = ("g".to_owned(), vec![pattern.into()]);
        let grant = Grant { group, epoch, patterns, key_partitions: Vec::new(), message_bytes_max: 9, bytes: 1 };
        Round { grants: vec![grant], closed: Vec::new() }
    }

    #[test]
    fn former_coordinator_neither_changes_nor_closes_a_gate() {
        let (mut gates, now) = (Gates::default(), Instant::now());
        gates.handle_round(now, round(2, "new"));
        gates.handle_round(now, Round { closed: vec![("g".into(), 1)], ..round(1, "old") });
        assert_eq!(gates.leases["g"].grant.patterns, [b"new"]);
        gates.handle_round(now, Round { closed: vec![("g".into(), 2)], ..Round::default() });
        assert!(gates.leases.is_empty());
    }

    #[test]
    fn gate_ends_one_lease_after_its_last_round() {
        let (mut gates, now) = (Gates::default(), Instant::now());
        gates.handle_round(now, round(1, "k"));
        gates.handle_round(now + LEASE / 2, round(1, "k"));
        gates.handle_time(now + LEASE);
        assert_eq!(gates.leases.len(), 1);
        gates.handle_time(now + LEASE / 2 + LEASE);
        assert!(gates.leases.is_empty());
    }
}
