//! The code that all commands of broky share: stdin, stdout, stderr, exit codes, signals, units, the runtime, and the
//! first connection.
//!
//! The crates `args`, `ops`, `tools` and `cli` use it. It knows the protocol through the client library, and nothing of
//! nodes.

pub mod connect;
pub mod exit;
pub mod runtime;
pub mod say;
pub mod signals;
pub mod stdin;
pub mod stdio;
pub mod stdout;
pub mod units;
