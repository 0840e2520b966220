//! The connections of clients.

use std::cell::RefCell;
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::access::{Access, CountedConnection, Credential, User};
use crate::gateway::grpc::standard::StandardServices;
use broky_net::port::Permit;
use broky_net::tls::NodeTls;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, TopologyResponse};
use http::HeaderMap;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use slab::Slab;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::request_bytes::RequestBytes;
use super::stop::Stop;
use super::{OnDrop, StopWatch, Worker, WorkerConfig};
use crate::gateway::grpc::{ClientService, SmallFrames};
use crate::gateway::sniff::{Replayed, Sniffed, sniff};
use broky_net::handshakes::Handshakes;
use tokio::task::spawn_local;

/// Lets hyper run its tasks on the worker's own thread.
#[derive(Clone, Copy)]
pub(crate) struct LocalExecutor;

impl<F> Executor<F> for LocalExecutor
where
    F: Future<Output = ()> + 'static,
{
    fn execute(&self, future: F) {
        spawn_local(future);
    }
}

/// Time that a client has to send the HTTP/2 preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many bytes a client may send on one stream before the node reads them.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// How many bytes a client may send on all streams of a connection together before the node reads them. This is much
/// more than one stream may send. So a stream that the node does not read leaves room for the other streams.
///
/// The window must also be large because of the h2 library's protection against floods of small frames. For each unread
/// frame of n < 256 bytes, h2 counts a penalty of 256 - n bytes. It closes the connection when the penalties exceed
/// half of this window, or 64 MiB. A stream window full of the smallest pushes (10 bytes) counts as 12.3 MiB, so a
/// connection survives five such streams.
const CONNECTION_WINDOW_BYTES: u32 = 128 << 20;
/// The largest HTTP/2 frame. A batch that fits into one frame arrives in one piece, so the node need not join its
/// parts.
const FRAME_BYTES_MAX: u32 = 1 << 20;
const STREAMS_MAX: u32 = 1024;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// When this many bytes of a stream wait for the socket, the transport does not poll the stream for more.
const SEND_BUFFER_BYTES: usize = 256 << 10;
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// When a client does not answer a ping for this long, the node closes the connection. The time is long enough for a
/// subscriber that is briefly suspended, for example by a debugger or a closed laptop lid.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(40);
const RESETS_PENDING_MAX: usize = 20;
const RESETS_OF_OURS_MAX: usize = 256;
/// How often a worker checks whether the node has reloaded the access file.
const USERS_PERIOD: Duration = Duration::from_secs(1);
/// How many different users may make calls on one connection.
const USERS_MAX: usize = 4_096;

/// Identifies a client connection of a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ConnectionId(usize);

/// An open client connection.
#[derive(Default)]
struct Connection {
    /// Aborts the task that serves the connection. Set right after the task was spawned.
    task: Option<AbortHandle>,
    /// The client's address. `None` when the system does not report it.
    client: Option<SocketAddr>,
    is_encrypted: bool,
    /// The name in the client's certificate.
    certificate: Option<String>,
    /// The credentials that calls on this connection have used, each with its user. Most connections use only one
    /// credential.
    users: Vec<(Credential, Arc<User>)>,
    /// One guard for each user that has a connection limit. The guard counts this connection towards that limit.
    counted: Vec<CountedConnection>,
}

/// The client connections of a worker, and the state that their calls share.
pub(crate) struct Clients {
    connections: RefCell<Slab<Connection>>,
    /// The cluster map in the form that clients get.
    pub(crate) topology: watch::Receiver<TopologyResponse>,
    standard: StandardServices,
    pub(crate) stop: Rc<Stop>,
    /// Counts the bytes of partly received gRPC messages against a limit.
    pub(crate) incomplete: RequestBytes,
    /// The certificate of this node. `None` without TLS.
    tls: Option<Arc<NodeTls>>,
    handshakes: Handshakes,
    pub(crate) access: Arc<Access>,
}

