//! Connects to a peer: opens a TCP connection, identifies this process with a [`Hello`], and starts HTTP/2.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use broky_net::tls::{NodeTls, Stream};
use broky_proto::peer::{Hello, PeerError, Purpose, REPLY_BYTES, Reply};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use thiserror::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::body::Body;

use super::carry::FOR_DATA;
use super::data_links::DataLinks;
use super::locations::Locations;
use super::patience::Patience;
use crate::host::{BoxFuture, Connection, Dialled, connect, into_stream};
use crate::sync::lock;
use crate::timing;

/// Interval of the HTTP/2 pings that detect a dead connection. The pings are only a fallback, because requests have
/// their own, shorter timeouts.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
const WINDOW_BYTES: u32 = 4 << 20;
/// The status names a fault of TLS for this time after the latest dial.
const TLS_FAULT_KEPT: Duration = Duration::from_secs(15);

/// Why a peer cannot be reached.
#[derive(Debug, Error)]
pub enum DialError {
    /// Nothing listens on the port: the process is gone.
    #[error("connection refused")]
    Refused,
    /// The peer does not answer. It may be dead, paused or cut off.
    #[error("no answer within {0:?}")]
    Silent(Duration),
    /// A node answers, but rejects this connection.
    #[error("refused: {0:?}")]
    Reply(Reply),
    /// The answer does not come from a broky node of this version.
    #[error("no peer answers there: {0}")]
    Stranger(#[from] PeerError),
    /// The connection broke, there is no route, or the address does not resolve. This does not prove that the process
    /// is gone. For example, the name of a running container stops resolving when the container loses its network.
    #[error(transparent)]
    Io(io::Error),
    /// TLS failed: one node rejects the other's certificate, or the peer does not use TLS. The peer has answered, so it
    /// is alive.
    #[error("TLS: {0}")]
    Tls(io::Error),
    /// The HTTP/2 handshake with the peer failed.
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

impl DialError {
    /// Whether this error proves that the dialled process is gone. Either nothing listens at its address, or another
    /// process does.
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Refused | Self::Reply(Reply::NotMe))
    }

    /// Describes how the peer's TLS settings differ, in words that follow its address. `None` for other errors.
    pub(crate) fn tls_fault(&self) -> Option<String> {
        match self {
            Self::Reply(Reply::Encrypted) => Some("requires TLS, and this node has no --tls".to_owned()),
            Self::Tls(error) => Some(format!("accepts no TLS connection from this node: {error}")),
            _ => None,
        }
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // Treat a reset as a refusal: when a process exits, the kernel resets all connections that were not
            // accepted yet.
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Self::Refused,
            // The TLS library reports its errors with this kind.
            io::ErrorKind::InvalidData => Self::Tls(error),
            _ => Self::Io(error),
        }
    }
}

/// The path of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// Straight to the peer.
    Direct,
    /// Through a third node.
    Detour,
}

/// An HTTP/2 connection to a peer. Clones are handles to the same connection.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    sender: SendRequest<Body>,
    closed: watch::Receiver<bool>,
}

impl Link {
    /// A handle that reports the end of the connection. It does not keep the connection open.
    pub(crate) fn ending(&self) -> Ending {
        Ending(self.closed.clone())
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed() || *self.closed.borrow()
    }
}

/// Reports the end of a [`Link`].
#[derive(Clone, Debug)]
pub(crate) struct Ending(watch::Receiver<bool>);

impl Ending {
    /// Waits until the connection has ended.
    pub(crate) async fn reached(&mut self) {
        let _ = self.0.wait_for(|closed| *closed).await;
    }

    pub(crate) fn is_of(&self, link: &Link) -> bool {
        self.0.same_channel(&link.closed)
    }
}

impl tower_service::Service<Request<Body>> for Link {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.sender.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.sender.send_request(request))
    }
}

/// Opens connections to the peer ports of other nodes. Clones share their knowledge of the peers.
#[derive(Clone, Debug, Default)]
pub struct Dialler {
    /// The certificate of this node. `None` when the connections between nodes use no TLS.
    tls: Option<Arc<NodeTls>>,
    /// The addresses whose latest dial has failed in TLS, each with the time and the cause.
    tls_faults: Arc<Mutex<BTreeMap<String, (Instant, String)>>>,
    pub(crate) locations: Arc<Locations>,
    pub(crate) patience: Patience,
    /// The workers add their replication links here.
    pub data_links: DataLinks,
}

