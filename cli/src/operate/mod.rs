//! The commands for operators: they run a node, inspect and change a cluster, and make certificates and tokens.
//!
//! When a command fails, its error carries the exit code ([`crate::shell::exit::Failure`]).
//!
//! **Invariant:** no code here runs per message, so a build can save time by not optimizing this crate. No public
//! function is generic or async. Rust compiles such a function as part of the calling crate, which is optimized, so the
//! saving would be lost.

pub(crate) mod admin;
pub(crate) mod args;
pub(crate) mod explain;
pub(crate) mod groups;
pub(crate) mod nodes;
pub(crate) mod status;
pub(crate) mod subscribers;
mod table;
pub(crate) mod top;
