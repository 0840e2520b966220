//! One connection to one node, in the plain framing or in HTTP/2.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broky_net::http2::{Broken, KeepAlive, Window, WindowBudget};
use broky_net::tls::{Alert, ClientTls, Stream};
use broky_proto::frame::encode;
use broky_proto::id::ClusterId;
use broky_proto::v1::HeartbeatsRequest;
use broky_proto::{HEARTBEATS_HEADER, NAME_HEADER};
use http::HeaderValue;
use http::header::AUTHORIZATION;
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::body::RequestBody;
use super::call::{Method, Responses};
use super::framing::Caller;
use super::kept::{Lease, STREAMS_MAX, Streams};
use super::life::Life;
use super::probe::prove_cluster;
use super::status::CallError;
use super::token::{Bearer, Token};
use crate::backoff::random;
use crate::name::ClientName;

/// How long a client waits for the answer to its offer of the plain framing, beyond the delay of the link.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);
/// Largest gRPC message that the client accepts from a node. Deliveries and cluster maps are far smaller.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The window of a stream, until it grows.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The largest flow-control window that HTTP/2 allows.
const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Minimum flow-control window of a connection.
///
/// When too many tiny frames are unread, the h2 crate assumes an attack and closes the connection. The number that h2
/// tolerates grows with the connection window. With 64 MiB, it tolerates a whole stream window of tiny frames. The
/// large window does not let more data pile up, because each stream's own window still applies.
const CONNECTION_WINDOW_BYTES_MIN: u32 = 64 << 20;

/// Error texts that indicate wrong TLS settings. When a connection error contains one of them, a retry cannot help.
/// A further field of [`Attempt`] would break the patterns of programs, so the text must tell.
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

/// Settings of new connections.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) name: ClientName,
    /// The TLS settings. With `None`, the client does not use TLS.
    pub(crate) tls: Option<ClientTls>,
    pub(crate) token: Option<Token>,
    pub(crate) connect_timeout: Duration,
    /// With `None`, the window follows the link.
    pub(crate) stream_window_bytes: Option<u32>,
    /// With `None`, the number grows with the number of connections.
    pub(crate) streams_per_connection: Option<usize>,
    pub(crate) keep_alive: KeepAlive,
    /// Whether the client never offers the plain framing.
    pub(crate) is_grpc_only: bool,
    /// The zone in which the client prefers to read.
    pub(crate) zone: Option<String>,
}

/// A connection. A clone is another handle to the same connection. The connection closes when the last handle and the
/// last stream are dropped.
#[derive(Clone)]
pub(crate) struct Connection {
    address: Arc<str>,
    caller: Caller,
    is_encrypted: bool,
    /// The token for all calls on this connection. A node closes a connection when a token of its calls is removed.
    /// The client then opens the streams again, on a connection with the present token.
    bearer: Option<Bearer>,
    alert: Alert,
    /// The random value of [`HEARTBEATS_HEADER`].
    id: HeaderValue,
    /// Each call has the name, because a proxy can pass the calls on over different connections.
    name: HeaderValue,
    life: Arc<Life>,
    streams: Arc<Streams>,
    is_suspect: Arc<AtomicBool>,
}

impl Settings {
    /// The window of each stream, and that of the connection. The latter must be at least the sum of the former.
    /// Otherwise unread streams could fill it, and block the other streams.
    pub(super) fn windows(&self) -> (Window, u32) {
        // The heartbeats are one more stream.
        let streams = u32::try_from(self.streams_per_connection.unwrap_or(STREAMS_MAX) + 1).unwrap_or(u32::MAX);
        let window = match self.stream_window_bytes {
            Some(bytes) => Window::fixed(bytes.min(WINDOW_BYTES_MAX / streams)),
            None => Window::growing(STREAM_WINDOW_BYTES, WindowBudget::new(usize::MAX)),
        };
        let total = window.bytes_max().saturating_mul(streams).clamp(CONNECTION_WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        (window, total)
    }
}

impl Connection {
    /// Connects to `address`, `host:port`, within the timeout. With a `cluster`, fails unless the node belongs to it.
    pub(super) async fn dial(
        address: &Arc<str>,
        settings: &Settings,
        cluster: Option<ClusterId>,
        streams: Arc<Streams>,
    ) -> Result<Self, String> {
        let limit = settings.connect_timeout;
        let bearer = match &settings.token {
            Some(token) => Some(token.bearer(limit).await?),
            None => None,
        };
        let dialed =
            tokio::time::timeout(limit, Self::dial_unbounded(address, settings, cluster, bearer, streams)).await;
        dialed.map_err(|_| format!("no connection within {limit:?}"))?
    }

