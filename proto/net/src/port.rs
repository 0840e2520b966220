//! Limits for the connections that each port accepts.
//!
//! Every port has a share of the process's descriptors, so that one port cannot starve another.
//!
//! A connection is *unused* until its first request: a call, the hello of another node, or an HTTP request. A full port
//! closes its oldest unused connection to make room for a new one. So unused connections cannot lock clients out. A
//! port never closes a used connection to make room.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};

use crate::log_limit::{LogLimit, LogLimitPerCause};

/// How an operator gives a node more file descriptors. `broky serve` raises its soft limit itself.
pub const MORE_FILES: &str = "raise the hard limit (ulimit -n, LimitNOFILE= of systemd, --ulimit nofile= of Docker)";

/// The node reserves a quarter of its file descriptors for uses other than client connections. These two constants
/// bound the size of this reserve.
const FILES_RESERVED_MIN: usize = 128;
const FILES_RESERVED_MAX: usize = 4096;
/// How many connections the admin port may have. With few descriptors, the limit is lower.
const ADMIN_MAX: usize = 64;
/// How many connections to the peer port may be waiting for their first message, the hello.
const UNUSED_PEERS_MAX: usize = 64;
/// How long a new connection waits for a free slot on a full port. The port frees a slot by closing the oldest
/// connection that has sent no request.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// Pause before the next attempt to accept a connection, when the system has no descriptor or memory for one.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(50);
const BACKLOG: i32 = 4096;

/// Binds a listener to `address`.
pub fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Without this option, `bind` would fail after a restart while connections of the old process are in `TIME_WAIT`.
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        // With this, `[::]` also serves IPv4, whatever the system's default. Some systems cannot do that.
        let _ = socket.set_only_v6(false);
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Locks a mutex whose data stays consistent when a thread panics.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How many file descriptors this process may have open.
pub fn files_max() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

/// How many client connections the file descriptors of this process allow.
pub fn clients_max() -> usize {
    Shares::of(files_max()).clients
}

/// How many connections each port may have open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Shares {
    clients: usize,
    peers: usize,
    admin: usize,
}

impl Shares {
    /// Divides `files`, the process's limit of open files, among the ports.
    fn of(files: usize) -> Self {
        let reserved = (files / 4).clamp(FILES_RESERVED_MIN, FILES_RESERVED_MAX);
        // The peer port may use all reserved descriptors, although the admin port needs some of them too. Only nodes
        // can take that many: `UNUSED_PEERS_MAX` limits the connections that have not identified themselves as a node.
        Self { clients: files.saturating_sub(reserved).max(1), peers: reserved, admin: ADMIN_MAX.min(reserved / 4) }
    }
}

/// Counters of one port.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PortStats {
    /// Connections accepted.
    pub accepted: u64,
    /// Connections closed because the port was full.
    pub refused: u64,
    /// Connections closed because their first request did not come in time.
    pub timed_out: u64,
    /// Connections that failed in the TLS handshake, or on which only one side used TLS.
    pub failed_handshakes: u64,
    /// Connections open now.
    pub open: usize,
    /// How many connections may be open at the same time.
    pub open_max: usize,
}

/// The connections of one port, and their limits.
#[derive(Debug)]
pub struct Port {
    name: &'static str,
    open_max: usize,
    /// Whether `open_max` would be higher with more file descriptors.
    lacks_files: bool,
    /// The limit for open connections that have sent no request yet.
    unused_max: usize,
    state: Mutex<State>,
    /// Notified when a connection has closed.
    closed: Notify,
    accepted: AtomicU64,
    refused: AtomicU64,
    timed_out: AtomicU64,
    failed_handshakes: AtomicU64,
    /// Limits the log lines about failed handshakes.
    complaints: LogLimitPerCause,
    /// Limits the log lines about a full port.
    full_warnings: LogLimit,
    /// Limits the log lines about errors of the listener.
    accept_warnings: LogLimit,
}