impl Clients {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        Self {
            connections: RefCell::default(),
            topology: config.topology.clone(),
            standard: config.standard.clone(),
            stop: Rc::default(),
            incomplete: RequestBytes::new(config.shard.memory_bytes),
            tls: config.tls.clone(),
            handshakes: Handshakes::new(config.shard.shards.into()),
            access: config.access.clone(),
        }
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.borrow().len()
    }

    /// The address of a client. `None` when the system does not report it.
    pub(super) fn address(&self, connection: ConnectionId) -> Option<SocketAddr> {
        self.connections.borrow().get(connection.0)?.client
    }

    fn note_certificate(&self, connection: ConnectionId, stream: &Replayed) {
        if let Some(connection) = self.connections.borrow_mut().get_mut(connection.0) {
            (connection.is_encrypted, connection.certificate) = (stream.is_encrypted(), stream.client_name());
        }
    }

    /// Identifies the user behind a call.
    pub(crate) fn identify(&self, connection: ConnectionId, headers: &HeaderMap) -> Result<Arc<User>, Refusal> {
        let mut connections = self.connections.borrow_mut();
        let Some(connection) = connections.get_mut(connection.0) else {
            return Err(Refusal::new(ErrorCode::ShuttingDown, "the connection is closing"));
        };
        let credential = self.access.credential(connection.is_encrypted, connection.certificate.as_deref(), headers);
        if let Some((_, user)) = connection.users.iter().find(|(known, _)| *known == credential) {
            return Ok(user.clone());
        }
        let user = self.access.identify(&credential)?;
        // A proxy can send the calls of many users on one connection. `users` must list them all, so that the node can
        // close the connection when an operator removes any of them. So when the list is full, reject the call instead
        // of evicting an entry.
        if connection.users.len() >= USERS_MAX {
            let reason = format!("this connection has served {USERS_MAX} users: open another one");
            return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
        }
        if let Some(meter) = &user.meter
            && !connection.counted.iter().any(|counted| counted.is_of(meter))
        {
            connection.counted.push(self.access.count_connection(&user, meter)?);
        }
        connection.users.push((credential, user.clone()));
        Ok(user)
    }

    /// Closes the connections of removed users, and of users with new permissions. Their clients connect again.
    fn cut_changed_users(&self) {
        let is_same = |(credential, user): &(Credential, Arc<User>)| {
            self.access.identify(credential).is_ok_and(|now| now == *user)
        };
        for (_, connection) in self.connections.borrow().iter() {
            if !connection.users.iter().all(is_same) {
                connection.task.iter().for_each(AbortHandle::abort);
            }
        }
    }

    /// Closes a connection, and drops the data that waits to be sent on it.
    pub(super) fn cut(&self, connection: Option<ConnectionId>) {
        let connections = self.connections.borrow();
        if let Some(task) = connection.and_then(|id| connections.get(id.0)?.task.as_ref()) {
            task.abort();
        }
    }
}

impl Worker {
    /// Closes the connections of removed or changed users after each reload of the access file.
    pub(super) async fn keep_checking_users(self: Rc<Self>) {
        let mut version = self.clients.access.version();
        while self.clients.access.can_change() {
            tokio::time::sleep(USERS_PERIOD).await;
            let newest = self.clients.access.version();
            if std::mem::replace(&mut version, newest) != newest {
                self.clients.cut_changed_users();
            }
        }
    }

    /// Serves a connection until it ends.
    pub(super) fn serve(self: &Rc<Self>, stream: TcpStream, mut permit: Permit) {
        let connection = Connection { client: stream.peer_addr().ok(), ..Connection::default() };
        let id = ConnectionId(self.clients.connections.borrow_mut().insert(connection));
        let worker = self.clone();
        let task = spawn_local(async move {
            let _guard = OnDrop(|| drop(worker.clients.connections.borrow_mut().try_remove(id.0)));
            let Ok(stream) = tokio::net::TcpStream::from_std(stream) else { return };
            let tls = worker.clients.tls.clone();
            let sniffed = pin!(sniff(stream, tls.as_deref(), &worker.clients.handshakes));
            match permit.first_request(PREFACE_TIMEOUT, sniffed).await {
                Some(Sniffed::Http2(stream)) => {
                    worker.clients.note_certificate(id, &stream);
                    // `Box::pin` allocates the large HTTP/2 state only now that the preface has arrived. Without it,
                    // that state would be part of this task, and every silent connection would occupy the memory.
                    Box::pin(worker.serve_http2(stream, id, permit)).await;
                }
                Some(Sniffed::Other) => tracing::debug!("a connection did not begin as HTTP/2"),
                Some(Sniffed::Refused(error)) => match permit.port().note_failed_handshake(&error.to_string()) {
                    true => tracing::warn!(client = ?worker.clients.address(id), %error, "a client cannot connect"),
                    false => tracing::debug!(%error, "a client cannot connect"),
                },
                Some(Sniffed::Late) => permit.note_timeout(),
                Some(Sniffed::Silent) | None => tracing::debug!("a connection sent nothing"),
            }
        });
        if let Some(connection) = self.clients.connections.borrow_mut().get_mut(id.0) {
            connection.task = Some(task.abort_handle());
        }
    }

    async fn serve_http2(self: &Rc<Self>, stream: Replayed, id: ConnectionId, mut permit: Permit) {
        let revoked = permit.revoked();
        let service = ClientService {
            worker: self.clone(),
            connection: id,
            permit: Rc::new(permit),
            small: SmallFrames::default(),
            standard: self.clients.standard.clone(),
        };
        let connection = http2::Builder::new(LocalExecutor)
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .max_pending_accept_reset_streams(RESETS_PENDING_MAX)
            .max_local_error_reset_streams(RESETS_OF_OURS_MAX)
            .keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        let stop = StopWatch::new(self.clients.stop.clone());
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            // The port is at its limit of connections, and the client has made no call. So this connection closes in
            // favour of a new connection.
            () = revoked => return,
            () = std::future::poll_fn(|cx| stop.poll(cx)) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection broke");
        }
    }
}
