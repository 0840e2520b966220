//! The peer port: accepts connections of other nodes and routes them by their purpose.

use std::convert::Infallible;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broky_net::owner;
use broky_net::port::{Permit, Port};
use broky_net::tls::{Detached, NodeTls, Stream, begins_with_tls};
use broky_proto::id::Member;
use broky_proto::peer::{HELLO_BYTES, Hello, PeerError, Purpose, Reply};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tonic::body::Body;
use tower_service::Service;

use super::carry::{CARRIED_MAX, FOR_DATA, carry};
use crate::host::{Connection, Listener, Pipe, into_stream};

/// A peer must send its first message, the hello, within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How many bytes [`turn_away`] reads. Enough for the longest message that a peer sends first: the TLS `ClientHello`.
const FIRST_BYTES_MAX: usize = 4 << 10;
/// After this much silence, a ping checks whether the peer still lives.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(40);
const STREAMS_MAX: u32 = 256;
const WINDOW_BYTES: u32 = 4 << 20;
const HEADER_BYTES_MAX: u32 = 16 << 10;

/// Counters of the peer port.
#[derive(Debug)]
pub struct PeerStats {
    /// The port's own limits and counters.
    pub port: Arc<Port>,
    /// Connections accepted.
    pub accepted: AtomicU64,
    /// Connections that sent no valid hello in time, or that this node closed because of the port's connection limit.
    pub bad: AtomicU64,
    /// Connections rejected after a valid hello. For example, the sender is in another cluster, is an outdated
    /// incarnation of its node, or wants to reach another process.
    pub refused: AtomicU64,
    /// Detours: connections that this node carries between two nodes that do not reach each other.
    pub carried: AtomicU64,
    /// Comparisons of this node's cluster map with that of a peer.
    pub comparisons: AtomicU64,
    /// Number of times that this node got a newer cluster map by comparing its map with a peer's.
    pub newer_maps: AtomicU64,
}

impl Default for PeerStats {
    fn default() -> Self {
        let count = AtomicU64::default;
        Self {
            port: Port::peers(),
            accepted: count(),
            bad: count(),
            refused: count(),
            carried: count(),
            comparisons: count(),
            newer_maps: count(),
        }
    }
}

/// A connection that carries data between the shards of two nodes.
#[derive(Debug)]
pub struct DataConnection {
    /// The connection's byte stream. The control thread has already read `hello` from it, but no later bytes.
    pub stream: Detached,
    /// The first message of the connection. It identifies the dialling process and the process that it wants to reach.
    pub hello: Hello,
    /// Counts the connection towards the peer port's connection limit. Drop the permit when the connection has closed.
    pub permit: Permit,
}

/// Decides which connections the peer port accepts.
pub(crate) trait Gate: Send + Sync + 'static {
    /// Accepts or rejects a connection by its first message, the hello.
    fn admit(&self, hello: &Hello) -> Reply;

    /// Answers the raft leader's one-byte heartbeats ([`Purpose::Pulse`]) until the connection ends.
    fn answer_pulses(self: Arc<Self>, stream: Connection) -> impl Future<Output = ()> + Send;

    /// The address of `member`'s peer port. `None` if this incarnation is not in the cluster map.
    fn place_of(&self, member: Member) -> Option<String>;

    /// Records this host's end of a connection from a peer.
    fn note_local(&self, local: SocketAddr);
}

