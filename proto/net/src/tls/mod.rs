//! TLS of broky: certificates, and encrypted connections of nodes and clients.
//!
//! - [`issue`] makes a certificate authority (CA), and certificates for nodes and clients.
//! - [`NodeTls`] has the certificate of a node. It accepts clients and other nodes, and connects to other nodes.
//! - [`ClientTls`] connects a client to nodes.
//! - [`Stream`] is a connection with or without TLS.
//!
//! **Nodes and clients.** Both may get their certificates from one CA. The module `verify` tells them apart, so that a
//! client cannot pose as a node.
//!
//! rustls does the cryptography, with the algorithms of the `ring` library.

mod alert;
mod client;
mod error;
#[cfg(feature = "node")]
mod fields;
mod files;
#[cfg(feature = "node")]
mod folder;
mod forwarded;
#[cfg(all(feature = "node", unix))]
mod issue;
#[cfg(feature = "node")]
mod node;
mod pem;
mod stream;
#[cfg(feature = "node")]
mod verify;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

pub use alert::{Alert, Watched};
pub use client::{ClientTls, explain_certificate, is_without_tls};
pub use error::TlsError;
pub use files::read_text;
pub(crate) use files::{Versions, versions};
#[cfg(feature = "node")]
pub use folder::NodeFiles;
#[cfg(all(feature = "node", unix))]
pub use issue::{Issued, Subject, issue};
#[cfg(feature = "node")]
pub use node::NodeTls;
pub use pem::{DamagedPem, pem_blocks};
pub use stream::{Detached, Stream, begins_with_tls};
#[cfg(feature = "node")]
pub use verify::Users;

/// The protocol of gRPC, as TLS names it (ALPN).
const HTTP2: &[u8] = b"h2";
/// The protocol of the admin port and of older HTTP clients, as TLS names it (ALPN).
const HTTP1: &[u8] = b"http/1.1";

/// The algorithms of the `ring` library, without the P-384 key exchange. rustls would prefer P-384 to X25519, although
/// P-384 takes many times the CPU time. With P-384, most clients would also need a second `ClientHello`.
#[expect(deprecated, reason = "the successor, aws-lc-rs, needs more C code and more build tools")]
fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};

    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..default_provider() })
}

/// The SHA-256 hash of these bytes.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().unwrap_or_default()
}

/// The first 128 bits of the SHA-256 hash of these bytes, as 32 hexadecimal digits.
#[must_use]
pub fn short_hash(bytes: &[u8]) -> String {
    sha256(bytes).iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// A new random access token with 256 bits, as 64 hexadecimal digits.
///
/// # Errors
/// When the system has no random numbers.
#[cfg(feature = "node")]
pub fn new_token() -> std::io::Result<String> {
    use ring::rand::SecureRandom as _;

    let mut bytes = [0; 32];
    let filled = ring::rand::SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| std::io::Error::other("the system has no random numbers"))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
