//! The TLS settings of a node. The node reads its files again when they change, and existing connections continue.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Poll, ready};
use std::time::SystemTime;

use rustls::pki_types::ServerName;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::client::{explain, server_name};
use super::error::TlsError;
use super::files::{Identity, Versions, read_roots, versions};
use super::stream::{Socket, Stream};
use super::verify::{NodeVerifier, expires};
use super::{HTTP1, HTTP2, provider};

/// The certificate of a node, and the CA that it trusts.
pub struct NodeTls {
    /// The files with the CA, the certificate and the key.
    files: [PathBuf; 3],
    loaded: RwLock<Arc<Loaded>>,
}

/// The rustls configurations that were built from the files of the CA, the certificate and the key.
struct Loaded {
    clients: Arc<ServerConfig>,
    admins: Arc<ServerConfig>,
    peers: Arc<ServerConfig>,
    dialling: Arc<ClientConfig>,
    expires: SystemTime,
    certificate: Vec<u8>,
    versions: Versions,
}

impl std::fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeTls").field("files", &self.files).finish_non_exhaustive()
    }
}

impl NodeTls {
    /// Reads the files of a node: the certificate of the CA, and the node's certificate and key.
    ///
    /// # Errors
    /// When a file cannot be used, or other nodes would reject the certificate; see [`TlsError`].
    pub fn new(ca: PathBuf, certificate: PathBuf, key: PathBuf) -> Result<Self, TlsError> {
        let files = [ca, certificate, key];
        let loaded = RwLock::new(Arc::new(Loaded::read(&files)?));
        Ok(Self { files, loaded })
    }

    /// Reads the files again if one has changed. Returns whether there is a new certificate or CA.
    ///
    /// # Errors
    /// When a changed file cannot be used. The node then keeps its present certificate.
    pub fn refresh(&self) -> Result<bool, TlsError> {
        if versions(&self.files) == self.loaded().versions {
            return Ok(false);
        }
        let loaded = Arc::new(Loaded::read(&self.files)?);
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(true)
    }

    /// When the node's certificate expires, or an intermediate certificate in its file.
    #[must_use]
    pub fn expires(&self) -> SystemTime {
        self.loaded().expires
    }

    /// Whether the node's certificate is valid for the host in `address`, which has the form `host:port`.
    #[must_use]
    pub fn is_valid_for(&self, address: &str) -> bool {
        let loaded = self.loaded();
        let certificate = loaded.certificate.as_slice().into();
        let certificate = webpki::EndEntityCert::try_from(&certificate);
        let name = server_name(address);
        certificate.is_ok_and(|it| name.is_ok_and(|name| it.verify_is_valid_for_subject_name(&name).is_ok()))
    }

    /// Accepts a client on the port for clients. The client needs no certificate. If it presents one, the CA must have
    /// signed that certificate.
    ///
    /// # Errors
    /// When the client does not speak TLS, shows a wrong certificate, or breaks the connection.
    pub fn accept_client(&self, socket: TcpStream) -> impl Future<Output = io::Result<Stream>> + use<> {
        accept(Arc::clone(&self.loaded().clients), socket)
    }

    /// Accepts a client on the admin port. The client needs no certificate. If it presents one, the CA must have signed
    /// that certificate.
    ///
    /// # Errors
    /// See [`NodeTls::accept_client`].
    pub async fn accept_admin(&self, socket: TcpStream) -> io::Result<Stream> {
        accept(Arc::clone(&self.loaded().admins), socket).await
    }

    /// Accepts another node of the cluster.
    ///
    /// # Errors
    /// When the other side shows no certificate of a node of this cluster, or breaks the connection.
    pub async fn accept_peer(&self, socket: TcpStream) -> io::Result<Stream> {
        accept(Arc::clone(&self.loaded().peers), socket).await
    }

    /// Begins TLS on a connection to another node of the cluster. `stream` can be a connection through a third node.
    ///
    /// # Errors
    /// When the other side shows no certificate of a node of this cluster, or breaks the connection.
    pub async fn connect_peer(&self, stream: Stream) -> io::Result<Stream> {
        let connector = TlsConnector::from(Arc::clone(&self.loaded().dialling));
        // "node" is a placeholder. rustls requires a server name, but nodes do not check the names in each other's
        // certificates.
        let name = ServerName::try_from("node").map_err(io::Error::other)?;
        let stream = connector.connect(name, Socket(Some(stream))).await.map_err(explain)?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.loaded.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Runs the server side of a handshake. This function and [`NodeTls::accept_client`] avoid `async fn`, which would make
/// their futures larger. The size matters, because thousands of unfinished handshakes can wait at once.
fn accept(config: Arc<ServerConfig>, socket: TcpStream) -> impl Future<Output = io::Result<Stream>> + use<> {
    let mut accepting = TlsAcceptor::from(config).accept(Socket::tcp(socket));
    std::future::poll_fn(move |cx| {
        let stream = ready!(Pin::new(&mut accepting).poll(cx)).map_err(explain)?;
        Poll::Ready(Ok(Stream::Tls(Box::new(stream.into()))))
    })
}

impl Loaded {
    fn read(files: &[PathBuf; 3]) -> Result<Self, TlsError> {
        // Read the metadata before the content, so that `refresh` notices a file that changes in between.
        let versions = versions(files);
        let [ca, certificate, key] = files;
        let (roots, identity) = (Arc::new(read_roots(ca)?), Identity::read(certificate, key)?);
        let first = identity.chain.first().map(|first| first.to_vec()).unwrap_or_default();
        // An unreadable intermediate fails the check below, unless the chain does not need it.
        let expires = expires(&first).map(|own| identity.chain.iter().filter_map(|it| expires(it)).fold(own, Ord::min));
        let expires = expires.ok_or_else(|| TlsError::content(certificate, "the certificate cannot be read"))?;
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let clients = clients.allow_unauthenticated().build();
        let clients = clients.map_err(|error| TlsError::content(ca, error.to_string()))?;
        let nodes = Arc::new(NodeVerifier::new(roots, provider()));
        nodes.check_own(&identity.chain, ca).map_err(|reason| TlsError::content(certificate, reason))?;

        let server = |verifier| {
            let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
            let builder = builder.with_client_cert_verifier(verifier);
            let mut config = builder.with_single_cert(identity.chain.clone(), identity.key.clone_key())?;
            // A resumed session skips the check of the certificate, so an expired one would keep connecting.
            (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
            Ok::<_, rustls::Error>(config)
        };
        let mut clients = server(clients).map_err(TlsError::pair(certificate, key))?;
        let mut peers = server(nodes.clone()).map_err(TlsError::unusable(certificate))?;
        let mut admins = clients.clone();
        clients.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec()];
        peers.alpn_protocols = vec![HTTP2.to_vec()];
        admins.alpn_protocols = vec![HTTP1.to_vec()];
        let dialling = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let dialling = dialling.map_err(TlsError::unusable(certificate))?.dangerous();
        let dialling = dialling.with_custom_certificate_verifier(nodes);
        let dialling = dialling.with_client_auth_cert(identity.chain.clone(), identity.key.clone_key());
        let mut dialling = dialling.map_err(TlsError::unusable(certificate))?;
        dialling.alpn_protocols = vec![HTTP2.to_vec()];
        Ok(Self {
            clients: Arc::new(clients),
            admins: Arc::new(admins),
            peers: Arc::new(peers),
            dialling: Arc::new(dialling),
            expires,
            certificate: first,
            versions,
        })
    }
}
