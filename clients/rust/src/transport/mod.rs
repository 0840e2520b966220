//! Connections and the calls on them. A connection uses [`broky_net::plain`] when its node accepts that, and otherwise gRPC on
//! [`broky_net::http2`].
//!
//! A gRPC library decodes every message and copies every body. Here a request body is a series of `Bytes` that already
//! carry gRPC's prefix ([`RequestBody`]). A response body is split into messages in place ([`Responses`]). So batches
//! and deliveries pass through without a copy.
//!
//! With HTTP/2, this code relies on the following behaviour, as found in the sources of h2 0.4.20:
//! - h2 takes each chunk of a request body whole, and sends it as the windows allow.
//! - h2 sends a chunk as DATA frames of at most the *peer's* `SETTINGS_MAX_FRAME_SIZE`. It returns received frames one
//!   by one. So the frame size that the client announces decides whether a delivery arrives in one piece.
//! - Reading a chunk of a response body returns its flow-control window at once. Unread data stays in the windows, so a
//!   reader that stops reading stops the sender.
//! - All streams of one connection share one connection window.
//!
//! So the client makes the connection window large enough for the unread data of all streams. An unread stream cannot
//! block the others.

mod addresses;
mod body;
mod call;
mod connection;
mod framing;
mod kept;
mod life;
mod pool;
mod probe;
mod reader;
mod sending;
mod status;
mod token;

pub(crate) use body::{Outgoing, RequestBody};
pub(crate) use call::{Method, Responses};
pub use connection::{Attempt, ConnectError, ON_SOCKET};
pub(crate) use connection::{Connection, Settings};
pub(crate) use kept::Lease;
pub(crate) use life::Life;
pub(crate) use pool::{Dialing, Pool, first_success};
pub(crate) use probe::ask_topology;
pub(crate) use sending::Sending;
pub use status::CallError;
pub(crate) use status::within;
pub use token::InvalidToken;
pub(crate) use token::Token;
