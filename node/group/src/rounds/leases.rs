//! The gates of one node. A *gate* limits the pushes for one group with `reject`, at the vbuckets that the node leads.
//!
//! The group's coordinator renews the allowance in each [`Round`]. When the coordinator dies, the gate stays, and rejects
//! pushes once the allowance is used up. After [`LEASE`] without a round, the gate is *overdue*, because its group may be gone.
//! Its pins would end with it, so silence is not enough: it ends when the leader of the group's records has no such group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::time::Timestamp;

use super::changes::Received;
use super::{Answer, Grant, NodeRoom, Round, StoredGates};
use crate::options::GroupName;
use crate::record::{QUEUES_VERSION, Roster};

/// A gate is overdue after this time without a round.
pub const LEASE: Duration = Duration::from_secs(30);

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
    /// The vbuckets for which this process has the [`StoredGates`].
    heard: BTreeSet<VBucketId>,
}

struct Lease<G> {
    gate: G,
    grant: Grant,
    until: Timestamp,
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
        Self { gate, grant, until: now.plus(LEASE) }
    }
}

impl<G: Gate> Default for Leases<G> {
    fn default() -> Self {
        Self { leases: BTreeMap::new(), has_changed: false, received: Received::default(), heard: BTreeSet::new() }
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
            // The shards apply a replaced gate until they get the new one, so it must not close.
            let admitted_bytes = gate.grant(grant.bytes) + replaced.map_or(0, |lease| lease.gate.grant(grant.bytes));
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
        }
    }

    /// Adds the gates of stored groups that have sent no round yet.
    pub fn handle_stored(&mut self, now: Timestamp, StoredGates { vbuckets, grants }: StoredGates) {
        self.heard.extend(vbuckets.into_iter().map(|(vbucket, _)| vbucket));
        for grant in grants {
            let Some(gate) = G::new(&grant).filter(|_| !self.leases.contains_key(&grant.group)) else { continue };
            gate.grant(grant.bytes);
            self.leases.insert(grant.group.clone(), Lease::new(now, gate, grant));
            self.has_changed = true;
        }
    }

    /// Whether a new process may stop asking for [`StoredGates`], and begin to evict. A vbucket without a leader may hold the
    /// records of any group, so no time is long enough.
    #[must_use]
    pub fn has_heard_all(&self, vbuckets: VBucketCount) -> bool {
        self.heard.len() >= vbuckets.len()
    }

    /// When the first gate is overdue.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.leases.values().map(|lease| lease.until).min()
    }

    /// Decides on the overdue gates whose records this answer covers: renews those of stored groups, and ends the others.
    /// `asked_at` is the time of the question, and `vbucket_of` names the vbucket with a group's records.
    pub fn review(&mut self, asked_at: Timestamp, stored: &StoredGates, vbucket_of: impl Fn(&GroupName) -> VBucketId) {
        let epochs: BTreeMap<_, _> = stored.vbuckets.iter().copied().collect();
        let groups: BTreeSet<_> = stored.grants.iter().map(|grant| &grant.group).collect();
        let before = self.leases.len();
        self.leases.retain(|group, lease| {
            let epoch = GroupName::new(group).ok().and_then(|name| epochs.get(&vbucket_of(&name)));
            // A deposed leader may not know the group.
            if asked_at < lease.until || epoch.is_none_or(|epoch| epoch.0 < lease.grant.epoch) {
                return true;
            }
            lease.until = asked_at.plus(LEASE);
            groups.contains(group)
        });
        self.has_changed |= self.leases.len() < before;
    }

    /// Ends all overdue gates, because nodes of 0.7.0 cannot be asked.
    pub fn end_overdue(&mut self, now: Timestamp) {
        self.has_changed |= self.leases.extract_if(.., |_, lease| lease.until <= now).count() > 0;
    }

    /// The gates for the shards, if they have changed since the previous call.
    pub fn take_changed(&mut self) -> Option<impl Iterator<Item = &G>> {
        std::mem::take(&mut self.has_changed).then(|| self.leases.values().map(|lease| &lease.gate))
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Epoch;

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
    fn new_process_waits_for_the_stored_gates_of_each_vbucket() {
        let (mut gates, vbuckets) = (Leases::<()>::default(), VBucketCount::new(2).unwrap());
        let stored = |vbucket| StoredGates { vbuckets: vec![(VBucketId(vbucket), Epoch(1))], grants: Vec::new() };
        (0..100).for_each(|leases| gates.handle_stored(Timestamp(1).plus(LEASE * leases), stored(0)));
        assert!(!gates.has_heard_all(vbuckets));
        gates.handle_stored(Timestamp(1).plus(LEASE * 100), stored(1));
        assert!(gates.has_heard_all(vbuckets));
    }

    #[test]
    fn overdue_gate_ends_only_when_the_present_leader_lacks_its_group() {
        let (mut gates, now) = (Leases::<()>::default(), Timestamp(1));
        gates.handle_round(now, round(2, "k"), ROOM);
        let mut is_kept = |leases: u32, epoch: Option<u64>, grants: Vec<Grant>| {
            let vbuckets = Vec::from_iter(epoch.map(|epoch| (VBucketId(0), Epoch(epoch))));
            gates.review(now.plus(LEASE * leases), &StoredGates { vbuckets, grants }, |_| VBucketId(0));
            !gates.leases.is_empty()
        };
        assert!(is_kept(0, Some(2), Vec::new()), "the gate is not overdue");
        assert!(is_kept(10, None, Vec::new()), "no leader answers");
        assert!(is_kept(11, Some(1), Vec::new()), "a deposed leader answers");
        assert!(is_kept(12, Some(3), round(0, "k").grants), "the group is stored");
        assert!(is_kept(12, Some(3), Vec::new()), "that has renewed the gate");
        assert!(!is_kept(13, Some(3), Vec::new()));
    }
}
