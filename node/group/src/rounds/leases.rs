//! The gates of one node. A *gate* limits the pushes for one group with `reject`, at the vbuckets that the node leads.
//!
//! The group's coordinator renews the allowance in each [`Round`]. When the coordinator dies, the gate stays, and rejects
//! pushes once the allowance is used up. After [`LEASE`] without a round, the gate ends, because its group may be gone.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::time::Timestamp;

use super::changes::Received;
use super::{Answer, Grant, NodeRoom, Round};
use crate::record::QUEUES_VERSION;

/// A gate ends after this time without a round.
pub const LEASE: Duration = Duration::from_secs(30);

/// The counter with which the shards of a node admit pushes.
pub trait Gate: Sized {
    /// The state that the gates of a node share.
    type Pool: Default;

    /// Creates a gate without an allowance. `None` when the grant has an invalid pattern.
    fn new(grant: &Grant, pool: &Self::Pool) -> Option<Self>;
    /// Replaces the allowance. Returns the bytes that the gate has admitted since the previous call.
    fn grant(&self, bytes: u64) -> u64;
    /// Sets the bytes that all nodes have admitted, and that the group has not read.
    fn report_unread(&self, bytes: usize);
}

/// The gates of a node, by the name of their group.
pub struct Leases<G: Gate> {
    pool: G::Pool,
    leases: BTreeMap<String, Lease<G>>,
    /// Whether the shards have an outdated list of gates.
    has_changed: bool,
    received: Received,
}

struct Lease<G> {
    gate: G,
    grant: Grant,
    until: Timestamp,
}

impl Grant {
    fn has_same_gate(&self, other: &Self) -> bool {
        (&self.patterns, &self.key_partitions, self.message_bytes_max, &self.cure)
            == (&other.patterns, &other.key_partitions, other.message_bytes_max, &other.cure)
    }
}

impl<G: Gate> Default for Leases<G> {
    fn default() -> Self {
        Self { pool: G::Pool::default(), leases: BTreeMap::new(), has_changed: false, received: Received::default() }
    }
}

impl<G: Gate> Leases<G> {
    /// Applies a round, at a node with this room.
    pub fn handle_round(&mut self, now: Timestamp, mut round: Round, room: NodeRoom) -> Answer {
        let keeps_grants = self.received.complete(now, &mut round);
        let Round { grants, closed, .. } = round;
        for (group, epoch) in closed {
            if self.leases.get(&group).is_some_and(|lease| lease.grant.epoch <= epoch) {
                self.leases.remove(&group);
                self.has_changed = true;
            }
        }
        let mut admitted = BTreeMap::new();
        for grant in grants {
            if self.leases.get(&grant.group).is_some_and(|lease| lease.grant.epoch > grant.epoch) {
                continue;
            }
            let mut same = self.leases.remove(&grant.group);
            let replaced = same.take_if(|lease| !lease.grant.has_same_gate(&grant));
            self.has_changed |= same.is_none();
            let Some(gate) = same.map(|lease| lease.gate).or_else(|| G::new(&grant, &self.pool)) else { continue };
            let admitted_bytes = gate.grant(grant.bytes) + replaced.map_or(0, |lease| lease.gate.grant(0));
            gate.report_unread(usize::try_from(grant.debt_bytes.saturating_add_unsigned(admitted_bytes)).unwrap_or(0));
            if admitted_bytes > 0 {
                admitted.insert(grant.group.clone(), admitted_bytes);
            }
            self.leases.insert(grant.group.clone(), Lease { gate, grant, until: now.plus(LEASE) });
        }
        let mut rivals = BTreeMap::new();
        for user in self.leases.values().filter_map(|lease| lease.grant.rival_in) {
            *rivals.entry(user).or_default() += 1;
        }
        Answer {
            rivals,
            admitted,
            keeps_grants,
            room,
            shares: Vec::new(),
            limits_in_shares: [].into(),
            records_version: QUEUES_VERSION,
            knows_jobs: false,
            knows_queues: false,
        }
    }

    /// When the first lease ends.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.leases.values().map(|lease| lease.until).min()
    }

    /// Ends the gates whose lease is over, and returns the names of their groups.
    pub fn handle_timeout(&mut self, now: Timestamp) -> Vec<String> {
        let ended: Vec<_> = self.leases.extract_if(.., |_, lease| lease.until <= now).map(|(group, _)| group).collect();
        self.has_changed |= !ended.is_empty();
        ended
    }

    /// The gates for the shards, if they have changed since the previous call.
    pub fn take_changed(&mut self) -> Option<impl Iterator<Item = &G>> {
        std::mem::take(&mut self.has_changed).then(|| self.leases.values().map(|lease| &lease.gate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: NodeRoom = NodeRoom { memory_bytes: 0, share_bytes: 0, used_bytes: 0, backlogs: 0 };

    impl Gate for () {
        type Pool = ();

        fn new(_: &Grant, (): &()) -> Option<Self> {
            Some(())
        }

        fn report_unread(&self, _: usize) {}

        fn grant(&self, _: u64) -> u64 {
            0
        }
    }

    fn round(epoch: u64, pattern: &str) -> Round {
        let (group, patterns) = ("g".to_owned(), vec![pattern.into()]);
        let grant = Grant {
            group,
            epoch,
            patterns,
            key_partitions: Vec::new(),
            message_bytes_max: 9,
            cure: String::new(),
            bytes: 1,
            debt_bytes: 0,
            rival_in: None,
        };
        Round { grants: vec![grant], ..Round::default() }
    }

    #[test]
    fn former_coordinator_neither_changes_nor_closes_a_gate() {
        let (mut gates, now) = (Leases::<()>::default(), Timestamp(1));
        gates.handle_round(now, round(2, "new"), ROOM);
        gates.handle_round(now, Round { closed: vec![("g".into(), 1)], ..round(1, "old") }, ROOM);
        assert_eq!(gates.leases["g"].grant.patterns, [b"new"]);
        gates.handle_round(now, Round { closed: vec![("g".into(), 2)], ..Round::default() }, ROOM);
        assert!(gates.leases.is_empty());
    }

    #[test]
    fn gate_ends_one_lease_after_its_last_round() {
        let (mut gates, now) = (Leases::<()>::default(), Timestamp(1));
        gates.handle_round(now, round(1, "k"), ROOM);
        gates.handle_round(now.plus(LEASE / 2), round(1, "k"), ROOM);
        gates.handle_timeout(now.plus(LEASE));
        assert_eq!(gates.leases.len(), 1);
        gates.handle_timeout(now.plus(LEASE / 2 + LEASE));
        assert!(gates.leases.is_empty());
    }
}
