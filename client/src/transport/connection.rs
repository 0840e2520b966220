//! One HTTP/2 connection to one node.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use broky_net::tls::{Alert, ClientTls, Stream};
use broky_net::token::TokenFile;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use thiserror::Error;
use tokio::net::TcpStream;

use super::body::RequestBody;
use super::call::{Method, Responses};
use super::status::{CallError, with_causes};

/// Largest DATA frame that the client accepts. A whole delivery fits into one frame, so the client need not copy its
/// parts together.
const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Largest gRPC message that the client accepts from a node. Deliveries and cluster maps are far smaller.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The largest flow-control window that HTTP/2 allows.
const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Minimum flow-control window of a connection.
///
/// When too many tiny frames are unread, the h2 crate assumes an attack and closes the connection. The number that h2
/// tolerates grows with the connection window. With 64 MiB, it tolerates a whole stream window of tiny frames. The
/// large window does not let more data pile up, because each stream's own window still applies.
const CONNECTION_WINDOW_BYTES_MIN: u32 = 64 << 20;

/// Error texts that indicate wrong TLS settings. When a connection error contains one of them, a retry cannot help.
///
/// - "this port ...": only one side uses TLS.
/// - "invalid peer certificate": the client does not trust the node's CA.
/// - "received fatal alert": the node rejects the client's certificate.
const WRONG_SETTINGS: [&str; 8] = [
    "this port requires TLS",
    "this port does not use TLS",
    "invalid peer certificate: UnknownIssuer",
    "invalid peer certificate: BadSignature",
    "received fatal alert: UnknownCA",
    "received fatal alert: DecryptError",
    "received fatal alert: CertificateExpired",
    "received fatal alert: UnsupportedCertificate",
];

/// Why the client could not connect. No request was sent. Retry once the addresses are right and a node is up.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ConnectError {
    /// The application passed no address.
    #[error("no address given")]
    NoAddress,
    /// An address is not `host:port`. The client has not tried to connect.
    #[error("address {0:?} is not host:port")]
    BadAddress(String),
    /// None of the addresses answered.
    #[error("no node answered: {}", Attempt::list(attempts))]
    Unreachable {
        /// Each address that was tried, in order, with its error.
        attempts: Vec<Attempt>,
    },
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

impl ConnectError {
    /// Whether a later attempt can succeed with the same settings.
    ///
    /// Only `Unreachable` is retryable, and not when every address failed because of wrong TLS settings. Examples are
    /// TLS on one side only, an untrusted CA, and an expired client certificate.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unreachable { attempts } => {
                attempts.is_empty() || !attempts.iter().all(Attempt::proves_wrong_settings)
            }
            Self::NoAddress | Self::BadAddress(_) | Self::Closed => false,
        }
    }
}

/// A failed attempt to connect to one address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// The address, `host:port`.
    pub address: String,
    /// The error, as text.
    pub error: String,
}

impl Attempt {
    fn proves_wrong_settings(&self) -> bool {
        WRONG_SETTINGS.iter().any(|text| self.error.contains(text))
    }

    fn list(attempts: &[Self]) -> String {
        attempts.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.address, self.error)
    }
}

/// A user's access token is empty, or contains characters other than visible ASCII.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("this is no token: it is empty, or has characters that no token has")]
pub struct InvalidToken;

/// The source of the header `authorization`.
#[derive(Clone, Debug)]
pub(crate) enum Token {
    Fixed(HeaderValue),
    File(TokenFile),
}

impl Token {
    pub(crate) fn new(token: &str) -> Result<Self, InvalidToken> {
        bearer(token).map(Self::Fixed).ok_or(InvalidToken)
    }

    /// The header with the present token.
    fn header(&self) -> Option<HeaderValue> {
        match self {
            Self::Fixed(header) => Some(header.clone()),
            Self::File(file) => bearer(&file.token()),
        }
    }
}

/// The header value for a valid token. It is marked as sensitive, so that `Debug` output hides the token.
fn bearer(token: &str) -> Option<HeaderValue> {
    let token = Some(token).filter(|token| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()))?;
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Settings of new connections.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The TLS settings. With `None`, the client does not use TLS.
    pub(crate) tls: Option<ClientTls>,
    pub(crate) token: Option<Token>,
    pub(crate) connect_timeout: Duration,
    pub(crate) stream_window_bytes: u32,
    pub(crate) streams_per_connection: usize,
    pub(crate) keep_alive_interval: Duration,
    pub(crate) keep_alive_timeout: Duration,
}

/// A connection. A clone is another handle to the same connection. The connection closes when the last handle and the
/// last stream are dropped.
#[derive(Clone)]
pub(crate) struct Connection {
    address: Arc<str>,
    sender: SendRequest<RequestBody>,
    is_encrypted: bool,
    token: Option<Token>,
    /// The header for all calls on this connection. A node closes a connection when a token of its calls is removed.
    /// The client then opens the streams again, on a connection with the present token.
    authorization: Option<HeaderValue>,
    alert: Alert,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    /// Number of open streams that carry messages. Each of them holds a [`Lease`].
    leases: AtomicUsize,
    /// Number of open streams that carry the cluster map. These streams carry little data, so they do not count against
    /// `streams_per_connection`.
    map_leases: AtomicUsize,
    is_suspect: AtomicBool,
}

