//! The gates of one node. A *gate* limits the pushes for one group with `reject`, at the vbuckets that the node leads.
//!
//! The group's coordinator renews the allowance in each [`Round`]. When the coordinator dies, the gate stays, and rejects
//! pushes once the allowance is used up. After [`LEASE`] without a round, the gate ends, because its group may be gone.
//! Its pins end with it, so it stays while the group cannot have a coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::time::Timestamp;

use super::changes::Received;
use super::{Answer, Grant, NodeRoom, Round, StoredGates};
use crate::options::GroupName;
use crate::record::{QUEUES_VERSION, Roster};

/// A gate ends after this time without a round.
pub const LEASE: Duration = Duration::from_secs(30);
/// The last part of a lease. It begins only when this node runs, and the group's vbucket has a leader.
const ENDING: Duration = Duration::from_secs(15);

/// A new process waits this long for the gates of the vbuckets without a leader.
const HEARING: Duration = Duration::from_secs(15);

/// The counter with which the shards of a node admit pushes.
pub trait Gate: Sized {
    /// Creates a gate without an allowance. `None` when the grant has an invalid pattern.
    fn new(grant: &Grant) -> Option<Self>;
    /// Replaces the allowance. Returns the bytes that the gate has admitted since the previous call.
    fn grant(&self, bytes: u64) -> u64;
}

/// The gates of a node, by the name of their group.
pub struct Leases<G: Gate> {
    leases: BTreeMap<String, Lease<G>>,
    /// Whether the shards have an outdated list of gates.
    has_changed: bool,
    received: Received,
    /// The vbuckets whose [`StoredGates`] this process has, and when it got the first one.
    heard: BTreeSet<VBucketId>,
    heard_at: Option<Timestamp>,
}

struct Lease<G> {
    gate: G,
    grant: Grant,
    until: Timestamp,
    /// Whether `until` is the end of [`ENDING`].
    is_ending: bool,
}

impl Grant {
    /// The gate of a stored group. It only pins, until a coordinator replaces it.
    pub(crate) fn of_stored(group: &GroupName, roster: &Roster) -> Self {
        Self {
            group: group.to_string(),
            epoch: 0,
            patterns: roster.options.patterns().iter().map(|it| it.to_vec()).collect(),
            key_partitions: roster.options.key_partitions().iter().map(|it| it.to_vec()).collect(),
            message_bytes_max: usize::MAX,
            cure: String::new(),
            bytes: u64::MAX,
            history_until: roster.timeline.history_until(),
            rival_in: None,
        }
    }

    fn has_same_gate(&self, other: &Self) -> bool {
        (&self.patterns, &self.key_partitions, self.message_bytes_max, &self.cure, self.history_until)
            == (&other.patterns, &other.key_partitions, other.message_bytes_max, &other.cure, other.history_until)
    }
}

impl<G> Lease<G> {
    fn new(now: Timestamp, gate: G, grant: Grant) -> Self {
        Self { gate, grant, until: now.plus(LEASE.saturating_sub(ENDING)), is_ending: false }
    }
}

impl<G: Gate> Default for Leases<G> {
    fn default() -> Self {
        Self {
            leases: BTreeMap::new(),
            has_changed: false,
            received: Received::default(),
            heard: BTreeSet::new(),
            heard_at: None,
        }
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
            let Some(gate) = same.map(|lease| lease.gate).or_else(|| G::new(&grant)) else { continue };
            let admitted_bytes = gate.grant(grant.bytes) + replaced.map_or(0, |lease| lease.gate.grant(0));
            if admitted_bytes > 0 {
                admitted.insert(grant.group.clone(), admitted_bytes);
            }
            self.leases.insert(grant.group.clone(), Lease::new(now, gate, grant));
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

    /// Adds the gates of stored groups that have sent no round yet.
    pub fn handle_stored(&mut self, now: Timestamp, StoredGates { vbuckets, grants }: StoredGates) {
        self.heard_at = self.heard_at.or(vbuckets.first().map(|_| now));
        self.heard.extend(vbuckets);
        for grant in grants {
            let Some(gate) = G::new(&grant).filter(|_| !self.leases.contains_key(&grant.group)) else { continue };
            gate.grant(grant.bytes);
            self.leases.insert(grant.group.clone(), Lease::new(now, gate, grant));
            self.has_changed = true;
        }
    }

    /// Whether a new process may stop asking for [`StoredGates`], and begin to evict.
    #[must_use]
    pub fn has_heard_all(&self, now: Timestamp, vbuckets: VBucketCount) -> bool {
        self.heard.len() >= vbuckets.len() || self.heard_at.is_some_and(|at| now.since(at) >= HEARING)
    }

    /// When the first lease ends.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.leases.values().map(|lease| lease.until).min()
    }

    /// Ends the gates whose lease is over, and returns the names of their groups. `has_leader` says whether the vbucket with a
    /// group's records has a leader.
    pub fn handle_timeout(&mut self, now: Timestamp, has_leader: impl Fn(&str) -> bool) -> Vec<String> {
        for (group, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.until <= now) {
            let was_ending = std::mem::replace(&mut lease.is_ending, has_leader(group));
            if !was_ending || !lease.is_ending {
                lease.until = now.plus(ENDING);
            }
        }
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
        fn new(_: &Grant) -> Option<Self> {
            Some(())
        }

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
            history_until: None,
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
        let ended_at = std::iter::from_fn(|| {
            let due = gates.next_timeout()?;
            gates.handle_timeout(due, |_| true);
            Some(due)
        });
        assert_eq!(ended_at.last(), Some(now.plus(LEASE / 2 + LEASE)));
    }

    #[test]
    fn gate_outlasts_a_pause_of_its_node_and_a_vbucket_without_a_leader() {
        let (mut gates, now) = (Leases::<()>::default(), Timestamp(1));
        gates.handle_round(now, round(1, "k"), ROOM);
        for (leases, has_leader) in [(10, true), (11, false), (12, false), (13, true)] {
            assert!(gates.handle_timeout(now.plus(LEASE * leases), |_| has_leader).is_empty());
        }
    }
}
