//! The commands for operators: they run a node, inspect and change a cluster, and make certificates and tokens.
//!
//! When a command fails, its error carries the exit code ([`broky_command::exit::Failure`]).
//!
//! **Invariant:** no code here runs per message, so a build can save time by not optimizing this crate. No public
//! function is generic or async. Rust compiles such a function as part of the calling crate, which is optimized, so the
//! saving would be lost.

pub mod admin;
pub mod cert;
pub mod explain;
pub mod groups;
pub mod identity;
mod logging;
pub mod nodes;
pub mod serve;
pub mod status;
pub mod subscribers;
mod table;
pub mod top;