#[derive(Debug, Default)]
struct State {
    open: usize,
    next: u64,
    /// The connections that have sent no request yet, oldest first. To close one of them and make room for a new
    /// connection, send on its channel.
    unused: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Port {
    /// The port that clients connect to. `unused_max` limits the connections that have sent no request yet.
    pub fn clients(unused_max: usize) -> Arc<Self> {
        Self::new("client", clients_max(), unused_max, true)
    }

    /// The port that other nodes connect to.
    pub fn peers() -> Arc<Self> {
        let max = Shares::of(files_max()).peers;
        Self::new("peer", max, UNUSED_PEERS_MAX, max < FILES_RESERVED_MAX)
    }

    /// The admin port.
    pub fn admin() -> Arc<Self> {
        let max = Shares::of(files_max()).admin;
        Self::new("admin", max, max, max < ADMIN_MAX)
    }

    /// A port that allows `open_max` connections in total. `unused_max` limits the connections that have sent no
    /// request yet.
    fn new(name: &'static str, open_max: usize, unused_max: usize, lacks_files: bool) -> Arc<Self> {
        Arc::new(Self {
            name,
            open_max,
            lacks_files,
            unused_max,
            state: Mutex::default(),
            closed: Notify::new(),
            accepted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            timed_out: AtomicU64::new(0),
            failed_handshakes: AtomicU64::new(0),
            complaints: LogLimitPerCause::default(),
            full_warnings: LogLimit::default(),
            accept_warnings: LogLimit::default(),
        })
    }

    /// Accepts the next connection, and returns it with its permit to be open. When the port is full, there is no
    /// permit, and the caller must close the connection.
    pub async fn accept(self: &Arc<Self>, listener: &TcpListener) -> (TcpStream, Option<Permit>) {
        let stream = loop {
            match listener.accept().await {
                Ok((stream, _)) => break stream,
                Err(error) => {
                    self.warn_of_error(&error);
                    tokio::time::sleep(EXHAUSTED_PAUSE).await;
                }
            }
        };
        // This fails only on a connection that is broken already. The first read then reports the error.
        let _ = stream.set_nodelay(true);
        self.accepted.fetch_add(1, Ordering::Relaxed);
        let permit = self.permit().await;
        if permit.is_none() {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        (stream, permit)
    }

    /// Counts a failed TLS handshake. Returns whether the caller should log this cause now.
    pub fn note_failed_handshake(&self, cause: &str) -> bool {
        self.failed_handshakes.fetch_add(1, Ordering::Relaxed);
        self.complaints.is_due(Instant::now(), cause)
    }

    /// The counters of the port.
    pub fn stats(&self) -> PortStats {
        PortStats {
            accepted: self.accepted.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
            timed_out: self.timed_out.load(Ordering::Relaxed),
            failed_handshakes: self.failed_handshakes.load(Ordering::Relaxed),
            open: lock(&self.state).open,
            open_max: self.open_max,
        }
    }

    /// Returns a permit for a new connection. If the port is full, this first closes the oldest connection that has
    /// sent no request. `None` when there is no such connection, or when it does not close in time.
    async fn permit(self: &Arc<Self>) -> Option<Permit> {
        if let Some(permit) = self.try_permit() {
            return Some(permit);
        }
        // A connection may look unused only because its task has not read the first request yet. Let the tasks run, so
        // that the code below does not close such a connection.
        tokio::task::yield_now().await;
        if let Some(permit) = self.try_permit() {
            return Some(permit);
        }
        self.warn_if_full();
        let (_, oldest) = lock(&self.state).unused.pop_first()?;
        self.refused.fetch_add(1, Ordering::Relaxed);
        // The send fails when the task of that connection is ending already.
        let _ = oldest.send(());
        let permitted = async {
            loop {
                self.closed.notified().await;
                if let Some(permit) = self.try_permit() {
                    return permit;
                }
            }
        };
        tokio::time::timeout(CLOSE_TIMEOUT, permitted).await.ok()
    }

    fn warn_of_error(&self, error: &io::Error) {
        if !self.accept_warnings.is_due() {
            return;
        }
        if Errno::from_io_error(error) == Some(Errno::MFILE) {
            tracing::warn!(port = self.name, %error, files = files_max(), "cannot accept connections: {MORE_FILES}");
        } else {
            tracing::warn!(port = self.name, %error, "cannot accept connections");
        }
    }

    fn warn_if_full(&self) {
        let is_full = lock(&self.state).open >= self.open_max;
        if is_full && self.lacks_files && self.full_warnings.is_due() {
            tracing::warn!(
                port = self.name,
                connections = self.open_max,
                files = files_max(),
                "the limit of open files is reached, so connections are refused: {MORE_FILES}"
            );
        }
    }

    fn try_permit(self: &Arc<Self>) -> Option<Permit> {
        let mut state = lock(&self.state);
        if state.open >= self.open_max || state.unused.len() >= self.unused_max {
            return None;
        }
        let number = state.next;
        let (revoke, revoked) = oneshot::channel();
        state.open += 1;
        state.next += 1;
        state.unused.insert(number, revoke);
        Some(Permit { port: self.clone(), number, revoked: Some(revoked), is_used: AtomicBool::new(false) })
    }
}

/// Allows one connection to be open. Dropping the permit makes room for another connection.
#[derive(Debug)]
pub struct Permit {
    port: Arc<Port>,
    number: u64,
    /// Gets a message when this connection must close in favour of a new connection.
    revoked: Option<oneshot::Receiver<()>>,
    is_used: AtomicBool,
}

impl Permit {
    /// Waits for `request`, which reads the first request or a part of it. Returns `None` when that takes longer than
    /// `limit`, or when this connection must close in favour of a new one. The caller must then close the connection.
    pub async fn first_request<T>(&mut self, limit: Duration, request: impl Future<Output = T>) -> Option<T> {
        let Self { port, revoked, .. } = self;
        tokio::select! {
            biased;
            request = request => Some(request),
            () = revocation(revoked.as_mut()) => None,
            () = tokio::time::sleep(limit) => {
                port.timed_out.fetch_add(1, Ordering::Relaxed);
                None
            }
        }
    }

    /// The port that accepted this connection.
    pub fn port(&self) -> &Arc<Port> {
        &self.port
    }

    /// Increments [`PortStats::timed_out`]. Call this when the first request did not come in time.
    pub fn note_timeout(&self) {
        self.port.timed_out.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a request has arrived. From now on, the port does not close this connection in favour of a new
    /// connection.
    #[inline]
    pub fn note_request(&self) {
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
            lock(&self.port.state).unused.remove(&self.number);
        }
    }

    /// Completes when this connection must close in favour of a new connection. Call this once, because a second future
    /// never completes.
    pub fn revoked(&mut self) -> impl Future<Output = ()> + use<> {
        revocation(self.revoked.take())
    }
}

/// Completes when the port asks a connection to close, to make room for a new one. After the first request on a
/// connection, the port drops the sender of `revoked`, and this future stays pending.
async fn revocation(revoked: Option<impl Future<Output = Result<(), oneshot::error::RecvError>>>) {
    if let Some(revoked) = revoked
        && revoked.await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = lock(&self.port.state);
        state.open -= 1;
        state.unused.remove(&self.number);
        drop(state);
        self.port.closed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    async fn listen() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").await.unwrap()
    }

    /// Connects to the listener. Returns both ends of the connection, and its permit.
    async fn connect(port: &Arc<Port>, listener: &TcpListener) -> (TcpStream, TcpStream, Option<Permit>) {
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, permit) = port.accept(listener).await;
        (near, far, permit)
    }

