//! Connections of broky, below every protocol: TLS, and the limits of a node's ports.
//!
//! Clients need only [`tls::ClientTls`] and [`tls::Stream`]. The parts for nodes require the Cargo feature `node`.

#![deny(missing_docs)]

#[cfg(feature = "node")]
pub mod handshakes;
#[cfg(feature = "node")]
pub mod log_limit;
#[cfg(feature = "node")]
pub mod port;
pub mod tls;
