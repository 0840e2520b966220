//! The gRPC API for clients. `Broker` runs directly on HTTP/2. tonic serves [`pubsub`], health checks and reflection.
//!
//! `Push`, `PushStream`, `Subscribe`, `Consume` and `Topology` are served as raw HTTP bodies of framed messages. So the
//! node scans a pushed batch in the buffer where the batch arrived. A delivery sends the bytes of the block without a
//! copy.
//!
//! broky's own clients make the same calls in the plain framing ([`plain`]). Only the connection differs.

mod ask;
mod body;
mod connection;
mod consume;
mod copies;
mod crowd;
mod deadline;
mod early;
mod heartbeats;
mod http2;
mod lobby;
mod plain;
mod pubsub;
mod push;
mod read;
mod service;
mod serving;
mod small;
mod standard;
mod status;
mod subscribe;
mod topology;

pub(super) use self::connection::serve;
pub(crate) use self::lobby::serve_lobby;
pub(crate) use self::standard::StandardServices;