    async fn dial_unbounded(
        address: &Arc<str>,
        settings: &Settings,
        cluster: Option<ClusterId>,
        bearer: Option<Bearer>,
        streams: Arc<Streams>,
    ) -> Result<Self, String> {
        let begun = Instant::now();
        let mut alert = Alert::default();
        let stream = alert.watch(open_socket(address, settings).await?);
        let round_trips = if cluster.is_some() { 2 } else { 1 };
        streams.answer_due.get_or_init(|| Instant::now() + 2 * round_trips * begun.elapsed());
        let patience = (OFFER_TIMEOUT + 4 * begun.elapsed()).min(settings.connect_timeout / 2);
        let caller = match settings.is_grpc_only {
            true => Caller::begin_http2(address, stream, settings).await,
            false => match tokio::time::timeout(patience, Caller::offer_plain(address, stream, settings)).await {
                Ok(caller) => caller,
                // gRPC needs no answer to begin. So the calls notice a paused node, by their own time-outs.
                Err(_) => {
                    alert = Alert::default();
                    Caller::begin_http2(address, alert.watch(open_socket(address, settings).await?), settings).await
                }
            },
        };
        let (caller, reader) = caller.map_err(|error| alert.text().unwrap_or_else(|| error.to_string()))?;
        let connection = Self {
            address: Arc::clone(address),
            life: Arc::new(Life::new(caller.traffic().clone(), reader)),
            caller,
            is_encrypted: settings.tls.is_some(),
            bearer,
            alert,
            id: random().into(),
            name: settings.name.header(),
            streams,
            is_suspect: Arc::default(),
        };
        connection.ask_for_heartbeats();
        if let Some(cluster) = cluster {
            prove_cluster(&connection, cluster).await?;
        }
        Ok(connection)
    }

    /// This must be the first call, because the heartbeats cover only later ones.
    fn ask_for_heartbeats(&self) {
        let heartbeats = self.begin(Method::Heartbeats, RequestBody::Once(encode(&HeartbeatsRequest {})), None);
        let (in_use, unused) = oneshot::channel();
        self.streams.heartbeats.get_or_init(|| in_use);
        let life = Arc::clone(&self.life);
        tokio::spawn(async move {
            tokio::select! {
                () = life.listen(heartbeats) => {}
                _ = unused => {}
            }
        });
    }

    pub(crate) fn life(&self) -> &Arc<Life> {
        &self.life
    }

    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// Whether new streams may use the connection. They avoid one with a replaced token, because it will be closed.
    pub(crate) fn is_usable(&self) -> bool {
        !self.caller.is_closed()
            && !self.is_suspect.load(Ordering::Relaxed)
            && self.bearer.as_ref().is_none_or(Bearer::is_present)
    }

    /// Keeps new streams off the connection, because a stream on it broke or went silent.
    pub(crate) fn suspect(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
    }

    pub(super) fn streams(&self) -> &Arc<Streams> {
        &self.streams
    }

    /// Reserves room for one stream that carries messages.
    pub(crate) fn lease(&self) -> Lease {
        Lease::new(&self.streams, false)
    }

    /// Reserves room for one stream that carries the cluster map.
    pub(crate) fn map_lease(&self) -> Lease {
        Lease::new(&self.streams, true)
    }

    /// Starts a call. The body is sent from now on, even while the returned future is not polled. Dropping the future
    /// resets the stream.
    pub(crate) fn call(
        &self,
        method: Method,
        body: RequestBody,
        lease: Lease,
    ) -> impl Future<Output = Result<Responses, CallError>> + Send + use<> {
        self.begin(method, body, Some(lease))
    }

    fn begin(
        &self,
        method: Method,
        body: RequestBody,
        lease: Option<Lease>,
    ) -> impl Future<Output = Result<Responses, CallError>> + Send + use<> {
        let alert = self.alert.clone();
        let broken = move |error: Broken| CallError::Connection(alert.text().unwrap_or_else(|| error.to_string()));
        let mut sending = JoinSet::new();
        let response = method.request(&self.address, self.is_encrypted).and_then(|mut request| {
            request.headers_mut().insert(HEARTBEATS_HEADER, self.id.clone());
            request.headers_mut().insert(NAME_HEADER, self.name.clone());
            if let Some(bearer) = &self.bearer {
                request.headers_mut().insert(AUTHORIZATION, bearer.header());
            }
            self.caller.call(request, body, &mut sending).map_err(&broken)
        });
        let life = Arc::clone(&self.life);
        let bearer = self.bearer.clone();
        async move {
            let responses = Responses::new(response?.await.map_err(broken)?, MESSAGE_BYTES_MAX, lease, bearer)?;
            // The body outlives the responses, so that the last requests of a stream reach the node.
            sending.detach_all();
            if !responses.is_covered && !matches!(method, Method::Push | Method::Heartbeats) {
                life.note_uncovered();
            }
            Ok(responses)
        }
    }
}

async fn open_socket(address: &str, settings: &Settings) -> Result<Stream, String> {
    let socket = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
    ON_SOCKET.get().into_iter().for_each(|note| note(&socket));
    socket.set_nodelay(true).map_err(|error| error.to_string())?;
    match &settings.tls {
        Some(tls) => tls.connect(address, socket).await.map_err(|error| format!("TLS: {error}")),
        None => Ok(Stream::Plain(socket)),
    }
}

/// Gets each new connection of this process. The Python package closes them in the child of a fork.
pub static ON_SOCKET: std::sync::OnceLock<fn(&TcpStream)> = std::sync::OnceLock::new();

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