/// Accepts connections of peers for ever. `service` handles the requests on control plane connections.
pub(crate) async fn accept_peers<G, S>(
    listener: Listener,
    tls: Option<Arc<NodeTls>>,
    is_private: bool,
    gate: Arc<G>,
    service: S,
    data: mpsc::UnboundedSender<DataConnection>,
    stats: Arc<PeerStats>,
) where
    G: Gate,
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    let detours = [CARRIED_MAX, stats.port.stats().open_max / 8].map(Semaphore::new);
    let router = Arc::new(Router { gate, service, data, stats, detours });
    match listener {
        Listener::Tcp(listener) => loop {
            let (socket, permit) = router.stats.port.accept(&listener).await;
            let permit = permit.filter(|_| !is_private || is_of_own_user(&socket, &router.stats.port));
            tokio::spawn(router.clone().handle_socket(socket, permit, tls.clone()));
        },
        Listener::Simulated(_, mut arrivals) => {
            while let Some(mut connection) = arrivals.recv().await {
                let router = router.clone();
                tokio::spawn(async move {
                    if let Ok((Ok(hello), Reply::Ok)) = answer_hello(&mut connection, |it| router.gate.admit(it)).await
                    {
                        router.route(connection, hello, None).await;
                    }
                });
            }
        }
    }
}

/// Whether the system tells which user connects to the port at this address. Logs a warning if it does not.
pub(crate) fn can_tell_users(bound: SocketAddr) -> bool {
    let is_known = owner::is_known(bound);
    if !is_known {
        tracing::warn!("every user of this machine can join as a node, and read all messages: give --tls");
    }
    is_known
}

/// Whether the dialler runs as this process's user or as root. Both can read the node's memory anyway.
fn is_of_own_user(socket: &TcpStream, port: &Port) -> bool {
    let found = socket.peer_addr().and_then(|dialler| owner::of_dialler(dialler, socket.local_addr()?));
    let Ok(Some(user)) = found else { return false };
    let is_own = user == 0 || user == rustix::process::geteuid().as_raw();
    if !is_own && port.note_failed_handshake("another user") {
        tracing::warn!(user, "another user's program may not connect as a node: that needs --tls or --insecure");
    }
    is_own
}

/// Passes each accepted connection to the part that serves its purpose.
struct Router<G, S> {
    gate: Arc<G>,
    service: S,
    data: mpsc::UnboundedSender<DataConnection>,
    stats: Arc<PeerStats>,
    /// The room for detours of the control plane, and for those of the data plane.
    detours: [Semaphore; 2],
}

impl<G, S> Router<G, S>
where
    G: Gate,
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    async fn handle_socket(self: Arc<Self>, socket: TcpStream, permit: Option<Permit>, tls: Option<Arc<NodeTls>>) {
        self.stats.accepted.fetch_add(1, Ordering::Relaxed);
        let Some(mut permit) = permit else {
            self.stats.bad.fetch_add(1, Ordering::Relaxed);
            return turn_away(socket.as_fd().try_clone_to_owned());
        };
        let local = socket.local_addr();
        let Some((stream, hello)) = greet(socket, tls.as_deref(), &mut permit, &*self.gate, &self.stats).await else {
            return;
        };
        permit.note_request();
        local.into_iter().for_each(|local| self.gate.note_local(local));
        self.route(Box::new(stream), hello, Some(permit)).await;
    }

    /// A simulated connection has no permit.
    async fn route(&self, stream: Connection, hello: Hello, permit: Option<Permit>) {
        match hello.purpose {
            Purpose::Control => serve(stream, hello, self.service.clone()).await,
            Purpose::Data | Purpose::Shared => {
                if let Some(permit) = permit {
                    hand_on(stream, hello, permit, &self.data);
                }
            }
            Purpose::Pulse => self.gate.clone().answer_pulses(stream).await,
            Purpose::Detour => {
                let place = hello.to.and_then(|to| self.gate.place_of(to));
                let [for_control, for_data] = &self.detours;
                let detours = if hello.shard == FOR_DATA { for_data } else { for_control };
                // When the target is unknown or too many detours are open, the connection closes. The node that
                // dialled then tries to reach the target through another node.
                if let (Some(place), Ok(_turn)) = (place, detours.try_acquire()) {
                    carry(stream, &place, &self.stats.carried).await;
                }
            }
        }
    }
}

