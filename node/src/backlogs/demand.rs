//! The needs of a group at other nodes: room for its records at its replicas, and with `reject` a gate at each leader.
//!
//! **Allowances.** A round grants each node an equal part of the backlog's free bytes. Admitted messages take some time to
//! reach the coordinator, and it would grant their room again meanwhile. So they count as a *debt* until they arrive. Some
//! never arrive, for example when their leader dies, so the debt also fades with time.
//!
//! **Room.** The groups of a node share a third of its memory. A group may grow while that share has room at each of its
//! replicas. When the share is used up, small groups may still grow to an equal part of it, until the groups use 45 % of the
//! memory. So an abandoned group stops no other one, and new groups still fit below their limit of a half.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broky_group::{BACKLOG_BYTES_MIN, GroupName};
use broky_proto::id::{Epoch, NodeId, VBucketId};
use broky_ring::map::ClusterMap;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::gates::{Grant, LEASE, Round};
use super::{Hub, lock};

/// In this time, a debt fades to half.
const DEBT_HALF_LIFE: Duration = Duration::from_millis(500);
/// A round is due at the latest when a backlog has changed by this many bytes.
const STEP_BYTES: usize = 1 << 20;
/// When the nodes lack room, a group with members may still hold this many bytes, to pass bursts on.
const WORKING_BYTES: usize = 1 << 20;

/// The memory that a node has for groups.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct NodeRoom {
    /// The node's `--memory`.
    pub(crate) memory_bytes: usize,
    /// The share of groups.
    pub(crate) share_bytes: usize,
    pub(crate) used_bytes: usize,
    /// The number of groups with saved messages.
    pub(crate) backlogs: usize,
}

/// The pushes that a group with `reject` limits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Rejects {
    pub(crate) patterns: Vec<Bytes>,
    pub(crate) key_partitions: Vec<Bytes>,
    /// The size of a message that would exceed the backlog's limit alone.
    pub(crate) message_bytes_max: usize,
}

/// A group's place in the rounds. Dropping it takes the group out, and leaves its gates to the next coordinator.
pub(crate) struct Demand {
    hub: Arc<Hub>,
    name: GroupName,
    state: Arc<Mutex<State>>,
}

struct State {
    epoch: Epoch,
    vbucket: VBucketId,
    rejects: Option<Rejects>,
    backlog_bytes: usize,
    free_bytes: usize,
    /// Bytes that nodes have admitted, less those that have arrived. Messages can arrive before their node reports them.
    debt_bytes: f64,
    faded_at: Instant,
    /// By how many bytes the backlog has changed since the last request for a round.
    moved_bytes: usize,
    nodes: usize,
    /// For each replica: its room, and the size of the backlog at that time.
    rooms: BTreeMap<NodeId, (NodeRoom, usize)>,
}

/// The demands of the groups that this node coordinates.
#[derive(Default)]
pub(super) struct Demands {
    open: BTreeMap<GroupName, Arc<Mutex<State>>>,
    /// Groups that reject no longer, each with its epoch, and the time from which the lease has ended its gates anyway.
    closed: BTreeMap<GroupName, (Epoch, Instant)>,
}

impl NodeRoom {
    /// The size to which a backlog of `backlog_bytes` may grow at this node.
    pub(crate) fn limit_for(&self, backlog_bytes: usize, has_members: bool) -> usize {
        let part = self.share_bytes / self.backlogs.max(1);
        let least = part.min(if has_members { WORKING_BYTES } else { BACKLOG_BYTES_MIN });
        let up_to = |total: usize| backlog_bytes + total.saturating_sub(self.used_bytes);
        up_to(self.share_bytes).max(up_to(self.memory_bytes / 20 * 9).min(part)).max(least)
    }
}

impl Demand {
    pub(crate) fn new(hub: &Arc<Hub>, name: &GroupName, vbucket: VBucketId, epoch: Epoch) -> Self {
        let state = Arc::new(Mutex::new(State {
            epoch,
            vbucket,
            rejects: None,
            backlog_bytes: 0,
            free_bytes: 0,
            debt_bytes: 0.0,
            faded_at: Instant::now(),
            moved_bytes: 0,
            nodes: 1,
            rooms: BTreeMap::new(),
        }));
        lock(&hub.demands).open.insert(name.clone(), state.clone());
        hub.request_round();
        Self { hub: hub.clone(), name: name.clone(), state }
    }

    /// Sets the pushes that the group limits. `None` removes its gates.
    pub(crate) fn set_rejects(&self, rejects: Option<Rejects>) {
        let (mut demands, mut state) = (lock(&self.hub.demands), lock(&self.state));
        if state.rejects == rejects {
            return;
        }
        match rejects {
            Some(_) => demands.closed.remove(&self.name),
            None => demands.closed.insert(self.name.clone(), (state.epoch, Instant::now() + LEASE)),
        };
        state.rejects = rejects;
        self.hub.request_round();
    }

    /// Reports the backlog's size and free bytes, and the bytes that have arrived since the last call.
    pub(crate) fn update(&self, backlog_bytes: usize, free_bytes: usize, arrived_bytes: usize) {
        let mut state = lock(&self.state);
        state.debt_bytes -= arrived_bytes as f64;
        state.moved_bytes += arrived_bytes + state.free_bytes.abs_diff(free_bytes);
        (state.backlog_bytes, state.free_bytes) = (backlog_bytes, free_bytes);
        let step = if state.rejects.is_some() { STEP_BYTES.min(free_bytes / 4 / state.nodes) } else { STEP_BYTES };
        if state.moved_bytes > step {
            state.moved_bytes = 0;
            self.hub.request_round();
        }
    }

