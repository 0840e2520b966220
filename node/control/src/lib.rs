//! The control plane: one replicated cluster state, and the tasks that maintain it.
//!
//! Raft orders the commands, and [`ClusterState`](broky_ring::state::ClusterState) defines their effects. These parts
//! do the rest. Each has private state, and imports only those above it in this list:
//!
//! - [`host`]: the services of the operating system, which a simulation replaces.
//! - [`local_node`]: this process as a node: its identity, its newest map, and the reason why it must end.
//! - [`peer`]: the peer port, and the connections to other nodes.
//! - [`raft`]: the raft group, its store and its network. Any node can append an entry to the log.
//! - [`gossip`]: maps spread without the raft leader, and the nodes align their clocks.
//! - [`liveness`]: the raft leader detects dead members, and the voters detect a dead leader. While there is nothing to
//!   decide, heartbeats of one byte replace all periodic work.
//! - [`steward`]: the raft leader moves replicas and leaders, and lets the voters follow the registered nodes.
//! - [`forming`]: processes find one another and found exactly one cluster. A new generation replaces a raft group that has
//!   lost its majority for good.
//! - [`report`], [`server`], [`calls`] and [`launch`]: the status, the answers to peers and to the node, and the start.
//!
//! The whole control plane runs on a thread of its own, so a busy shard delays no heartbeat.
//!
//! All reactions are level-triggered. Each task looks at the newest [`ClusterMap`], never at the effect of a single
//! entry. So it makes no difference whether the state came by entries, by a snapshot or from a peer.
//!
//! No other crate uses openraft.

#![deny(missing_docs)]

mod audit;
mod calls;
mod config;
mod disk;
mod forming;
mod gossip;
pub mod host;
mod ids;
mod launch;
mod liveness;
mod local_node;
mod parts;
mod peer;
mod platform;
mod raft;
mod report;
mod server;
mod settings;
mod steward;
mod sync;
#[cfg(test)]
mod tests;
mod timing;
mod waiting;

pub use audit::{Audit, AuditEvent, AuditRecord};
pub use config::ControlConfig;
pub use disk::DiskStatus;
pub use forming::choice::ResolveError;
pub use forming::split::Side;
pub use forming::succession::GoneRefusal;
pub use gossip::clock::ClusterTime;
pub use host::BoxFuture;
pub use launch::ControlError;
pub use liveness::evidence::NoAnswer;
pub use local_node::End;
pub use parts::{Control, Reporter};
pub use peer::{DataConnection, DataLink, DataLinks, DialError, Dialler, PeerStats, Way};
pub use raft::propose::ProposeError;
pub use report::risks::Risk;
pub use report::status::{ClusterStatus, NodeStatus, RaftStatus};
pub use steward::stopping::{NoVerdict, Obstacle, Verdict};
pub use timing::{DEAD_AFTER, FIRST_BEAT, rest};