/// Reserves room for one stream on a connection. Dropping this value frees the room.
pub(crate) struct Lease {
    state: Arc<State>,
    is_for_map: bool,
}

impl Lease {
    fn new(state: &Arc<State>, is_for_map: bool) -> Self {
        let lease = Self { state: Arc::clone(state), is_for_map };
        lease.count().fetch_add(1, Ordering::Relaxed);
        lease
    }

    fn count(&self) -> &AtomicUsize {
        if self.is_for_map { &self.state.map_leases } else { &self.state.leases }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.count().fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    /// Connects to `address`, `host:port`, within the timeout.
    pub(crate) async fn dial(address: &Arc<str>, settings: &Settings) -> Result<Self, String> {
        let limit = settings.connect_timeout;
        let dialed = tokio::time::timeout(limit, Self::dial_unbounded(address, settings)).await;
        dialed.map_err(|_| format!("no connection within {limit:?}"))?
    }

    async fn dial_unbounded(address: &Arc<str>, settings: &Settings) -> Result<Self, String> {
        let socket = TcpStream::connect(&**address).await.map_err(|error| error.to_string())?;
        socket.set_nodelay(true).map_err(|error| error.to_string())?;
        let stream = match &settings.tls {
            Some(tls) => tls.connect(address, socket).await.map_err(|error| format!("TLS: {error}"))?,
            None => Stream::Plain(socket),
        };
        let is_encrypted = stream.is_encrypted();
        let streams = u32::try_from(settings.streams_per_connection).unwrap_or(u32::MAX);
        // The connection's flow-control window must be at least the sum of its streams' windows. Otherwise unread
        // streams could fill it and block the other streams.
        let stream_window = settings.stream_window_bytes.min(WINDOW_BYTES_MAX / streams.max(1));
        let window = stream_window.saturating_mul(streams);
        let window = window.clamp(CONNECTION_WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        let alert = Alert::default();
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(window)
            .max_frame_size(FRAME_BYTES_MAX)
            .keep_alive_interval(settings.keep_alive_interval)
            .keep_alive_timeout(settings.keep_alive_timeout)
            .handshake(TokioIo::new(alert.watch(stream)))
            .await
            .map_err(|error| alert.text().unwrap_or_else(|| super::status::with_causes(&error)))?;
        let address = Arc::clone(address);
        let peer = Arc::clone(&address);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer = &*peer, error = %with_causes(&error), "connection ended");
            }
        });
        let token = settings.token.clone();
        let authorization = token.as_ref().and_then(Token::header);
        Ok(Self { address, sender, is_encrypted, token, authorization, alert, state: Arc::default() })
    }

    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// Whether new streams may use the connection. They avoid one with a replaced token, because it will be closed.
    pub(crate) fn is_usable(&self) -> bool {
        !self.sender.is_closed()
            && !self.state.is_suspect.load(Ordering::Relaxed)
            && self.token.as_ref().and_then(Token::header) == self.authorization
    }

    /// Keeps new streams off the connection, because a stream on it broke or went silent.
    pub(crate) fn suspect(&self) {
        self.state.is_suspect.store(true, Ordering::Relaxed);
    }

    pub(super) fn leases(&self) -> usize {
        self.state.leases.load(Ordering::Relaxed)
    }

    /// Whether no stream uses the connection.
    pub(super) fn is_free(&self) -> bool {
        self.leases() == 0 && self.state.map_leases.load(Ordering::Relaxed) == 0
    }

    /// Reserves room for one stream that carries messages.
    pub(crate) fn lease(&self) -> Lease {
        Lease::new(&self.state, false)
    }

    /// Reserves room for one stream that carries the cluster map.
    pub(crate) fn map_lease(&self) -> Lease {
        Lease::new(&self.state, true)
    }

    /// Starts a call. The body is sent from now on, even while the returned future is not polled. Dropping the future
    /// resets the stream.
    pub(crate) fn call(
        &self,
        method: Method,
        body: RequestBody,
        lease: Lease,
    ) -> impl Future<Output = Result<Responses, CallError>> + Send + use<> {
        let mut sender = self.sender.clone();
        let response = method.request(&self.address, self.is_encrypted, body).map(|mut request| {
            if let Some(header) = &self.authorization {
                request.headers_mut().insert(AUTHORIZATION, header.clone());
            }
            sender.send_request(request)
        });
        let alert = self.alert.clone();
        async move {
            let response = response?.await.map_err(|error| {
                CallError::Connection(alert.text().unwrap_or_else(|| super::status::with_causes(&error)))
            })?;
            Responses::new(response, MESSAGE_BYTES_MAX, lease)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_permanent_only_when_every_address_proves_wrong_settings() {
        let error = |errors: &[&str]| {
            let attempt = |error: &&str| Attempt { address: "a:1".to_owned(), error: (*error).to_owned() };
            ConnectError::Unreachable { attempts: errors.iter().map(attempt).collect() }
        };
        let (wrong, refused) = ("TLS: this port does not use TLS", "connection refused");
        assert!(!error(&[wrong, wrong]).is_retryable());
        assert!(
            error(&[wrong, refused]).is_retryable() && error(&[refused]).is_retryable() && error(&[]).is_retryable()
        );
    }
}
