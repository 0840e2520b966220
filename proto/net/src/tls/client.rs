//! The TLS settings of a client.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::{AlertDescription, CertificateError, ClientConfig, ClientConnection, StreamOwned};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::error::{TlsError, cure_of};
use super::files::{Identity, Versions, find_roots, read_roots, versions};
use super::forwarded::AnyNameOnLoopback;
use super::stream::{Socket, Stream};
use super::{HTTP1, HTTP2, provider};

/// The TLS settings of a client: the CA that it trusts, and its own certificate, if it has one. Clones share them.
///
/// Before each new connection, the client reloads the files if one has changed. While the new files cannot be read, or
/// the key does not match the certificate, the client keeps the previous settings.
#[derive(Clone)]
pub struct ClientTls {
    /// The path of the CA file. If the client has its own certificate, the paths of the certificate and the key follow.
    files: Arc<[PathBuf]>,
    configure: Configure,
    loaded: Arc<Mutex<(Versions, ClientConfig)>>,
}

/// Builds the configuration from the path of the CA file, and the client's certificate.
type Configure = fn(&Path, Option<Identity>) -> Result<ClientConfig, TlsError>;

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Reads the certificate of the CA from a PEM file. The client connects to a node only if this CA has signed the
    /// node's certificate, and the certificate lists the node's address.
    ///
    /// The path `system` means the CAs of the operating system, or those in the file that `SSL_CERT_FILE` names.
    ///
    /// # Errors
    /// When the file cannot be used; see [`TlsError`].
    pub fn new(ca: impl AsRef<Path>) -> Result<Self, TlsError> {
        Self::load(&find_roots(ca.as_ref())?, None, configure)
    }

    /// Does the same as [`ClientTls::new`], and reads the client's own certificate and key. Nodes identify the client
    /// by the name in this certificate.
    ///
    /// # Errors
    /// When a file cannot be used; see [`TlsError`].
    pub fn with_identity(
        ca: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, TlsError> {
        Self::load(&find_roots(ca.as_ref())?, Some([certificate.as_ref(), key.as_ref()]), configure)
    }

    /// The settings for admin ports only. At a loopback address, such as a forwarded port, the node's certificate need
    /// not list that address. `identity` has the client's certificate and key.
    ///
    /// # Errors
    /// When a file cannot be used; see [`TlsError`].
    #[doc(hidden)]
    pub fn for_admin_ports(ca: &Path, identity: Option<[&Path; 2]>) -> Result<Self, TlsError> {
        Self::load(&find_roots(ca)?, identity, |ca, identity| {
            configure_with(Arc::new(AnyNameOnLoopback(verifier(ca)?)), ca, identity)
        })
    }

    pub(crate) fn load(ca: &Path, identity: Option<[&Path; 2]>, configure: Configure) -> Result<Self, TlsError> {
        // Store absolute paths, so that a reload finds the files even after the program has changed its working
        // directory.
        let absolute = |file: &Path| std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        let files: Arc<[_]> = std::iter::once(ca).chain(identity.into_iter().flatten()).map(absolute).collect();
        let loaded = (versions(&files), configure(ca, read_identity(identity.as_ref().map_or(&[][..], |it| it))?)?);
        Ok(Self { files, configure, loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// Reloads the files if they have changed. Returns the configuration for a new connection with these ALPN protocols.
    fn fresh(&self, protocols: &[&[u8]]) -> Arc<ClientConfig> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let versions = versions(&self.files);
        // Do not reload when a file is missing or is a pipe (`None` in `versions`). A second read of a pipe could
        // block.
        if versions != loaded.0
            && !versions.contains(&None)
            && let Some((ca, identity)) = self.files.split_first()
            && let Ok(config) = read_identity(identity).and_then(|identity| (self.configure)(ca, identity))
        {
            *loaded = (versions, config);
        }
        let mut config = loaded.1.clone();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(config)
    }

    /// Begins TLS for gRPC on a connection to `address`, `host:port`.
    ///
    /// # Errors
    /// When the node's certificate is wrong, the node rejects the client's certificate, or the connection breaks.
    pub async fn connect(&self, address: &str, socket: TcpStream) -> io::Result<Stream> {
        let name = server_name(address)?;
        let connector = TlsConnector::from(self.fresh(&[HTTP2]));
        let stream = connector.connect(name, Socket::tcp(socket)).await.map_err(explain)?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Begins TLS on a connection to a node's admin port. `address` has the form `host:port`.
    ///
    /// # Errors
    /// When the node's certificate is wrong, the port has no TLS ([`is_without_tls`]), or the connection breaks.
    pub async fn connect_admin(&self, address: &str, socket: TcpStream) -> io::Result<Stream> {
        self.connect_with(&[HTTP1], address, socket).await
    }

    /// Begins TLS on a connection to a server with another protocol than HTTP, such as a Kafka broker.
    ///
    /// # Errors
    /// As for [`ClientTls::connect_admin`].
    #[doc(hidden)]
    pub async fn connect_other(&self, address: &str, socket: TcpStream) -> io::Result<Stream> {
        self.connect_with(&[], address, socket).await
    }

    async fn connect_with(&self, protocols: &[&[u8]], address: &str, socket: TcpStream) -> io::Result<Stream> {
        let connecting = TlsConnector::from(self.fresh(protocols)).connect(server_name(address)?, Socket::tcp(socket));
        Ok(Stream::Tls(Box::new(connecting.await.map_err(explain_certificate)?.into())))
    }

    /// Begins TLS on a blocking connection to a node's admin port. `address` has the form `host:port`.
    ///
    /// # Errors
    /// When the host in `address` is invalid. Handshake errors appear later, at the first read or write.
    pub fn connect_blocking(
        &self,
        address: &str,
        socket: std::net::TcpStream,
    ) -> io::Result<StreamOwned<ClientConnection, std::net::TcpStream>> {
        let connection = ClientConnection::new(self.fresh(&[HTTP1]), server_name(address)?);
        Ok(StreamOwned::new(connection.map_err(io::Error::other)?, socket))
    }
}

/// `files` has the paths of the client's certificate and key. It is empty for a client without a certificate.
fn read_identity(files: &[impl AsRef<Path>]) -> Result<Option<Identity>, TlsError> {
    let [certificate, key] = files else { return Ok(None) };
    Identity::read(certificate.as_ref(), key.as_ref()).map(Some)
}

fn configure(ca: &Path, identity: Option<Identity>) -> Result<ClientConfig, TlsError> {
    configure_with(verifier(ca)?, ca, identity)
}

fn verifier(ca: &Path) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(read_roots(ca)?), provider()).build();
    verifier.map_err(|error| TlsError::content(ca, error.to_string()))
}

fn configure_with(
    verifier: Arc<dyn ServerCertVerifier>,
    ca: &Path,
    identity: Option<Identity>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(TlsError::unusable(ca))?.dangerous().with_custom_certificate_verifier(verifier);
    Ok(match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified))),
        None => builder.with_no_client_auth(),
    })
}

