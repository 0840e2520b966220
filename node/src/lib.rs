//! The I/O layer of a broky node: threads, sockets, the clock, gRPC, admin HTTP and metrics. The crates `ring` and
//! `shard` make the decisions, and do no I/O. This crate moves bytes and calls those crates.
//!
//! By default, a node has one worker thread fewer than it has cores. Each worker owns a shard, which holds a subset of
//! the vbuckets. A worker also serves its share of the client connections, without a lock. One further thread, the
//! control thread, runs the control plane, accepts connections and serves the admin HTTP.

#![deny(missing_docs)]

mod accept;
mod access;
mod admin;
mod advertise;
mod certificate;
mod config;
mod data;
mod grpc;
mod handshakes;
mod limits;
mod log;
mod metrics;
mod node;
mod ports;
mod process;
mod report;
mod sniff;
mod topology;
mod worker;

pub use access::{Access, AccessError};
pub use broky_control::{AuditEvent, AuditRecord, End};
pub use config::{NodeConfig, StartError};
pub use limits::{LimitSource, MemoryLimit};
pub use log::count_dropped_log_lines;
pub use node::Node;
pub use ports::Ports;
pub use process::host_name;
