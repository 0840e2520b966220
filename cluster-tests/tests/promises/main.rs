//! Tests of the guarantees of a node, with the Rust client over real sockets.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]
#![expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "metrics are floats that hold counts")]
#![expect(clippy::type_complexity, reason = "tables of cases")]

mod access;
mod backlog;
mod capacity;
mod control;
mod credit;
mod dedup;
mod forwarding;
mod groups;
mod http_api;
mod http_queues;
mod inboxes;
mod interest;
mod later_cluster;
mod limits;
mod links;
mod locks;
mod order;
mod pubsub;
mod pubsub_batches;
mod pubsub_jobs;
mod pubsub_lag;
mod pubsub_requests;
mod queues;
mod restart;
mod resume;
mod silent;
mod slow;
mod stop;
mod tonic_client;
