//! The types that configure openraft.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Cursor;

use broky_proto::id::{Incarnation, Member, NodeId};
use broky_ring::command::{Command, Outcome};
use broky_ring::generation::Ancestry;
pub(crate) use broky_ring::generation::GenerationId as GroupId;
use broky_ring::level::Level;
use broky_ring::loss::Losses;
use broky_ring::majority::REFOUNDING_GAP;
use broky_ring::member::LogIndex;
use broky_ring::saved::Ancestor;
use broky_ring::state::{Bequest, ClusterState};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// The types of the control plane's raft groups.
    pub(crate) TypeConfig:
        D = Request,
        R = Answer,
        NodeId = RaftId,
        Node = Peer,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = super::runtime::RaftRuntime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type LogId = openraft::LogId<RaftId>;
pub(crate) type Vote = openraft::Vote<RaftId>;
pub(crate) type Membership = openraft::Membership<RaftId, Peer>;
pub(crate) type StoredMembership = openraft::StoredMembership<RaftId, Peer>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<RaftId, Peer>;
pub(crate) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(crate) type StorageError = openraft::StorageError<RaftId>;
pub(crate) type StorageIoError = openraft::StorageIOError<RaftId>;
pub(crate) type Metrics = openraft::RaftMetrics<RaftId, Peer>;

/// The id of one process in one raft group. The id is random and never reused. A process that has lost its disk needs a
/// new id, because under the old id it could vote twice in one term.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub(crate) struct RaftId(pub(crate) u64);

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<u64> for RaftId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

/// A member of the raft group: the name and address of its node.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The node's name.
    pub(crate) name: String,
    /// The node's peer address.
    pub(crate) address: String,
}

/// An entry of the control log. Stored logs number the variants by their position, so never remove or reorder one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// An initial state without losses, as earlier releases have written it. Of several seeds, only the first has an effect.
    Seed(Box<Machine>),
    /// A command for the cluster state.
    Command(Command),
    /// A command that registers a process, and the raft id of that process.
    Register { command: Command, raft: RaftId },
    /// The initial state of the raft group, with the losses that its bytes omit.
    SeedWithLosses(Box<Machine>, Losses),
}

impl Request {
    /// The entry that gives a raft group this initial state.
    pub(crate) fn seed(machine: Machine) -> Self {
        let losses = machine.state.map().losses().clone();
        Self::SeedWithLosses(Box::new(machine), losses)
    }
}

/// The outcome of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The answer to an entry that openraft writes itself, such as a membership change.
    None,
    /// The answer to [`Request::Seed`].
    Seeded,
    /// The answer to a command.
    Outcome(Outcome),
}

/// The replicated state: the cluster state, and the raft ids of the registered processes.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    /// The cluster state sees each raft log index as `base + index`. Epochs and incarnations derive from this sum, and
    /// must never decrease. When a new raft group replaces a lost one, raft's indices restart, so the new group gets a
    /// higher `base`.
    base: u64,
    state: ClusterState,
    /// For each node, the incarnation and raft id of its registered process.
    raft_ids: BTreeMap<NodeId, (Incarnation, RaftId)>,
}

impl Machine {
    /// The initial state of a new cluster. `None` when the command is not `Found` or has invalid values.
    pub(crate) fn founded(found: Command) -> Option<Self> {
        let mut state = ClusterState::new();
        state.apply(LogIndex(1), found);
        state.is_founded().then(|| Self { base: 1, state, raft_ids: BTreeMap::new() })
    }

    /// The initial state of a raft group that replaces a lost raft group. The new group has no members yet: each
    /// process registers again, under a new raft id.
    pub(crate) fn refounded(&self, bequest: &Bequest<'_>) -> Self {
        let state = self.state.refounded(bequest);
        Self { base: state.applied().0, state, raft_ids: BTreeMap::new() }
    }

    /// Adds the facts that the bytes of a state omit.
    pub(crate) fn complete(&mut self, ancestry: &Ancestry, level: Level, aside: Option<Member>) {
        self.state.set_ancestry(ancestry);
        self.state.restore_aside(aside);
        self.state.set_level(level);
    }

    /// Adds the losses, which the bytes of a state omit too.
    pub(crate) fn with_losses(mut self, losses: Losses) -> Self {
        self.state.restore_losses(losses);
        self
    }

    /// Raises a new cluster above the lineages and epochs of an earlier one.
    pub(crate) fn following(mut self, ancestor: Ancestor) -> Self {
        self.base = ancestor.epoch.0.saturating_add(REFOUNDING_GAP);
        self.state.follow(LogIndex(self.base), ancestor.lineage);
        self
    }

    /// Converts a raft log index to the index that the cluster state uses.
    pub(crate) fn index_of(&self, raft_index: u64) -> LogIndex {
        LogIndex(self.base.saturating_add(raft_index))
    }

