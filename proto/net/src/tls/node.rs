//! The TLS settings of a node. The node reads its files again when they change, and existing connections continue.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Poll, ready};
use std::time::SystemTime;

use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::client::{ClientTls, explain, server_name};
use super::error::TlsError;
use super::fields::{expires, lists_both_uses};
use super::files::{Identity, Versions, read_roots, versions};
use super::folder::NodeFiles;
use super::stream::{Socket, Stream};
use super::verify::{KnownUsers, NodeVerifier, Rule, Users, is_valid_for};
use super::{HTTP1, HTTP2, provider};

/// The certificate of a node, and the CA that it trusts.
pub struct NodeTls {
    files: NodeFiles,
    /// Addresses of other nodes, as `host:port`.
    join: Vec<String>,
    users: KnownUsers,
    loaded: RwLock<Arc<Loaded>>,
}

/// The rustls configurations that were built from the files of the CA, the certificate and the key.
struct Loaded {
    clients: Arc<ServerConfig>,
    admins: Arc<ServerConfig>,
    peers: Arc<ServerConfig>,
    dialling: Arc<ClientConfig>,
    expires: SystemTime,
    nodes: Arc<NodeVerifier>,
    shown: Arc<Shown>,
    versions: Versions,
}

/// The certificates of the client port. A client gets the public one when it asks for a host that this one lists.
#[derive(Debug)]
struct Shown {
    own: Identity,
    public: Option<Identity>,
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
        Self::open(NodeFiles::new(ca, certificate, key), Vec::new())
    }

    /// Reads the files of a node. `join` has addresses of other nodes, as `host:port`. A certificate of the CA for one
    /// of these hosts counts as that of a node.
    ///
    /// # Errors
    /// See [`NodeTls::new`].
    pub fn open(files: NodeFiles, join: Vec<String>) -> Result<Self, TlsError> {
        let users = KnownUsers::default();
        let loaded = RwLock::new(Arc::new(Loaded::read(&files, &join, &users)?));
        Ok(Self { files, join, users, loaded })
    }

    /// From now on, the certificate of an ordinary user does not count as that of a node. Only the first call has an effect.
    pub fn exclude(&self, users: Arc<dyn Users>) {
        self.users.get_or_init(|| users);
    }

    /// Reads the files again if one has changed. Returns whether there is a new certificate or CA.
    ///
    /// # Errors
    /// When a changed file cannot be used. The node then keeps its present certificate.
    pub fn refresh(&self) -> Result<bool, TlsError> {
        if versions(&self.files.paths()) == self.loaded().versions {
            return Ok(false);
        }
        let loaded = Arc::new(Loaded::read(&self.files, &self.join, &self.users)?);
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(true)
    }

    /// When the first certificate of the node expires: its own, the public one, or an intermediate of these.
    #[must_use]
    pub fn expires(&self) -> SystemTime {
        self.loaded().expires
    }

    /// Whether other nodes reject this node's certificate by now. An expired certificate that the chain does not need is
    /// harmless, and so is an expired public one.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        let loaded = self.loaded();
        loaded.expires < SystemTime::now()
            && loaded.nodes.check_own(&loaded.shown.own.certified.cert, &self.files.ca).is_err()
    }

    /// Whether the node has a certificate for the host in `address`, which has the form `host:port`.
    #[must_use]
    pub fn is_valid_for(&self, address: &str) -> bool {
        let loaded = self.loaded();
        server_name(address).is_ok_and(|host| is_valid_for(loaded.shown.of(&host).certificate(), &host))
    }

    /// Whether the other side has shown this node's own certificate, or one with a name of the cluster.
    #[must_use]
    pub fn is_node(&self, stream: &Stream) -> bool {
        let Stream::Tls(stream) = stream else { return false };
        stream.get_ref().1.peer_certificates().is_some_and(|chain| self.loaded().nodes.has_name_of_cluster(chain))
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
        // "node" is a placeholder. rustls requires a server name, but nodes do not check the host that they dial.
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
    fn read(files: &NodeFiles, join: &[String], users: &KnownUsers) -> Result<Self, TlsError> {
        // Read the metadata before the content, so that `refresh` notices a file that changes in between.
        let versions = versions(&files.paths());
        let NodeFiles { ca, certificate, key, .. } = files;
        let (roots, own) = (Arc::new(read_cluster_roots(files)?), Identity::read(certificate, key)?);
        let counts_uses = !files.is_secret && lists_both_uses(own.certificate());
        let rule = if counts_uses { Rule::NamesOrForm } else { Rule::Names };
        let nodes = Arc::new(NodeVerifier::new(Arc::clone(&roots), &own, join, rule, Arc::clone(users)));
        nodes.check_own(&own.certified.cert, ca).map_err(|reason| TlsError::content(certificate, reason))?;
        let public = files.public.as_ref().filter(|[certificate, _]| certificate.exists());
        let public = public.map(|[certificate, key]| Identity::read(certificate, key)).transpose()?;
        let expires = public.iter().chain([&own]).flat_map(|it| &it.certified.cert).filter_map(|it| expires(it)).min();
        let expires = expires.ok_or_else(|| TlsError::content(certificate, "the certificate cannot be read"))?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        let clients = Arc::new(nodes.with_clients(clients.map_err(|error| TlsError::content(ca, error.to_string()))?));

        let server = |verifier: Arc<NodeVerifier>, shown: Arc<dyn ResolvesServerCert>, protocols: &[&[u8]]| {
            let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
            let builder = builder.map_err(TlsError::unusable(certificate))?;
            let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(shown);
            // A resumed session skips the check of the certificate, so an expired one would keep connecting.
            (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            Ok::<_, TlsError>(Arc::new(config))
        };
        let only_own = Arc::new(SingleCertAndKey::from(Arc::clone(&own.certified)));
        let mut dialling = dialling(Arc::clone(&nodes), &own).map_err(TlsError::unusable(certificate))?;
        dialling.alpn_protocols = vec![HTTP2.to_vec()];
        let shown = Arc::new(Shown { own, public });
        Ok(Self {
            clients: server(Arc::clone(&clients), shown.clone(), &[HTTP2, HTTP1, b"mqtt"])?,
            admins: server(clients, only_own.clone(), &[HTTP1])?,
            peers: server(Arc::clone(&nodes), only_own, &[HTTP2])?,
            dialling: Arc::new(dialling),
            expires,
            nodes,
            shown,
            versions,
        })
    }
}

impl Shown {
    fn of(&self, host: &ServerName<'_>) -> &Identity {
        self.public.as_ref().filter(|public| is_valid_for(public.certificate(), host)).unwrap_or(&self.own)
    }
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().and_then(|host| ServerName::try_from(host).ok());
        Some(Arc::clone(&host.map_or(&self.own, |host| self.of(&host)).certified))
    }
}

