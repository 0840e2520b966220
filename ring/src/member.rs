//! Small types that the raft commands, the cluster map and the cluster state all use.
//!
//! A copy of data belongs to a process, not to a machine: an in-memory node loses all data when it crashes. So the
//! leader and the ISR of a vbucket are processes. A [`Member`] names a process: a node *and* its incarnation (KIP-903).
//! A node id alone only says where a copy should be.

use std::fmt;

pub use broky_proto::id::Member;
use serde::{Deserialize, Serialize};

/// The highest number of copies that an operator can configure for each vbucket.
pub const REPLICAS_MAX: u8 = 7;

/// The index of an entry in the control plane's raft log. Leader epochs, versions and incarnations all take their
/// values from this index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct LogIndex(pub u64);

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// 128 random bits that a process draws when it starts. With them, the cluster recognizes a registration that arrives
/// twice.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct BootId(pub [u8; 16]);

/// A failure domain. Copies of one vbucket are placed in distinct zones where possible. Nodes without a zone share the
/// empty zone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Zone(pub String);

/// The addresses of a node, each as `host:port`.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Addresses {
    /// The address for clients.
    pub client: String,
    /// The address for other nodes.
    pub peer: String,
    /// The address for operators.
    pub admin: String,
}

/// The replication settings: the number of copies of each vbucket, and the minimum size of the ISR for a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Copies {
    /// Copies of each vbucket, the leader's included. From 1 to [`REPLICAS_MAX`], default 3. A higher value costs more
    /// memory and traffic.
    pub replicas: u8,
    /// Copies that must be in sync before a message commits. From 1 to `replicas`, default 2. With a higher value,
    /// fewer failed nodes suffice to make the leader reject pushes.
    pub min_isr: u8,
}

impl Copies {
    /// Three copies. A commit needs at least two of them in sync.
    pub const DEFAULT: Self = Self { replicas: 3, min_isr: 2 };

    /// `replicas` copies with the default `min_isr`: two, or one with a single copy.
    #[must_use]
    pub fn of(replicas: u8) -> Self {
        Self { replicas, min_isr: replicas.min(Self::DEFAULT.min_isr) }
    }

    /// Whether `replicas` and `min_isr` are within their documented ranges.
    #[must_use]
    pub fn is_valid(self) -> bool {
        (1..=REPLICAS_MAX).contains(&self.replicas) && (1..=self.replicas).contains(&self.min_isr)
    }

    /// Lowers `replicas` and `min_isr` to at most `nodes`, because a node holds only one copy of a vbucket. Treats zero
    /// nodes as one.
    #[must_use]
    pub fn capped(self, nodes: usize) -> Self {
        let nodes = u8::try_from(nodes).unwrap_or(u8::MAX).max(1);
        let replicas = self.replicas.min(nodes);
        Self { replicas, min_isr: self.min_isr.min(replicas) }
    }
}

impl Default for Copies {
    fn default() -> Self {
        Self::DEFAULT
    }
}
