//! A broky node: its settings, threads and ports, its answers to admin queries, and its metrics. The crates `ring` and
//! `shard` make the decisions, and do no I/O.
//!
//! A node has several worker threads, and one control thread:
//!
//! - `worker`: moves the messages between sockets and its shard. Clients reach it through `gateway`, as the users of
//!   `access`.
//! - `threads`: runs the workers, on one thread while that thread can carry the load.
//! - `node`: the control thread. It runs the control plane, accepts connections, and serves `admin`.

#![deny(missing_docs)]

mod access;
mod admin;
mod audit;
mod backlogs;
mod config;
mod facts;
mod gateway;
mod helpers;
mod memory;
mod node;
pub mod platform;
mod ready;
mod saved;
mod threads;
mod worker;

pub use crate::access::{Access, AccessError};
pub use admin::json;
pub use admin::token::LocalToken;
pub use broky_control::{AuditEvent, AuditRecord, End};
pub use config::{NodeConfig, Origin, OriginError, StartError};
pub use facts::log::count_dropped_log_lines;
pub use gateway::{JsonMessage, json_of_job, json_of_message, message_of_json};
pub use helpers::ports::Ports;
pub use memory::limits::{LimitSource, MemoryLimit};
pub use node::{Node, serve_saved_file};
pub use saved::{checked_file, is_saved_file};
