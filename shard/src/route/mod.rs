//! Routing: divides a request among the leaders of its vbuckets, and keeps its order when a leader changes.

pub(crate) mod forwarded;
pub(crate) mod order;
pub(crate) mod router;
pub(crate) mod targets;
