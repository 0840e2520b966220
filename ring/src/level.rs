//! The feature level: one number that says which commands, frames and records all nodes of a cluster know.
//!
//! Each release has a level. When all registered nodes have reported a level, the raft leader raises the cluster to it
//! ([`Command::Raise`](crate::command::Command::Raise)). From then on, it registers no process of a lower level. So code that
//! writes anything new asks only [`ClusterMap::level`](crate::map::ClusterMap::level), and never has to ask again.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The level of a release, or of a cluster. A cluster has the level 0 while a node is below [`Level::GENERATIONS`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Level(pub u32);

impl Level {
    /// 0.3.0: subscribers miss no message when their node gives up a replica, so placement may regroup a cluster.
    pub const REGROUPING: Self = Self(1);
    /// 0.5.0: after a loss, a vbucket's leader releases the copies that may be dropped.
    pub const RELEASES: Self = Self(3);
    /// 0.6.0: nodes know this level, and the [generations](crate::generation) of a cluster.
    pub const GENERATIONS: Self = Self(4);
    /// 0.6.0: a stalling process can be [set aside](crate::health).
    pub const SETTING_ASIDE: Self = Self(5);
    /// 0.6.0: takers can join, runs have time limits, and schedules can have newer time zones.
    pub const WORKERS: Self = Self(6);
    /// 0.6.0: replicas keep retry keys apart from producers.
    pub const RETRY_KEYS: Self = Self(7);
    /// 0.6.0: queues can be fair, and users can have shares of the memory.
    pub const SHARING: Self = Self(8);
    /// 0.7.0: the cluster's state records its losses.
    pub const LOSSES: Self = Self(9);
    /// 0.7.0: in `PubSub`, each subject of signed tokens has its own retry keys, and resume tokens can have suffixes.
    pub const PUBSUB: Self = Self(10);
    /// 0.8.0: retries have one kind of identity, and replicas keep the messages that a rejecting group has not read.
    /// Resume tokens of `PubSub` have patterns.
    pub const KEEPING: Self = Self(11);
    /// 0.7.0: the oldest release that can run beside this program. Code asks for a lower level only to read stored data.
    pub const OLDEST: Self = Self(10);
    /// The level of this program.
    pub const CURRENT: Self = Self::KEEPING;
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
