//! The raft group: its log, its storage, and its requests. The group orders all changes of the cluster state.

pub(crate) mod group;
pub(crate) mod groups;
pub(crate) mod ids;
pub(crate) mod network;
pub(crate) mod propose;
pub(crate) mod quiet;
pub(crate) mod runtime;
pub(crate) mod store;
pub(crate) mod types;
pub(crate) mod write;
