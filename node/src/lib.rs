//! The shell of a broky node: threads, sockets, the clock, gRPC, admin HTTP and metrics around the pure shards.
//!
//! There is one worker thread for each core but one. Each worker owns a shard and serves its share of the client
//! connections, without a lock. On the last core, the control thread takes part in the cluster's control plane, accepts
//! connections and serves the admin HTTP. The crates `ring` and `shard` make the decisions. This crate moves bytes and
//! calls those crates.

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
