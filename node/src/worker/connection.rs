//! The connections of clients, and their users. A [`Gateway`] speaks the protocol of each connection.

use std::cell::RefCell;
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broky_net::http2::WindowBudget;
use broky_net::port::Permit;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, TopologyResponse};
use http::HeaderMap;
use slab::Slab;
use tokio::sync::watch;
use tokio::task::{AbortHandle, spawn_local};

use super::request_bytes::RequestBytes;
use super::stop::Stop;
use super::{OnDrop, Session, StopWatch, Worker, WorkerConfig};
use crate::access::{Access, CountedConnection, Credential, User};

/// How often a worker checks whether the node has reloaded the access file.
const USERS_PERIOD: Duration = Duration::from_secs(1);
/// How many different users may make calls on one connection.
const USERS_MAX: usize = 4_096;

/// Identifies a client connection of a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ConnectionId(usize);

/// Speaks the protocols of clients. Each worker has one gateway, which runs on the worker's thread.
pub(crate) trait Gateway: 'static {
    /// Serves a connection until it ends. The worker drops the future to close the connection.
    async fn serve(self: Rc<Self>, connection: Connection, stream: tokio::net::TcpStream, permit: Permit);
}

/// A gateway's handle to one client connection.
pub(crate) struct Connection {
    worker: Rc<Worker>,
    id: ConnectionId,
}

/// The state of an open client connection.
#[derive(Default)]
struct State {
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
pub(super) struct Clients {
    connections: RefCell<Slab<State>>,
    /// The cluster map in the form that clients get.
    pub(crate) topology: watch::Receiver<TopologyResponse>,
    pub(super) stop: Rc<Stop>,
    /// Counts the bytes of partly received gRPC messages against a limit.
    pub(crate) incomplete: RequestBytes,
    pub(crate) access: Arc<Access>,
}

impl Clients {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        Self {
            connections: RefCell::default(),
            topology: config.topology.clone(),
            stop: Rc::default(),
            incomplete: config.in_transit.incomplete.clone(),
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

    /// Identifies the user behind a call.
    fn identify(&self, connection: ConnectionId, headers: &HeaderMap) -> Result<Arc<User>, Refusal> {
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
        let is_same = |(credential, user): &(Credential, Arc<User>)| self.access.is_unchanged(credential, user);
        for (_, connection) in self.connections.borrow().iter() {
            if !connection.users.iter().all(is_same) {
                connection.task.iter().for_each(AbortHandle::abort);
            }
        }
    }

    /// Closes a connection, and drops the data that waits to be sent on it.
    pub(super) fn cut(&self, connection: ConnectionId) {
        let connections = self.connections.borrow();
        if let Some(task) = connections.get(connection.0).and_then(|state| state.task.as_ref()) {
            task.abort();
        }
    }
}

impl Worker {
    /// Closes the connections of removed or changed users after each reload of the access file. Passes the users'
    /// limits for retained values to the shard.
    pub(super) async fn keep_checking_users(self: Rc<Self>) {
        let mut version = self.clients.access.version();
        self.shard.write().set_quotas(self.clients.access.quotas());
        while self.clients.access.can_change() {
            tokio::time::sleep(USERS_PERIOD).await;
            let newest = self.clients.access.version();
            if std::mem::replace(&mut version, newest) != newest {
                self.clients.cut_changed_users();
                self.shard.write().set_quotas(self.clients.access.quotas());
            }
        }
    }

    /// Lets `gateway` serve a client's connection until it ends.
    pub(super) fn serve(self: &Rc<Self>, gateway: Rc<impl Gateway>, stream: TcpStream, permit: Permit) {
        let connection = self.connect(stream.peer_addr().ok());
        let id = connection.id;
        let worker = self.clone();
        let task = spawn_local(async move {
            let _guard = OnDrop(|| drop(worker.clients.connections.borrow_mut().try_remove(id.0)));
            let Ok(stream) = tokio::net::TcpStream::from_std(stream) else { return };
            gateway.serve(connection, stream, permit).await;
        });
        if let Some(state) = self.clients.connections.borrow_mut().get_mut(id.0) {
            state.task = Some(task.abort_handle());
        }
    }

    /// Registers a new connection of the client at this address.
    pub(super) fn connect(self: &Rc<Self>, client: Option<SocketAddr>) -> Connection {
        let id = ConnectionId(self.clients.connections.borrow_mut().insert(State { client, ..State::default() }));
        Connection { worker: self.clone(), id }
    }
}

impl Connection {
    /// The client's address. `None` when the system does not report it.
    pub(crate) fn client(&self) -> Option<SocketAddr> {
        self.worker.clients.address(self.id)
    }

    /// Records the result of the TLS handshake. `certificate` is the name in the client's certificate.
    pub(crate) fn note_tls(&self, is_encrypted: bool, certificate: Option<String>) {
        if let Some(state) = self.worker.clients.connections.borrow_mut().get_mut(self.id.0) {
            (state.is_encrypted, state.certificate) = (is_encrypted, certificate);
        }
    }

    /// Identifies the user of a call by the token in `headers`, or by the connection's certificate.
    ///
    /// # Errors
    /// The user is unknown, or has too many connections.
    pub(crate) fn session(&self, headers: &HeaderMap) -> Result<Session, Refusal> {
        Ok(Session::new(self.worker.clone(), self.id, self.worker.clients.identify(self.id, headers)?))
    }

    /// Whether a web page that has only taken over the node's name cannot make this call. With TLS, the browser has
    /// checked the node's certificate. Without TLS, the call needs a token, which [`Connection::session`] then checks.
    pub(crate) fn has_proof(&self, headers: &HeaderMap) -> bool {
        let clients = &self.worker.clients;
        let is_encrypted = clients.connections.borrow().get(self.id.0).is_some_and(|state| state.is_encrypted);
        clients.access.credential(is_encrypted, None, headers) != Credential::Plaintext
    }

    /// The memory by which the flow-control windows of all connections may grow.
    pub(crate) fn window_budget(&self) -> WindowBudget {
        self.worker.peers.windows.clone()
    }

    /// Lets the gateway notice that the node stops.
    pub(crate) fn stop_watch(&self) -> StopWatch {
        StopWatch::new(self.worker.clients.stop.clone())
    }
}
