//! The code that all commands of broky share: stdin, stdout, stderr, exit codes, signals, units, the runtime, and the
//! first connection.
//!
//! It knows the protocol through the client library, and nothing of nodes.

#![deny(missing_docs)]

pub mod back_pressure;
pub mod connect;
pub mod exit;
pub mod group_flags;
pub mod moment;
pub mod open_files;
pub mod outflow;
pub mod platform;
pub mod printable;
pub mod process_tree;
pub mod replacement;
pub mod runtime;
pub mod say;
pub mod settings;
pub mod signals;
pub mod stdin;
pub mod stdio;
pub mod stdout;
pub mod table;
pub mod text;
pub mod units;