    /// Applies the entry at a raft log index. Never fails.
    pub(crate) fn apply(&mut self, index: u64, request: Request) -> Answer {
        let (command, raft) = match request {
            Request::Seed(seed) => {
                if !self.is_seeded() {
                    *self = *seed;
                }
                return Answer::Seeded;
            }
            Request::SeedWithLosses(seed, losses) => {
                return self.apply(index, Request::Seed(Box::new(seed.with_losses(losses))));
            }
            Request::Command(command) => (command, None),
            Request::Register { command, raft } => (command, Some(raft)),
        };
        let may_skip = matches!(command, Command::Surpass { .. });
        let outcome = self.state.apply(self.index_of(index), command);
        if may_skip {
            self.base = self.base.max(self.state.applied().0.saturating_sub(index));
        }
        if let (Outcome::Register(Ok(registration)), Some(raft)) = (&outcome, raft) {
            let member = registration.member;
            self.raft_ids.insert(member.node, (member.incarnation, raft));
        }
        let map = self.state.map();
        self.raft_ids.retain(|id, (incarnation, _)| map.node(*id).is_some_and(|node| node.incarnation == *incarnation));
        Answer::Outcome(outcome)
    }

    pub(crate) fn is_seeded(&self) -> bool {
        self.state.is_founded()
    }

    pub(crate) fn state(&self) -> &ClusterState {
        &self.state
    }

    /// The raft id of a node's registered process.
    pub(crate) fn raft_id(&self, node: NodeId) -> Option<RaftId> {
        self.raft_ids.get(&node).map(|(_, raft)| *raft)
    }

    /// All processes that should be members of the raft group, by raft id.
    pub(crate) fn peers(&self) -> BTreeMap<RaftId, (NodeId, Peer)> {
        let peer = |node: &NodeId| {
            let entry = self.state.map().node(*node)?;
            Some(Peer { name: entry.name.clone(), address: entry.addresses.peer.clone() })
        };
        self.raft_ids.iter().filter_map(|(node, (_, raft))| Some((*raft, (*node, peer(node)?)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{ClusterId, VBucketCount};
    use broky_ring::member::{Addresses, BootId, Copies, Zone};

    use super::*;

    fn founded() -> Machine {
        let cluster = ClusterId([1; 16]);
        let vbuckets = VBucketCount::new(4).unwrap();
        Machine::founded(Command::Found {
            cluster,
            vbuckets,
            shards: std::num::NonZeroU16::MIN,
            copies: Copies::DEFAULT,
            expect: 1,
        })
        .unwrap()
    }

    fn register(name: &str, boot: u8, raft: u64) -> Request {
        let command = Command::Register {
            name: name.to_owned(),
            boot: BootId([boot; 16]),
            addresses: Addresses::default(),
            zone: Zone::default(),
        };
        Request::Register { command, raft: RaftId(raft) }
    }

    #[test]
    fn only_the_first_seed_counts() {
        let mut machine = Machine::default();
        machine.apply(1, Request::Seed(Box::new(founded())));
        machine.apply(2, register("a", 1, 10));
        let before = machine.clone();
        machine.apply(3, Request::Seed(Box::new(founded())));
        assert_eq!(machine, before);
    }

    #[test]
    fn the_same_process_may_take_another_raft_id() {
        let mut machine = founded();
        machine.apply(1, register("a", 1, 10));
        machine.apply(2, register("a", 1, 11));
        assert_eq!(machine.raft_id(NodeId(1)), Some(RaftId(11)));
        assert_eq!(machine.peers().len(), 1);
    }

    #[test]
    fn refounded_state_continues_above_every_used_index() {
        let mut machine = founded();
        machine.apply(900, register("a", 1, 10));
        let incarnation = machine.state().map().node(NodeId(1)).unwrap().incarnation;
        let mut again = machine.refounded(&Bequest {
            map: machine.state().map(),
            survivors: &[],
            consents: &[],
            gone: &[],
            level: Level::CURRENT,
            id: GroupId([2; 16]),
            unix_time: std::time::Duration::ZERO,
        });
        again.apply(1, register("a", 2, 11));
        let newer = again.state().map().node(NodeId(1)).unwrap().incarnation;
        assert!(newer.0 > incarnation.0 + REFOUNDING_GAP, "{newer} after {incarnation}");
    }

    #[test]
    fn forgotten_node_leaves_no_raft_id() {
        let mut machine = founded();
        machine.apply(1, register("a", 1, 10));
        machine.apply(2, register("b", 2, 20));
        let member = machine.state().map().alive(NodeId(2)).unwrap();
        machine.apply(3, Request::Command(Command::Fence { member }));
        machine.apply(4, Request::Command(Command::Forget { node: NodeId(2) }));
        assert_eq!(machine.peers().keys().copied().collect::<Vec<_>>(), [RaftId(10)]);
    }
}
