//! The code that all commands of broky share: stdin, stdout, stderr, exit codes, signals, units, the runtime, and the
//! first connection.
//!
//! It knows the protocol through the client library, and nothing of nodes.

pub(crate) mod back_pressure;
pub(crate) mod connect;
pub(crate) mod exit;
pub(crate) mod group_flags;
pub(crate) mod open_files;
pub(crate) mod platform;
pub(crate) mod printable;
pub(crate) mod process_tree;
pub(crate) mod runtime;
pub(crate) mod say;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod stdin;
pub(crate) mod stdio;
pub(crate) mod stdout;
pub(crate) mod text;
pub(crate) mod units;
