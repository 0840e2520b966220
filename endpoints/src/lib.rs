//! The endpoints of a node that carry no messages: admin HTTP, the status page, gRPC health checks and reflection.
//!
//! This crate knows URLs, headers and text formats. It turns each request to the admin port into a [`Query`], and the
//! node answers the query through [`Backend`].
//!
//! The public functions return boxed futures, because the compiler generates the code of an `async fn` in the calling
//! crate. The release profile optimizes `node` but not this crate, so boxing saves compile time.

#![deny(missing_docs)]

mod backend;
mod connection;
mod grpc;
mod metrics;
mod page;
mod routes;

pub use backend::{Answer, Backend, BoxFuture, Query};
pub use connection::serve;
pub use grpc::{StandardBody, StandardServices};
pub use metrics::{Kind, Metric, MetricsText};
