//! A cluster state that tests change directly, without running any node.

use std::num::NonZeroU16;

use broky_proto::id::{ClusterId, Member, VBucketCount};
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
use broky_ring::state::{ClusterState, MoveLimits};

pub(crate) struct Cluster(ClusterState);

impl Cluster {
    /// Creates a cluster of these nodes, with eight vbuckets. The nodes hold no replicas yet.
    pub(crate) fn new(copies: Copies, names: &[&str]) -> Self {
        let mut cluster = Self(ClusterState::new());
        let (vbuckets, shards) = (VBucketCount::new(8).unwrap(), NonZeroU16::MIN);
        cluster.apply(Command::Found { cluster: ClusterId([1; 16]), vbuckets, shards, copies, expect: 1 });
        names.iter().for_each(|name| cluster.register(name));
        cluster
    }

    pub(crate) fn apply(&mut self, command: Command) {
        self.0.apply(LogIndex(self.0.applied().0 + 1), command);
    }

    /// Registers a process. The node's name is also its peer address.
    pub(crate) fn register(&mut self, name: &str) {
        let boot = BootId(u128::from(self.0.applied().0).to_le_bytes());
        let addresses = Addresses { peer: name.to_owned(), ..Addresses::default() };
        self.apply(Command::Register { name: name.to_owned(), boot, addresses, zone: Zone::default() });
    }

    /// Applies the next moves of replicas. Returns false when no replica has to move.
    pub(crate) fn move_replicas(&mut self) -> bool {
        let moves = self.0.next_moves(MoveLimits::default());
        let is_any = !moves.is_empty();
        moves.into_iter().for_each(|command| self.apply(command));
        is_any
    }

    pub(crate) fn map(&self) -> &ClusterMap {
        self.0.map()
    }

    /// The living process of a node.
    pub(crate) fn member(&self, name: &str) -> Member {
        let (node, _) = self.map().nodes().find(|(_, node)| node.name == name).unwrap();
        self.map().alive(node).unwrap()
    }
}
