//! The needs of a group at other nodes: room for its records at its replicas, and with `reject` a gate at each leader.
//!
//! **Allowances.** A round grants each node an equal part of the backlog's free bytes. Admitted messages take some time to
//! reach the coordinator, and it would grant their room again meanwhile. So they count as a [debt](super::debt) until they
//! arrive.
//!
//! **Room.** The groups of a node share a third of its memory. A group may grow while that share has room at each of its
//! replicas. When the share is used up, small groups may still grow to an equal part of it, until the groups use 45 % of the
//! memory. So an abandoned group stops no other one, and new groups still fit below their limit of a half.
//! A group in a [user's share](super::share) has the room that this share leaves at each replica instead.

use std::collections::BTreeMap;

use broky_proto::id::{Epoch, Member, NodeId, UserId, VBucketId};
use broky_proto::time::Timestamp;
use broky_records::NodeRoom;
use bytes::Bytes;

use super::answered::{Answered, RoundNumber};
use super::debt::Debt;
use super::{Answer, Grant, LEASE, Round};
use crate::options::{BACKLOG_BYTES_MIN, GroupName};

/// A round is due at the latest when a backlog has changed by this many bytes.
const STEP_BYTES: usize = 1 << 20;
/// When the nodes lack room, a group with members may still hold this many bytes, to pass bursts on.
const WORKING_BYTES: usize = 1 << 20;

/// The pushes that a group with `reject` limits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Rejects {
    pub(crate) patterns: Vec<Bytes>,
    pub(crate) key_partitions: Vec<Bytes>,
    /// The size of a message that would exceed the backlog's limit alone.
    pub(crate) message_bytes_max: usize,
    /// The cause of a full backlog and its cure. Empty while the backlog has room.
    pub(crate) cure: String,
    /// See [`Grant::history_until`].
    pub(crate) history_until: Option<i64>,
}

struct Demand {
    epoch: Epoch,
    vbucket: VBucketId,
    rejects: Option<Rejects>,
    /// The first round with the present patterns of `rejects`.
    gate_round: RoundNumber,
    backlog_bytes: usize,
    /// The coordinator's node, and the part of the backlog that only this node holds so far.
    unsaved: Option<(NodeId, usize)>,
    free_bytes: usize,
    debt: Debt,
    /// By how many bytes the backlog has changed since the last request for a round.
    moved_bytes: usize,
    nodes: usize,
    /// The user whose share has the group, and the memory of the group's records.
    share: Option<(UserId, usize)>,
    is_rival: bool,
    rooms: BTreeMap<NodeId, ReplicaRoom>,
}

enum ReplicaRoom {
    /// The replica's room, and the part of the backlog that it has held at that time.
    Common(NodeRoom, usize),
    /// The bytes that the group's share leaves for it.
    InShare(usize),
}

/// The demands of the groups that this node coordinates.
#[derive(Default)]
pub struct Demands {
    open: BTreeMap<GroupName, Demand>,
    /// Groups that reject no longer, each with its epoch, and the time of the first round that has said so. One [`LEASE`] later,
    /// their gates are overdue, and each node ends them itself.
    closed: BTreeMap<GroupName, (Epoch, Option<Timestamp>)>,
    /// The rivals of each share, from the latest answer that has shares.
    rivals: BTreeMap<u64, usize>,
    /// The number of rounds so far.
    rounds: u64,
    answered: Answered,
    /// The highest [`Demand::gate_round`] so far.
    gate_round: RoundNumber,
}

/// The size to which a backlog of `backlog_bytes` may grow at a node.
pub(crate) fn limit_for(room: &NodeRoom, backlog_bytes: usize, has_members: bool) -> usize {
    let part = room.share_bytes / room.backlogs.max(1);
    let least = part.min(if has_members { WORKING_BYTES } else { BACKLOG_BYTES_MIN });
    let up_to = |total: usize| backlog_bytes + total.saturating_sub(room.used_bytes);
    up_to(room.share_bytes).max(up_to(3 * room.share_bytes / 20 * 9).min(part)).max(least)
}

