//! The HTTP server of a node's admin port, and the status page. The node supplies the routes and their answers.
//!
//! hyper and axum are large, and generic: each type of socket or handler compiles them again. No message passes here, so
//! this crate takes only boxed sockets and handlers, and a release optimizes it for size. It shares a thread with the
//! heartbeats, so it must not be unoptimized.

#![deny(missing_docs)]

mod answer;
mod connection;
mod page;
mod router;
mod server;

pub use axum::body::Body;

pub use self::answer::Answer;
pub use self::connection::serve_connection;
pub use self::router::{Call, Kind, Route};
pub use self::server::{Caller, Guard, Tls, serve};