/// The name that the certificate of the node at this address must have.
pub(crate) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let (host, _) = address.rsplit_once(':').unwrap_or((address, ""));
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(bare.to_owned());
    name.map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, format!("{bare:?} is no host name")))
}

/// Whether a connection failed because the other side does not use TLS.
#[must_use]
pub fn is_without_tls(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(inner, Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)))
}

/// Explains a handshake error for people: the other side does not use TLS, or it uses another CA. Other errors stay
/// unchanged.
pub(crate) fn explain(error: io::Error) -> io::Error {
    match is_without_tls(&error) {
        true => io::Error::new(io::ErrorKind::InvalidData, "this port does not use TLS"),
        false => explain_certificate(error),
    }
}

/// Adds an explanation to the error when the two sides use different CAs, or a certificate cannot be used.
///
/// A "bad signature" error also gets the explanation "another CA". rustls looks up the issuer by name, and all CAs from
/// `broky cert` have the same name. So with the wrong CA, the lookup succeeds, and only the signature check fails.
#[must_use]
pub fn explain_certificate(error: io::Error) -> io::Error {
    let cause = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature | CertificateError::UnknownIssuer)) => {
            "the other side has a certificate of another CA"
        }
        Some(rustls::Error::AlertReceived(AlertDescription::DecryptError | AlertDescription::UnknownCA)) => {
            "the other side rejects the certificate, because it trusts another CA"
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            "the certificate of this process has expired, or is not valid yet"
        }
        Some(rustls::Error::AlertReceived(AlertDescription::UnsupportedCertificate)) => {
            "the other side rejects the certificate, because its uses do not include that as a client"
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateUnknown)) => {
            "the other side rejects the certificate, and its log names the cause"
        }
        other => match other.and_then(cure_of) {
            Some(cure) => cure,
            None => return error,
        },
    };
    io::Error::new(error.kind(), format!("{error} ({cause})"))
}