    /// Serves a connection on which no request ever arrives.
    fn serve(stream: TcpStream, mut permit: Permit) {
        tokio::spawn(async move {
            let request = permit.first_request(LONG, std::future::pending::<()>()).await;
            drop((request, stream));
        });
    }

    #[test]
    fn no_port_can_use_up_the_descriptors() {
        for files in [256, 1024, 4096, 20_000, 1 << 20] {
            let Shares { clients, peers, admin } = Shares::of(files);
            assert!(clients + admin + UNUSED_PEERS_MAX < files, "{files}: {clients}, {admin}");
            assert!(clients >= files / 2 && admin >= 32 && peers >= 128, "{files}: {clients}, {peers}, {admin}");
        }
        assert_eq!(Shares::of(100).clients, 1);
    }

    #[tokio::test]
    async fn full_port_closes_the_oldest_unused_connections() {
        let (port, listener) = (Port::new("test", 4, 4, true), listen().await);
        let mut silent = Vec::new();
        for _ in 0..20 {
            let (near, far, permit) = connect(&port, &listener).await;
            serve(far, permit.unwrap());
            silent.push(near);
        }
        let stats = port.stats();
        assert_eq!((stats.accepted, stats.refused, stats.open), (20, 16, 4));
        for near in &mut silent[..16] {
            assert_eq!(near.read(&mut [0]).await.unwrap(), 0, "the oldest are closed");
        }
    }

    #[tokio::test]
    async fn connection_in_use_is_never_closed_for_another() {
        let (port, listener) = (Port::new("test", 2, 2, true), listen().await);
        let mut used = Vec::new();
        for _ in 0..2 {
            let (near, far, permit) = connect(&port, &listener).await;
            permit.as_ref().unwrap().note_request();
            used.push((near, far, permit));
        }
        let (_, _, permit) = connect(&port, &listener).await;
        assert!(permit.is_none());
        assert_eq!((port.stats().refused, port.stats().open), (1, 2));
        used.pop();
        assert!(connect(&port, &listener).await.2.is_some());
    }

    #[tokio::test]
    async fn used_connections_do_not_count_as_unused() {
        let (port, listener) = (Port::new("test", 10, 1, true), listen().await);
        let (_near, far, permit) = connect(&port, &listener).await;
        permit.as_ref().unwrap().note_request();
        let (mut unused, second, second_permit) = connect(&port, &listener).await;
        serve(second, second_permit.unwrap());
        let (_, _, third) = connect(&port, &listener).await;
        assert!(third.is_some(), "the unused connection is closed for it");
        assert_eq!(unused.read(&mut [0]).await.unwrap(), 0);
        drop((far, permit));
    }

    #[tokio::test]
    async fn connection_without_a_request_is_counted() {
        let (port, listener) = (Port::new("test", 2, 2, true), listen().await);
        let (_near, _far, permit) = connect(&port, &listener).await;
        let request = permit.unwrap().first_request(Duration::from_millis(1), std::future::pending::<()>()).await;
        assert_eq!((request, port.stats().timed_out, port.stats().open), (None, 1, 0));
    }
}