impl NodeFiles {
    /// The TLS settings of a command that runs with the files of a node. It accepts a node with a name of the cluster
    /// under every address, such as loopback or the address of a Service.
    ///
    /// # Errors
    /// When a file cannot be used; see [`TlsError`].
    pub fn client(&self) -> Result<ClientTls, TlsError> {
        ClientTls::load(&self.ca, Some([&self.certificate, &self.key]), |ca, own| {
            let own = own.ok_or_else(|| TlsError::content(ca, "the certificate of the node is missing"))?;
            let nodes =
                NodeVerifier::new(Arc::new(read_roots(ca)?), &own, &[], Rule::NamesOrHost, KnownUsers::default());
            dialling(Arc::new(nodes), &own).map_err(TlsError::unusable(ca))
        })
    }
}

/// The configuration for connections to nodes, with the certificate of a node.
fn dialling(nodes: Arc<NodeVerifier>, own: &Identity) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let own = Arc::new(SingleCertAndKey::from(Arc::clone(&own.certified)));
    Ok(builder.dangerous().with_custom_certificate_verifier(nodes).with_client_cert_resolver(own))
}

fn read_cluster_roots(files: &NodeFiles) -> Result<RootCertStore, TlsError> {
    if files.is_secret && !std::fs::metadata(&files.ca).is_ok_and(|file| file.len() > 0) {
        let reason = "this file is missing or empty. Nodes need a private CA, and public issuers such as Let's Encrypt \
                      give none: use their certificate as public.crt and public.key";
        return Err(TlsError::content(&files.ca, reason));
    }
    read_roots(&files.ca)
}
