//! A broky node: its settings, threads and ports, its answers to admin queries, and its metrics. The crates `ring` and
//! `shard` make the decisions, and do no I/O.
//!
//! By default, a node has one worker thread fewer than it has cores. The workers move the messages, and their code is
//! in [`broky_node_datapath`]. This crate has the code of one further thread, the control thread. That thread runs the
//! control plane, accepts connections and serves the admin HTTP.

#![deny(missing_docs)]

mod accept;
mod access;
mod admin;
mod advertise;
mod certificate;
mod config;
mod gateway;
mod limits;
mod log;
mod node;
mod ports;
mod process;
mod task;
mod topology;
mod worker;

pub use crate::access::{Access, AccessError};
pub use admin::json;
pub use broky_control::{AuditEvent, AuditRecord, End};
pub use config::{NodeConfig, StartError};
pub use limits::{LimitSource, MemoryLimit};
pub use log::count_dropped_log_lines;
pub use node::Node;
pub use ports::Ports;
pub use process::host_name;
