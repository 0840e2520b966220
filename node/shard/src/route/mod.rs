//! Routing: divides a request among the leaders of its vbuckets, and keeps its order when a leader changes.

pub(crate) mod divide;
mod forwarded;
mod order;
pub(crate) mod router;
pub(crate) mod steps;
mod targets;
