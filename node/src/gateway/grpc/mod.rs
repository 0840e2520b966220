//! The gRPC API for clients. Hyper serves broky's calls directly; tonic serves only health checks and reflection.
//!
//! `Push`, `PushStream`, `Subscribe`, `Consume` and `Topology` are served as raw HTTP bodies of framed messages. So the
//! node scans a pushed batch in the buffer where the batch arrived. A delivery sends the bytes of the block without a
//! copy.

mod body;
mod consume;
mod pace;
mod push;
mod read;
mod service;
mod small;
pub(crate) mod standard;
mod status;
mod subscribe;
mod topology;

pub(crate) use service::ClientService;
pub(crate) use small::SmallFrames;
pub(crate) use status::shutting_down;
