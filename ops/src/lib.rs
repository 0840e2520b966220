//! The commands of operators: they run a node, inspect and change a cluster, and make certificates and tokens.
//!
//! The error of a command has its exit code ([`broky_command::exit::Failure`]).
//!
//! **Invariant:** no code here runs per message, so a build need not optimize this crate. No public function is generic
//! or async, because the calling crate would compile and optimize such a function.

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