/// The free room that a backlog keeps when other groups fill a node. All backlogs together keep an eighth of the share at most.
pub(crate) fn working_bytes(room: &NodeRoom) -> usize {
    (room.share_bytes / 8 / room.backlogs.max(1)).min(WORKING_BYTES)
}

impl Demands {
    /// Whether no round is needed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.closed.is_empty()
    }

    /// The next round for one of `nodes` nodes. Also returns whether a debt may have closed a gate.
    pub fn round(&mut self, now: Timestamp, nodes: usize) -> (Round, bool) {
        self.closed.retain(|_, (_, since)| now.since(*since.get_or_insert(now)) < LEASE);
        let mut has_debt = false;
        let grant = |(name, demand): (&GroupName, &mut Demand)| {
            demand.nodes = nodes.max(1);
            let room_bytes = demand.debt.room_bytes(demand.free_bytes);
            let bytes = room_bytes.div_ceil(demand.nodes) as u64;
            let Rejects { patterns, key_partitions, message_bytes_max, cure, history_until } =
                demand.rejects.as_ref()?;
            has_debt |= demand.free_bytes > 0 && room_bytes == 0;
            let [patterns, key_partitions] = [patterns, key_partitions].map(|list| list.iter().map(|it| it.to_vec()));
            Some(Grant {
                group: name.to_string(),
                epoch: demand.epoch.0,
                patterns: patterns.collect(),
                key_partitions: key_partitions.collect(),
                message_bytes_max: *message_bytes_max,
                cure: cure.clone(),
                bytes,
                history_until: *history_until,
                rival_in: demand.share.filter(|_| demand.is_rival).map(|(user, _)| user.0),
            })
        };
        let grants = self.open.iter_mut().filter_map(grant).collect();
        let closed = self.closed.iter().map(|(name, (epoch, _))| (name.to_string(), epoch.0)).collect();
        self.rounds += 1;
        (Round { number: self.rounds, grants, closed, series: None }, has_debt)
    }

    /// Applies a node's answer. `holds_copy` says whether a living node has a replica of a vbucket, or is getting one.
    pub fn handle_answer(&mut self, node: NodeId, answer: &Answer, holds_copy: impl Fn(VBucketId, NodeId) -> bool) {
        if !answer.shares.is_empty() {
            self.rivals.clone_from(&answer.rivals);
        }
        for (name, demand) in &mut self.open {
            demand.debt.add(answer.admitted.get(name.as_str()).copied().unwrap_or_default());
            // A node with another access file may lack the share.
            let in_share = demand.share.and_then(|(user, record_bytes)| {
                let room = answer.shares.iter().find(|room| room.user == user.0)?;
                let exact = answer.limits_in_shares.get(name.as_str()).copied();
                Some(ReplicaRoom::InShare(exact.unwrap_or(room.left_for(record_bytes))))
            });
            let lacking_bytes = demand.unsaved.filter(|(holder, _)| *holder != node).map_or(0, |(_, bytes)| bytes);
            let held_bytes = demand.backlog_bytes.saturating_sub(lacking_bytes);
            demand.rooms.insert(node, in_share.unwrap_or(ReplicaRoom::Common(answer.room, held_bytes)));
            demand.rooms.retain(|node, _| holds_copy(demand.vbucket, *node));
        }
    }

    /// Sets the processes that must get each gate.
    pub fn set_living(&mut self, living: &[Member]) {
        self.answered.set_living(living);
    }

    /// Notes that the shards of a process have the gates of a round.
    pub fn note_answered(&mut self, member: Member, round: RoundNumber) {
        self.answered.note(member, round);
    }

    /// Whether a caller may be waiting for the next round to this process.
    #[must_use]
    pub fn lacks_gate(&self, member: Member) -> bool {
        self.answered.lacks(member, self.gate_round)
    }

    /// Whether each living process has the present gate of a group.
    pub(crate) fn has_gates(&self, name: &GroupName) -> bool {
        self.open.get(name).is_some_and(|it| it.rejects.is_some() && self.answered.all_have(it.gate_round))
    }

    /// Lets a group take part in the rounds.
    pub(crate) fn open(&mut self, name: &GroupName, vbucket: VBucketId, epoch: Epoch) {
        let demand = Demand {
            epoch,
            vbucket,
            rejects: None,
            gate_round: RoundNumber::default(),
            backlog_bytes: 0,
            unsaved: None,
            free_bytes: 0,
            debt: Debt::default(),
            moved_bytes: 0,
            nodes: 1,
            share: None,
            is_rival: false,
            rooms: BTreeMap::new(),
        };
        self.open.insert(name.clone(), demand);
    }

    /// Takes a group out of the rounds. Its gates stay for the next coordinator.
    pub(crate) fn close(&mut self, name: &GroupName) {
        self.open.remove(name);
    }

    /// Sets the pushes that a group limits. `None` removes its gates. Returns whether a round is due.
    pub(crate) fn set_rejects(&mut self, name: &GroupName, rejects: Option<Rejects>) -> bool {
        let Some(demand) = self.open.get_mut(name).filter(|demand| demand.rejects != rejects) else { return false };
        match rejects {
            Some(_) => self.closed.remove(name),
            None => self.closed.insert(name.clone(), (demand.epoch, None)),
        };
        if rejects.as_ref().is_some_and(|new| demand.rejects.as_ref().is_none_or(|old| old.patterns != new.patterns)) {
            self.gate_round = RoundNumber(self.rounds + 1);
            demand.gate_round = self.gate_round;
        }
        demand.rejects = rejects;
        true
    }

    /// Sets the user whose share has a group, and the memory of the group's records.
    pub(crate) fn set_share(&mut self, name: &GroupName, share: Option<(UserId, usize)>) {
        if let Some(demand) = self.open.get_mut(name) {
            demand.share = share;
        }
    }

    /// Sets the size of the jobs that only the coordinator's node holds. They will need room at each other replica too.
    pub(crate) fn set_unsaved(&mut self, name: &GroupName, coordinator: NodeId, bytes: usize) {
        if let Some(demand) = self.open.get_mut(name) {
            demand.unsaved = Some((coordinator, bytes));
        }
    }

    /// Sets whether a group is a [rival](super::share). Returns its gates' part of the `free_bytes` of its share.
    pub(crate) fn divide_share(&mut self, name: &GroupName, is_rival: bool, free_bytes: usize) -> usize {
        let Some(demand) = self.open.get_mut(name).filter(|it| it.rejects.is_some()) else { return free_bytes };
        let is_counted = std::mem::replace(&mut demand.is_rival, is_rival);
        let rivals = demand.share.and_then(|(user, _)| self.rivals.get(&user.0));
        free_bytes.div_ceil(rivals.map_or(1, |rivals| rivals + usize::from(!is_counted)).max(1))
    }

    /// Keeps the debt of a group from fading while its subscription is not open. The debt then bounds its pushes, so that a
    /// seek, an update or a failover need not reject any.
    pub(crate) fn keep_debt(&mut self, now: Timestamp, name: &GroupName) {
        if let Some(demand) = self.open.get_mut(name) {
            demand.debt.handle_turn(now, 0, false);
        }
    }

    /// Reports a backlog's size and free bytes, and the bytes that have arrived since the last call. Returns whether a round
    /// is due.
    pub(crate) fn update(
        &mut self,
        now: Timestamp,
        name: &GroupName,
        backlog_bytes: usize,
        free_bytes: usize,
        arrived_bytes: usize,
    ) -> bool {
        let Some(demand) = self.open.get_mut(name) else { return false };
        demand.debt.handle_turn(now, arrived_bytes, free_bytes > 0);
        demand.moved_bytes += arrived_bytes + demand.free_bytes.abs_diff(free_bytes);
        (demand.backlog_bytes, demand.free_bytes) = (backlog_bytes, free_bytes);
        let step = if demand.rejects.is_some() { STEP_BYTES.min(free_bytes / 4 / demand.nodes) } else { STEP_BYTES };
        let is_due = demand.moved_bytes > step;
        if is_due {
            demand.moved_bytes = 0;
        }
        is_due
    }

    /// The size to which a backlog may grow, as its replicas have reported. `None` before the first answer.
    pub(crate) fn limit_bytes(&self, name: &GroupName, has_members: bool) -> Option<usize> {
        let limit = |room: &ReplicaRoom| match room {
            ReplicaRoom::Common(room, bytes) => limit_for(room, *bytes, has_members),
            ReplicaRoom::InShare(bytes) => *bytes,
        };
        self.open.get(name)?.rooms.values().map(limit).min()
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Incarnation;

    use super::*;
    use crate::rounds::{Leases, ShareRoom};

    const MIB: usize = 1 << 20;

    fn room(used_mib: usize, backlogs: usize) -> NodeRoom {
        NodeRoom { memory_bytes: 300 * MIB, share_bytes: 100 * MIB, used_bytes: used_mib * MIB, backlogs }
    }

    #[test]
    fn backlog_grows_into_the_free_share() {
        assert_eq!(limit_for(&room(70, 4), 40 * MIB, false), 70 * MIB);
    }

    #[test]
    fn only_small_backlogs_grow_when_the_share_is_used_up() {
        assert_eq!(limit_for(&room(100, 4), 70 * MIB, false), 70 * MIB);
        assert_eq!(limit_for(&room(100, 4), MIB, false), 25 * MIB);
        assert_eq!(limit_for(&room(130, 4), MIB, false), 6 * MIB);
    }

    #[test]
    fn empty_backlog_keeps_working_room_at_a_full_node() {
        assert_eq!(limit_for(&room(150, 4), 0, true), WORKING_BYTES);
        assert_eq!(limit_for(&room(150, 4), 0, false), BACKLOG_BYTES_MIN);
    }

    #[test]
    fn unsaved_jobs_count_once_at_each_replica() {
        let mut demands = Demands::default();
        let name = GroupName::new("g").unwrap();
        demands.open(&name, VBucketId(0), Epoch(1));
        demands.set_unsaved(&name, NodeId(1), 30 * MIB);
        demands.update(Timestamp(1), &name, 40 * MIB, 0, 0);
        // The coordinator's node has only this backlog. The follower has its saved 10 MiB, and 50 MiB of other groups.
        for (node, used_mib, expected_mib) in [(1, 40, 100), (2, 60, 50)] {
            let answer = Leases::<()>::default().handle_round(Timestamp(1), Round::default(), room(used_mib, 4));
            demands.handle_answer(NodeId(node), &answer, |_, _| true);
            assert_eq!(demands.limit_bytes(&name, false), Some(expected_mib * MIB));
        }
    }

    #[test]
    fn fullest_replica_limits_a_group_in_a_share() {
        let mut demands = Demands::default();
        let name = GroupName::new("g").unwrap();
        demands.open(&name, VBucketId(0), Epoch(1));
        demands.set_share(&name, Some((UserId(7), MIB)));
        for (node, user, used_mib, expected) in [(1, 7, 1, 8 * MIB), (2, 7, 6, 3 * MIB), (3, 8, 0, BACKLOG_BYTES_MIN)] {
            let mut answer = Leases::<()>::default().handle_round(Timestamp(1), Round::default(), room(150, 4));
            answer.shares.push(ShareRoom { user, limit_bytes: 8 * MIB, used_bytes: used_mib * MIB });
            demands.handle_answer(NodeId(node), &answer, |_, _| true);
            assert_eq!(demands.limit_bytes(&name, false), Some(expected));
        }
    }

    #[test]
    fn records_that_a_replica_has_yet_to_remove_do_not_lower_their_own_limit() {
        let mut demands = Demands::default();
        let name = GroupName::new("g").unwrap();
        demands.open(&name, VBucketId(0), Epoch(1));
        demands.set_share(&name, Some((UserId(7), 0)));
        let mut answer = Leases::<()>::default().handle_round(Timestamp(1), Round::default(), room(0, 0));
        answer.shares.push(ShareRoom { user: 7, limit_bytes: MIB, used_bytes: MIB });
        answer.limits_in_shares.insert("g".into(), MIB);
        demands.handle_answer(NodeId(1), &answer, |_, _| true);
        assert_eq!(demands.limit_bytes(&name, false), Some(MIB));
    }

    #[test]
    fn only_rivals_of_the_same_share_divide_its_room_across_coordinators() {
        let mut leases = Leases::<()>::default();
        let groups = [("idle", 7, false, 900), ("other", 8, true, 900), ("a", 7, true, 900), ("b", 7, true, 450)];
        for (name, user, is_rival, expected) in groups {
            let mut demands = Demands::default();
            let name = GroupName::new(name).unwrap();
            demands.open(&name, VBucketId(0), Epoch(1));
            demands.set_share(&name, Some((UserId(user), 0)));
            let rejects = Rejects {
                patterns: Vec::new(),
                key_partitions: Vec::new(),
                message_bytes_max: 1,
                cure: String::new(),
                history_until: None,
            };
            demands.set_rejects(&name, Some(rejects));
            demands.divide_share(&name, is_rival, 900);
            let mut answer = leases.handle_round(Timestamp(1), demands.round(Timestamp(1), 1).0, room(0, 0));
            answer.shares.push(ShareRoom { user, limit_bytes: 900, used_bytes: 0 });
            demands.handle_answer(NodeId(1), &answer, |_, _| true);
            assert_eq!(demands.divide_share(&name, is_rival, 900), expected, "{name}");
        }
    }

    #[test]
    fn new_patterns_count_only_when_each_living_process_has_answered_a_round_with_them() {
        let mut demands = Demands::default();
        let name = GroupName::new("g").unwrap();
        let [a, b, c] = [1, 2, 3].map(|node| Member { node: NodeId(node), incarnation: Incarnation(1) });
        demands.set_living(&[a, b, c]);
        demands.open(&name, VBucketId(0), Epoch(1));
        let rejects = |pattern: &'static str, cure: &str| Rejects {
            patterns: vec![pattern.into()],
            key_partitions: Vec::new(),
            message_bytes_max: 1,
            cure: cure.into(),
            history_until: None,
        };
        let earlier = demands.round(Timestamp(1), 3).0.number();
        demands.set_rejects(&name, Some(rejects("k", "")));
        let later = demands.round(Timestamp(1), 3).0.number();
        demands.note_answered(a, later);
        demands.note_answered(b, earlier);
        demands.set_living(&[a, b]);
        assert!(!demands.has_gates(&name) && demands.lacks_gate(b) && !demands.lacks_gate(a));
        demands.note_answered(b, later);
        demands.set_rejects(&name, Some(rejects("k", "wait")));
        assert!(demands.has_gates(&name));
        demands.set_rejects(&name, Some(rejects("other", "wait")));
        assert!(!demands.has_gates(&name));
    }

    #[test]
    fn admitted_bytes_are_not_granted_again_until_they_arrive() {
        let (mut demands, name, now) = (Demands::default(), GroupName::new("g").unwrap(), Timestamp(1));
        demands.open(&name, VBucketId(0), Epoch(1));
        demands.set_rejects(
            &name,
            Some(Rejects {
                patterns: Vec::new(),
                key_partitions: Vec::new(),
                message_bytes_max: 1,
                cure: String::new(),
                history_until: None,
            }),
        );
        demands.update(Timestamp(1), &name, 0, 900, 0);
        let allowance = |demands: &mut Demands, now| demands.round(now, 3).0.grants[0].bytes;
        assert_eq!(allowance(&mut demands, now), 300);
        demands.handle_answer(
            NodeId(1),
            &Answer {
                keeps_grants: false,
                admitted: [("g".into(), 300)].into(),
                room: room(0, 0),
                shares: Vec::new(),
                limits_in_shares: [].into(),
                rivals: [].into(),
                records_version: 0,
            },
            |_, _| false,
        );
        assert_eq!(allowance(&mut demands, now), 200);
        demands.update(now, &name, 300, 600, 300);
        assert_eq!(allowance(&mut demands, now), 200);
    }
}
