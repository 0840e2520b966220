//! The endpoints of a node that carry no messages: admin HTTP, the status page, gRPC health checks and reflection.
//!
//! This crate knows URLs, headers and text formats. It turns each request to the admin port into a [`Query`], and the
//! node answers the query through [`Backend`].
//!
//! The public functions return boxed futures to shorten release builds. The code of an `async fn` would be compiled in
//! the calling crate, which may be optimized and so compile slowly. The code of a boxed future is compiled in this
//! crate, without optimization.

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
