//! The feature level: one number that says which commands, frames and records all nodes of a cluster know.
//!
//! Each release has a level. When all registered nodes have reported a level, the raft leader raises the cluster to it
//! ([`Command::Raise`](crate::command::Command::Raise)). From then on, it registers no process of a lower level. So code that
//! writes anything new asks only [`ClusterMap::level`](crate::map::ClusterMap::level), and never has to ask again.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The level of a release, or of a cluster. A cluster begins at 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Level(pub u32);

impl Level {
    /// Stored [generations](crate::generation) of this level or above have their own first offsets.
    pub const GENERATIONS: Self = Self(4);
    /// Stored log entries of this level or above record their [losses](crate::loss).
    pub const LOSSES: Self = Self(9);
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