/// Answers `Busy` on a connection that is about to be closed, because the port is full or the hello came too late.
///
/// The dialling node treats a close without an answer like a refused connection, and would report this process as dead.
/// A node that uses TLS cannot decode the unencrypted answer, but its TLS error also shows that this process is alive.
fn turn_away(socket: io::Result<OwnedFd>) {
    let Ok(mut socket) = socket.map(std::net::TcpStream::from) else { return };
    // Read first: if a socket is closed with unread bytes, the system resets the connection, and the answer is lost.
    // The socket is in non-blocking mode, so neither call waits.
    let _ = socket.read(&mut [0; FIRST_BYTES_MAX]);
    let _ = socket.write(&Reply::Busy.encode());
}

/// Reads the hello of a new connection and answers it. Returns `None` when this node rejects the connection.
async fn greet(
    socket: TcpStream,
    tls: Option<&NodeTls>,
    permit: &mut Permit,
    gate: &impl Gate,
    stats: &PeerStats,
) -> Option<(Stream, Hello)> {
    // Duplicate the socket, because the `greeting` future owns the original. That future is dropped on a timeout, or
    // when the port needs room for a new connection. The duplicate then carries the answer `Busy`.
    let spare = socket.as_fd().try_clone_to_owned();
    let greeting = async {
        let has_begun_tls = begins_with_tls(&socket).await?;
        if has_begun_tls && tls.is_none() && stats.port.note_failed_handshake("unexpected TLS") {
            tracing::warn!("a node with TLS tries to connect to this node, which has no --tls");
        }
        let mut stream = match tls.filter(|_| has_begun_tls) {
            Some(tls) => tls.accept_peer(socket).await?,
            None => Stream::Plain(socket),
        };
        let admit = |hello: &Hello| if tls.is_some() && !has_begun_tls { Reply::Encrypted } else { gate.admit(hello) };
        let (hello, reply) = answer_hello(&mut stream, admit).await?;
        io::Result::Ok((stream, hello, reply))
    };
    match permit.first_request(HELLO_TIMEOUT, greeting).await {
        Some(Ok((stream, Ok(hello), Reply::Ok))) => return Some((stream, hello)),
        Some(Ok((_, Ok(hello), reply))) => {
            stats.refused.fetch_add(1, Ordering::Relaxed);
            if reply == Reply::Encrypted && stats.port.note_failed_handshake("no TLS") {
                tracing::warn!("a node without --tls tries to connect to this node, which requires TLS");
            }
            tracing::debug!(?hello, ?reply, "a peer was refused");
        }
        Some(Ok((_, Err(error), _))) => {
            stats.bad.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(%error, "a connection to the peer port is no peer's");
        }
        Some(Err(error)) => {
            stats.bad.fetch_add(1, Ordering::Relaxed);
            if error.kind() == io::ErrorKind::InvalidData && stats.port.note_failed_handshake(&error.to_string()) {
                tracing::warn!(%error, "a connection to the port for other nodes failed in TLS");
            }
        }
        None => {
            stats.bad.fetch_add(1, Ordering::Relaxed);
            turn_away(spare);
        }
    }
    None
}

async fn answer_hello(
    stream: &mut impl Pipe,
    admit: impl FnOnce(&Hello) -> Reply,
) -> io::Result<(Result<Hello, PeerError>, Reply)> {
    let mut bytes = [0; HELLO_BYTES];
    stream.read_exact(&mut bytes).await?;
    let hello = Hello::decode(&bytes);
    let reply = hello.map_or_else(Reply::from, |hello| admit(&hello));
    stream.write_all(&reply.encode()).await?;
    stream.flush().await?;
    Ok((hello, reply))
}

fn hand_on(stream: Connection, hello: Hello, permit: Permit, data: &mpsc::UnboundedSender<DataConnection>) {
    match into_stream(stream).and_then(Stream::detach) {
        // The send fails when the data plane has not started or has ended. The connection then closes.
        Ok(stream) => drop(data.send(DataConnection { stream, hello, permit })),
        Err(error) => tracing::debug!(%error, "a peer's connection cannot be handed on"),
    }
}

async fn serve<S>(stream: Connection, hello: Hello, service: S)
where
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(hello);
        service.clone().call(request)
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a peer's connection broke");
    }
}
