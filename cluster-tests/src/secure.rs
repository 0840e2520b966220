//! TLS for the clusters of the harness: one certificate for all nodes, and one for all clients.
//!
//! [`use_tls`] turns TLS on for the whole process. Without this call, all connections use plaintext.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use broky_client::{Client, ClientBuilder, ClientTls, ConnectError};
use broky_net::tls::{NodeTls, Subject, TlsError, issue};

use crate::proxy::Proxy;

/// Maximum number of nodes in a cluster that uses TLS.
const NODES_MAX: usize = 32;

static SECURED: OnceLock<Secured> = OnceLock::new();

/// The certificates of this process.
#[derive(Debug)]
struct Secured {
    folder: PathBuf,
    clients: ClientTls,
    /// The certificate of the nodes. The harness needs it to request the cluster map on a node's peer port.
    peer: NodeTls,
}

/// Makes certificates in a new folder. All later clusters and clients of this process use them.
///
/// # Errors
/// When the certificates cannot be written.
pub fn use_tls(folder: &Path) -> Result<(), TlsError> {
    // Behind the fault proxy, each node advertises its own address. The shared certificate must list all of them.
    let addresses = (0..NODES_MAX).map(|node| Proxy::address_of(node).to_string()).collect();
    issue(folder, &[Subject::Node { name: "node".into(), addresses }, Subject::Client("client".into())])?;
    let file = |name: &str| folder.join(name);
    let clients = ClientTls::with_identity(file("ca.pem"), file("client.pem"), file("client.key"))?;
    let peer = NodeTls::new(file("ca.pem"), file("node.pem"), file("node.key"))?;
    // `set` fails when an earlier call has set certificates. The earlier certificates then stay in use.
    let _ = SECURED.set(Secured { folder: folder.to_owned(), clients, peer });
    Ok(())
}

/// The flags with which nodes use TLS.
pub(crate) fn node_flags() -> Vec<String> {
    let Some(Secured { folder, .. }) = SECURED.get() else { return Vec::new() };
    let flag = |name: &str, file: &str| format!("--tls-{name}={}", folder.join(file).display());
    vec![flag("ca", "ca.pem"), flag("cert", "node.pem"), flag("key", "node.key")]
}

/// The certificate with which the harness connects to a node's peer port.
pub(crate) fn peer() -> Option<&'static NodeTls> {
    SECURED.get().map(|secured| &secured.peer)
}

/// The settings of a client of the harness.
pub(crate) fn builder() -> ClientBuilder {
    match SECURED.get() {
        Some(secured) => Client::builder().tls(secured.clients.clone()),
        None => Client::builder(),
    }
}

/// Connects a client of the harness.
pub(crate) async fn connect(addresses: Vec<String>) -> Result<Client, ConnectError> {
    builder().addresses(addresses).connect().await
}
