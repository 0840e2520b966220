//! Connections of broky, below every protocol: TLS, HTTP/2, the plain framing, token files, and the limits of a node's ports.
//!
//! Clients need only [`tls::ClientTls`], [`tls::Stream`], [`http2`], [`plain`] and [`token`]. The parts for nodes require the
//! Cargo feature `node`.

#![deny(missing_docs)]

pub mod dormant;
#[cfg(feature = "node")]
pub mod handshakes;
pub mod http2;
#[cfg(feature = "node")]
pub mod log_limit;
#[cfg(all(feature = "node", unix))]
pub mod owner;
pub mod plain;
mod platform;
#[cfg(all(feature = "node", unix))]
pub mod port;
pub mod tls;
pub mod token;
