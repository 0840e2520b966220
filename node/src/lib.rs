//! A broky node: its settings, threads and ports, its answers to admin queries, and its metrics. The pure crates below
//! `host` make the decisions, and do no I/O.
//!
//! A node has several worker threads, and one control thread. A module imports only those above it in this table.
//!
//! | module | contents |
//! |---|---|
//! | `platform` | the calls that differ between systems |
//! | `helpers` | small tools without state of the node |
//! | `audit` | the log of destructive calls |
//! | `facts` | losses, shortages, time zones and the definitions of groups |
//! | `allowances` | the demands of this node's groups |
//! | `memory` | the limit of the process, and the charges of clients |
//! | `access` | users, permissions and the node's certificate |
//! | `chaos` | the link to `broky chaos`, which aims faults at calls |
//! | `config` | the settings, and the errors of a start |
//! | `threads` | runs the workers, on one thread while that thread can carry the load |
//! | `worker` | moves the messages between sockets and a shard |
//! | `exchange` | the questions between nodes that groups and requests need |
//! | `ready` | the readiness of the node |
//! | `saved` | the file of a planned stop |
//! | `gateway` | the protocols of clients |
//! | `admin` | the admin port: reports, metrics and commands |
//! | `node` | start and stop, and the control thread |

#![deny(missing_docs)]

mod access;
mod admin;
mod allowances;
mod audit;
mod chaos;
mod config;
mod exchange;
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
pub use chaos::{CallEvent, CallVerdict, Harness};
pub use config::{NodeConfig, Origin, OriginError, StartError};
pub use facts::log::count_dropped_log_lines;
pub use gateway::{JsonMessage, json_of_job, json_of_message, message_of_json};
pub use helpers::ports::Ports;
pub use memory::limits::{LimitSource, MemoryLimit};
pub use node::{Node, serve_saved_file};
pub use saved::{checked_file, is_saved_file};
