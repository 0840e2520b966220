//! Routing: divides a request among the leaders of its vbuckets, and keeps its order when a leader changes.

mod forwarded;
mod order;
pub(crate) mod router;
mod targets;
