//! The token ring, placement, and the replicated state of the cluster.
//!
//! One state machine, replicated by raft, decides which nodes hold and lead each vbucket, and which copies are in sync.
//! A single node runs the same machine as a cluster of one. The crate is pure: no clock, socket, thread or randomness.
//! The machine's only notion of time is the raft log index.
//!
//! - [`state`] is the machine: [`state::ClusterState::apply`] turns commands into outcomes, and
//!   [`state::ClusterState::next_moves`] returns the commands that a controller should propose next.
//! - [`map`] is the view that every node and client reads.
//! - [`placement`] decides which nodes should hold copies.
//! - [`ring`] gives the order in which nodes are candidates for a vbucket.
//! - [`lineage`] keeps offsets unique when a vbucket loses all its copies and starts a new log.
//! - [`loss`] records these losses for the status.
//! - [`saved`] decides which copies of a saved file a new process loads.
//! - [`disk`] decides which saved files give way when a disk lacks room.
//! - [`majority`] decides how the survivors replace a raft group that has lost its majority.
//! - [`generation`] decides what a process does when it meets a later or a rival raft group of its cluster.
//! - [`reach`] decides whether a process is cut off, and must send its clients away.
//! - [`resignations`] decides when a lead may return to a process that has given it up.
//! - [`level`] says which features all nodes know.
//! - [`gossip`] decides when nodes compare their maps.
//! - [`clock`] is the clock that the nodes share for times to live.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

pub mod calm;
pub mod clock;
pub mod command;
pub mod disk;
pub mod generation;
pub mod gossip;
pub mod health;
pub mod level;
pub mod lineage;
pub mod loss;
pub mod majority;
pub mod map;
pub mod member;
pub mod placement;
pub mod reach;
pub mod resignations;
pub mod ring;
pub mod saved;
pub mod state;