impl Dialler {
    pub(crate) fn new(tls: Option<Arc<NodeTls>>) -> Self {
        Self { tls, ..Self::default() }
    }

    /// A sentence for each address that this node cannot use because of TLS.
    pub(crate) fn tls_faults(&self) -> Vec<String> {
        let faults = lock(&self.tls_faults);
        let recent = faults.iter().filter(|(_, (at, _))| at.elapsed() < TLS_FAULT_KEPT);
        recent.map(|(address, (_, fault))| format!("{address} {fault}")).collect()
    }

    fn note_tls_fault(&self, address: &str, fault: Option<String>) {
        let mut faults = lock(&self.tls_faults);
        faults.retain(|known, (at, _)| known != address && at.elapsed() < TLS_FAULT_KEPT);
        faults.extend(fault.map(|fault| (address.to_owned(), (Instant::now(), fault))));
    }

    /// The time limit for connecting to `address`. It is `usual`, or longer while that peer answers slowly.
    #[must_use]
    pub fn limit(&self, address: &str, usual: Duration) -> Duration {
        self.patience.limit(address, usual)
    }

    /// Connects to a peer for the data plane, and exchanges the hello. When the peer does not answer soon, also asks the
    /// nodes at `vias` to carry the connection. `usual` is the time for a direct connection.
    ///
    /// # Errors
    /// The error of the direct attempt, when no attempt succeeds.
    pub fn greet_around<'a>(
        &'a self,
        address: &'a str,
        hello: &'a Hello,
        vias: &'a [String],
        usual: Duration,
    ) -> BoxFuture<'a, Result<(Stream, Way), DialError>> {
        Box::pin(async move {
            let limit = self.limit(address, usual);
            let mut detours = JoinSet::new();
            for via in vias {
                let via = via.clone();
                let dialler = self.clone();
                let hello = *hello;
                detours.spawn(async move {
                    tokio::time::sleep(limit / 4).await;
                    let detour = Hello { purpose: Purpose::Detour, shard: FOR_DATA, ..hello };
                    tokio::time::timeout(limit * 3 / 2, dialler.greet_through(&via, &detour, &hello)).await.ok()?.ok()
                });
            }
            let mut around = async || loop {
                if let Ok(Some(stream)) = detours.join_next().await? {
                    return Some((into_stream(stream).ok()?, Way::Detour));
                }
            };
            let direct = tokio::select! {
                biased;
                direct = tokio::time::timeout(limit, self.greet(address, hello)) => direct,
                Some(found) = around() => return Ok(found),
            };
            match direct.unwrap_or(Err(DialError::Silent(limit))) {
                Err(error @ (DialError::Silent(_) | DialError::Io(_))) => around().await.ok_or(error),
                answered => Ok((into_stream(answered?)?, Way::Direct)),
            }
        })
    }

    async fn greet_through(&self, via: &str, detour: &Hello, hello: &Hello) -> Result<Connection, DialError> {
        // `encrypt` starts a second TLS session, with the peer, inside the session with `via`. So `via` cannot
        // decrypt the bytes that it forwards. Without TLS, `encrypt` does nothing.
        let mut stream = encrypt(self.greet(via, detour).await?, self.tls.as_deref()).await?;
        greet_over(&mut stream, hello).await?;
        Ok(stream)
    }

    /// Connects to a peer, sends the hello, and reads the answer. The hello names the two processes and the purpose of
    /// the connection. With TLS, all this is encrypted.
    ///
    /// # Errors
    /// See [`DialError`].
    pub(crate) async fn greet(&self, address: &str, hello: &Hello) -> Result<Connection, DialError> {
        loop {
            let location = self.locations.of(address);
            tokio::select! {
                greeted = self.greet_either(address, location.as_deref(), hello) => {
                    self.note_tls_fault(address, greeted.as_ref().err().and_then(DialError::tls_fault));
                    return greeted;
                }
                () = self.locations.moved(address, location.as_deref()) => {}
            }
        }
    }

    /// Dials the peer's location. When that fails or takes long, also dials its published address. Only the error of
    /// the published address counts, because the location can be that of an earlier process.
    async fn greet_either(
        &self,
        address: &str,
        location: Option<&str>,
        hello: &Hello,
    ) -> Result<Connection, DialError> {
        let Some(location) = location else { return self.greet_at(address, hello).await };
        let mut located = std::pin::pin!(self.greet_at(location, hello));
        let named = async {
            let socket = connect(address).await?;
            let is_elsewhere = socket.peer.to_string() != location;
            let stream = self.greet_on(socket, hello).await?;
            // The wanted process has answered at another socket. It is of a version that does not report its socket.
            if is_elsewhere && hello.to.is_some() {
                self.locations.forget(address, location);
            }
            Ok(stream)
        };
        match tokio::time::timeout(self.limit(address, timing::HEAD_START), &mut located).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(_)) => return named.await,
            Err(_) => {}
        }
        let mut named = std::pin::pin!(named);
        tokio::select! {
            greeted = &mut located => if greeted.is_ok() { greeted } else { named.await },
            greeted = &mut named => match greeted {
                Ok(stream) => Ok(stream),
                Err(error) => located.await.map_err(|_| error),
            },
        }
    }

    async fn greet_at(&self, address: &str, hello: &Hello) -> Result<Connection, DialError> {
        self.greet_on(connect(address).await?, hello).await
    }

    async fn greet_on(&self, socket: Dialled, hello: &Hello) -> Result<Connection, DialError> {
        self.locations.note_local(socket.local);
        let mut stream = encrypt(socket.connection, self.tls.as_deref()).await?;
        greet_over(&mut stream, hello).await?;
        Ok(stream)
    }

    /// Connects to a peer, exchanges the hello, and begins HTTP/2, all within the [limit](Self::limit) for `usual`.
    pub(crate) async fn dial(&self, address: &str, hello: &Hello, usual: Duration) -> Result<Link, DialError> {
        let limit = self.limit(address, usual);
        let dialling = async { begin(self.greet(address, hello).await?).await };
        tokio::time::timeout(limit, dialling).await.unwrap_or(Err(DialError::Silent(limit)))
    }

    /// Connects to a peer through the process at `via`. Sends `detour` to that process to request forwarding, and then
    /// `hello` to the peer. Returns `None` on failure, which does not prove that the peer is dead.
    pub(crate) async fn dial_through(&self, via: &str, detour: &Hello, hello: &Hello, usual: Duration) -> Option<Link> {
        let dialling = async { begin(self.greet_through(via, detour, hello).await?).await };
        match tokio::time::timeout(self.limit(via, usual), dialling).await {
            Ok(Ok(link)) => Some(link),
            Ok(Err(error)) => {
                tracing::debug!(%error, via, "no detour");
                None
            }
            Err(_) => None,
        }
    }
}

