//! Liveness: heartbeats, and the decision that a process is dead.

pub(crate) mod data_links;
pub(crate) mod detector;
pub(crate) mod elections;
pub(crate) mod evidence;
pub(crate) mod heard;
pub(crate) mod heartbeat;
pub(crate) mod pulse;
pub(crate) mod quiet;