    /// The size to which the backlog may grow, as its replicas have reported.
    pub(crate) fn limit_bytes(&self, has_members: bool) -> usize {
        let state = lock(&self.state);
        state.rooms.values().map(|(room, bytes)| room.limit_for(*bytes, has_members)).min().unwrap_or(usize::MAX)
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let open = &mut lock(&self.hub.demands).open;
        if open.get(&self.name).is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            open.remove(&self.name);
        }
    }
}

impl State {
    /// The allowance for one of `nodes` nodes.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
    fn allowance(&mut self, now: Instant, nodes: usize) -> u64 {
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.faded_at, now));
        self.debt_bytes *= 0.5_f64.powf(passed.div_duration_f64(DEBT_HALF_LIFE));
        self.nodes = nodes.max(1);
        (self.free_bytes as u64).saturating_sub(self.debt_bytes as u64).div_ceil(self.nodes as u64)
    }
}

impl Demands {
    /// Whether no round is needed.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.closed.is_empty()
    }

    /// The next round for one of `nodes` nodes. Also returns whether a debt has reduced an allowance by much.
    pub(super) fn round(&mut self, now: Instant, nodes: usize) -> (Round, bool) {
        self.closed.retain(|_, (_, until)| now < *until);
        let mut has_debt = false;
        let grant = |(name, state): (&GroupName, &Arc<Mutex<State>>)| {
            let mut state = lock(state);
            let bytes = state.allowance(now, nodes);
            let Rejects { patterns, key_partitions, message_bytes_max } = state.rejects.as_ref()?;
            has_debt |= state.free_bytes > 0 && state.debt_bytes > state.free_bytes as f64 / 2.0;
            let [patterns, key_partitions] = [patterns, key_partitions].map(|list| list.iter().map(|it| it.to_vec()));
            Some(Grant {
                group: name.to_string(),
                epoch: state.epoch.0,
                patterns: patterns.collect(),
                key_partitions: key_partitions.collect(),
                message_bytes_max: *message_bytes_max,
                bytes,
            })
        };
        let grants = self.open.iter().filter_map(grant).collect();
        let closed = self.closed.iter().map(|(name, (epoch, _))| (name.to_string(), epoch.0)).collect();
        (Round { grants, closed }, has_debt)
    }

    /// Applies a node's answer: the bytes that its gates have admitted, and its room.
    pub(super) fn handle_answer(
        &self,
        map: &ClusterMap,
        node: NodeId,
        admitted: &BTreeMap<String, u64>,
        room: NodeRoom,
    ) {
        for (name, state) in &self.open {
            let mut state = lock(state);
            state.debt_bytes += admitted.get(name.as_str()).copied().unwrap_or_default() as f64;
            let backlog_bytes = state.backlog_bytes;
            state.rooms.insert(node, (room, backlog_bytes));
            let vbucket = map.vbucket(state.vbucket);
            let holds =
                |node: &NodeId| vbucket.is_some_and(|it| it.replicas.contains(node) || it.learners.contains(node));
            state.rooms.retain(|node, _| holds(node) && map.alive(*node).is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backlogs::Definitions;

    const MIB: usize = 1 << 20;

    fn room(used_mib: usize, backlogs: usize) -> NodeRoom {
        NodeRoom { memory_bytes: 300 * MIB, share_bytes: 100 * MIB, used_bytes: used_mib * MIB, backlogs }
    }

    #[test]
    fn backlog_grows_into_the_free_share() {
        assert_eq!(room(70, 4).limit_for(40 * MIB, false), 70 * MIB);
    }

    #[test]
    fn only_small_backlogs_grow_when_the_share_is_used_up() {
        assert_eq!(room(100, 4).limit_for(70 * MIB, false), 70 * MIB);
        assert_eq!(room(100, 4).limit_for(MIB, false), 25 * MIB);
        assert_eq!(room(130, 4).limit_for(MIB, false), 6 * MIB);
    }

    #[test]
    fn empty_backlog_keeps_working_room_at_a_full_node() {
        assert_eq!(room(150, 4).limit_for(0, true), WORKING_BYTES);
        assert_eq!(room(150, 4).limit_for(0, false), BACKLOG_BYTES_MIN);
    }

    #[test]
    fn admitted_bytes_are_not_granted_again_until_they_arrive_or_fade() {
        let (hub, _errands) = Hub::new(Definitions::default());
        let demand = Demand::new(&hub, &GroupName::new("g").unwrap(), VBucketId(0), Epoch(1));
        demand.set_rejects(Some(Rejects { patterns: Vec::new(), key_partitions: Vec::new(), message_bytes_max: 1 }));
        demand.update(0, 900, 0);
        let now = Instant::now();
        let allowance = |now| lock(&hub.demands).round(now, 3).0.grants[0].bytes;
        assert_eq!(allowance(now), 300);
        lock(&hub.demands).handle_answer(&ClusterMap::default(), NodeId(1), &[("g".into(), 600)].into(), room(0, 0));
        assert_eq!(allowance(now), 100);
        demand.update(300, 600, 300);
        assert_eq!(allowance(now), 100);
        assert_eq!(allowance(now + 20 * DEBT_HALF_LIFE), 200);
    }
}