/// Begins HTTP/2 on a connection on which both sides have exchanged the hello.
async fn begin(stream: Connection) -> Result<Link, DialError> {
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .keep_alive_interval(KEEP_ALIVE)
        .handshake(TokioIo::new(stream))
        .await?;
    let (closing, closed) = watch::channel(false);
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a peer connection ended");
        }
        closing.send_replace(true);
    });
    Ok(Link { sender, closed })
}

async fn encrypt(stream: Connection, tls: Option<&NodeTls>) -> Result<Connection, DialError> {
    let Some(tls) = tls else { return Ok(stream) };
    match tls.connect_peer(into_stream(stream)?).await {
        // The peer closed the connection without an answer: its process is ending.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(DialError::Refused),
        outcome => Ok(Box::new(outcome?)),
    }
}

async fn greet_over(stream: &mut Connection, hello: &Hello) -> Result<(), DialError> {
    stream.write_all(&hello.encode()).await?;
    stream.flush().await?;
    let mut reply = [0; REPLY_BYTES];
    match stream.read_exact(&mut reply).await {
        Ok(_) => {}
        // The peer closed the connection without an answer: its process is ending.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(DialError::Refused),
        Err(error) => return Err(error.into()),
    }
    match Reply::decode(&reply)? {
        Reply::Ok => Ok(()),
        reply => Err(DialError::Reply(reply)),
    }
}
