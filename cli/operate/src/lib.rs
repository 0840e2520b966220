//! The commands for operators: they inspect and change a cluster through the admin port of a node.
//!
//! When a command fails, its error carries the exit code ([`broky_shell::exit::Failure`]).

pub(crate) mod admin;
pub(crate) mod args;
pub(crate) mod connections;
pub(crate) mod explain;
mod group_changes;
pub(crate) mod groups;
pub(crate) mod mqtt;
pub(crate) mod nodes;
pub(crate) mod set;
pub(crate) mod status;
pub(crate) mod subscribers;
pub(crate) mod table;
pub(crate) mod top;
