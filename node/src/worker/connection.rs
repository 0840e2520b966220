//! The connections of clients, and their users. A [`Gateway`] speaks the protocol of each connection.

use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, OnceLock};
use std::task::Context;

use atomic_refcell::AtomicRefCell;
use broky_net::http2::WindowBudget;
use broky_net::port::Permit;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, TopologyResponse};
use futures_util::task::AtomicWaker;
use http::HeaderMap;
use slab::Slab;
use tokio::sync::{Mutex, watch};

use super::decoding::Decoding;
use super::label::{Label, Protocol, PublicId};
use super::load::{Gauge, Load};
use super::logins::Logins;
use super::service::Service;
use super::{OnDrop, Session, StopWatch, Worker, WorkerConfig};
use crate::access::{Access, Credential, User};
use crate::chaos::Harness;
use crate::facts::shortages::Cause;
use crate::memory::account::{Account, Charge, Crowding, Purpose};
use crate::memory::unsent::Unsent;
use crate::threads::{Flag, Task, give_way, spawn};

/// The memory of any call, as measured.
const CALL_BYTES: usize = 6 << 10;
/// A step of a report visits this many places in the table of connections.
const VISITS_PER_STEP: usize = 64;

/// Identifies a client connection of a worker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ConnectionId(usize);

/// Speaks the protocols of clients. Each worker has one gateway, which runs among its tasks.
pub(crate) trait Gateway: Send + Sync + 'static {
    /// Serves a connection until it ends. The worker drops the future to close the connection.
    fn serve(
        self: Arc<Self>,
        connection: Connection,
        stream: tokio::net::TcpStream,
        permit: Permit,
    ) -> impl Future<Output = ()> + Send;
}

/// A gateway's handle to one client connection.
pub(crate) struct Connection {
    worker: Arc<Worker>,
    id: ConnectionId,
    state: Arc<State>,
    /// The answer to all calls, when the node has no room for the connection.
    refusal: Option<Refusal>,
}

/// The state of an open client connection.
struct State {
    /// Aborts the task that serves the connection. Set right after the task was spawned.
    task: OnceLock<Task>,
    /// The client's address. `None` when the system does not report it.
    client: Option<SocketAddr>,
    /// Set for a connection with TLS: the name in the client's certificate.
    tls: OnceLock<Option<String>>,
    logins: AtomicRefCell<Logins>,
    /// A connection identifies one new user at a time. So its bad tokens cannot crowd out the logins of other connections.
    logging_in: Mutex<()>,
    label: AtomicRefCell<Label>,
    gauge: Arc<Gauge>,
    unsent: Arc<Unsent>,
    /// Set when the node has sent a call of this connection away.
    is_dismissed: Flag,
    dismissal: AtomicWaker,
}

/// A connection, as a report sees it.
pub(super) struct Listed<'a> {
    id: ConnectionId,
    pub(super) address: Option<SocketAddr>,
    pub(super) user: Option<&'a User>,
    pub(super) label: &'a Label,
    pub(super) gauge: &'a Gauge,
    unsent: &'a Unsent,
}

/// The client connections of a worker, and the state that their calls share.
pub(super) struct Clients {
    connections: AtomicRefCell<Slab<Arc<State>>>,
    /// The cluster map in the form that clients get.
    pub(crate) topology: watch::Receiver<TopologyResponse>,
    pub(super) service: Arc<Service>,
    pub(crate) access: Arc<Access>,
    pub(super) harness: Option<Arc<Harness>>,
    pub(super) account: Arc<Account>,
    pub(super) decoding: Decoding,
    pub(super) load: Arc<Load>,
}

impl Clients {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        Self {
            connections: AtomicRefCell::default(),
            topology: config.topology.clone(),
            service: Arc::default(),
            access: config.access.clone(),
            harness: config.harness.clone(),
            account: config.account.clone(),
            decoding: Decoding::default(),
            load: Arc::default(),
        }
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.borrow().len()
    }

    /// The address of a client. `None` when the system does not report it.
    pub(super) fn address(&self, connection: ConnectionId) -> Option<SocketAddr> {
        self.connections.borrow().get(connection.0)?.client
    }

    /// Visits the connections in short steps. It may miss those that open meanwhile.
    pub(super) async fn visit(&self, mut visit: impl FnMut(Listed<'_>)) {
        let places = self.connections.borrow().capacity();
        for first in (0..places).step_by(VISITS_PER_STEP) {
            give_way().await;
            let connections = self.connections.borrow();
            for place in first..first + VISITS_PER_STEP {
                let Some(state) = connections.get(place) else { continue };
                visit(Listed {
                    id: ConnectionId(place),
                    address: state.client,
                    user: state.logins.borrow().latest(),
                    label: &state.label.borrow(),
                    gauge: &state.gauge,
                    unsent: &state.unsent,
                });
            }
        }
    }

    /// Closes the connections of removed users, and of users with new permissions. Their clients connect again.
    pub(super) fn cut_changed_users(&self) {
        for (_, connection) in self.connections.borrow().iter() {
            if connection.logins.borrow_mut().has_changed(&self.access) {
                connection.task.get().into_iter().for_each(Task::abort);
            }
        }
    }

    /// Lets a connection end after its open calls.
    pub(super) fn dismiss(&self, connection: ConnectionId) {
        if let Some(state) = self.connections.borrow().get(connection.0) {
            state.is_dismissed.set(true);
            state.dismissal.wake();
        }
    }

    /// Closes a connection, and drops the data that waits to be sent on it.
    pub(super) fn cut(&self, connection: ConnectionId) {
        let connections = self.connections.borrow();
        if let Some(task) = connections.get(connection.0).and_then(|state| state.task.get()) {
            task.abort();
        }
    }

    /// Runs one round of [`Unsent::review`]. Returns whether it has closed a connection.
    pub(super) async fn cut_slow_readers(&self, round: u64, crowding: Crowding) -> bool {
        let mut has_cut = false;
        let review = |Listed { id, address, unsent, .. }: Listed<'_>| {
            if unsent.review(round, crowding) {
                tracing::debug!(client = ?address, "a client is disconnected: it does not read its answers");
                self.cut(id);
                has_cut = true;
            }
        };
        self.visit(review).await;
        has_cut
    }

    /// Closes a connection for an operator. Returns whether this worker has it.
    pub(super) async fn close(&self, wanted: PublicId) -> bool {
        let mut is_found = false;
        let close = |Listed { id, address, user, label, .. }: Listed<'_>| {
            if label.id == wanted {
                let user = user.map(User::full_name);
                tracing::info!(client = ?address, user, name = label.name(), "an operator closes a connection");
                self.cut(id);
                is_found = true;
            }
        };
        self.visit(close).await;
        is_found
    }
}

impl Connection {
    /// Registers a new connection of the client at this address.
    pub(super) fn open(worker: &Arc<Worker>, client: Option<SocketAddr>) -> Self {
        let state = Arc::new(State {
            task: OnceLock::new(),
            client,
            tls: OnceLock::new(),
            logins: AtomicRefCell::default(),
            logging_in: Mutex::default(),
            label: AtomicRefCell::new(Label::new()),
            gauge: Arc::new(Gauge::new(worker.clients.load.clone())),
            unsent: Unsent::new(worker.clients.account.clone()),
            is_dismissed: Flag::default(),
            dismissal: AtomicWaker::new(),
        });
        let id = ConnectionId(worker.clients.connections.borrow_mut().insert(state.clone()));
        Self { worker: worker.clone(), id, state, refusal: None }
    }

    /// Lets `gateway` serve this connection until it ends.
    pub(super) fn serve(self, gateway: Arc<impl Gateway>, stream: TcpStream, permit: Permit) {
        let id = self.id;
        let state = self.state.clone();
        let worker = self.worker.clone();
        let task = spawn(async move {
            let _guard = OnDrop(|| drop(worker.clients.connections.borrow_mut().try_remove(id.0)));
            give_way().await;
            let Ok(stream) = tokio::net::TcpStream::from_std(stream) else { return };
            gateway.serve(self, stream, permit).await;
        });
        state.task.get_or_init(|| task);
    }

    /// The client's address. `None` when the system does not report it.
    pub(crate) fn client(&self) -> Option<SocketAddr> {
        self.state.client
    }

    /// Records the result of the TLS handshake. `certificate` is the name in the client's certificate.
    pub(crate) fn note_tls(&self, is_encrypted: bool, certificate: Option<String>) {
        if is_encrypted {
            self.state.tls.get_or_init(|| certificate);
        }
    }

    pub(crate) fn note_protocol(&self, protocol: Protocol) {
        self.state.label.borrow_mut().protocol = Some(protocol);
    }

    /// Takes the connection's name from the headers of a call.
    pub(crate) fn note_call(&self, headers: &HeaderMap) {
        self.state.label.borrow_mut().note_call(headers);
    }

    /// Takes the connection's name from a CONNECT.
    pub(crate) fn note_mqtt(&self, client_id: &str) {
        self.state.label.borrow_mut().note_client_id(client_id);
    }

    pub(crate) fn gauge(&self) -> Arc<Gauge> {
        self.state.gauge.clone()
    }

    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.worker.clients.account
    }

    pub(crate) fn unsent(&self) -> Arc<Unsent> {
        self.state.unsent.clone()
    }

    /// Rejects all calls of this connection.
    pub(crate) fn refuse(&mut self, refusal: Refusal) {
        self.refusal = Some(refusal);
    }

    /// Identifies the user of a call by the token in `headers`, or by the connection's certificate.
    ///
    /// # Errors
    /// The user is unknown or has too many connections, or the node has no room.
    pub(crate) async fn session(&self, headers: &HeaderMap) -> Result<Session, Refusal> {
        let (user, charge) = self.identify(headers).await?;
        self.session_of(user, charge, headers)
    }

    /// A session only for reports of progress. Over HTTP/1, these need a further connection, which must not use up the limit of
    /// the user.
    pub(crate) async fn uncounted_session(&self, headers: &HeaderMap) -> Result<Session, Refusal> {
        let (user, charge) = self.identify(headers).await?;
        Ok(Session::new(self.worker.clone(), self.id, self.gauge(), user, (charge, None)))
    }

    /// A session for a worker's join that takes over its HTTP/1 connection. Joins have a count of their own. Otherwise
    /// the workers that start first would take the connections that later workers need for their jobs.
    pub(crate) async fn join_session(&self, headers: &HeaderMap) -> Result<Session, Refusal> {
        let (user, charge) = self.identify(headers).await?;
        let counted = self.state.logins.borrow_mut().count_join(&self.worker.clients.access, &user)?;
        Ok(Session::new(self.worker.clone(), self.id, self.gauge(), user, (charge, counted)))
    }

    async fn identify(&self, headers: &HeaderMap) -> Result<(Arc<User>, Charge), Refusal> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        let charge = self.account().take(Purpose::Call, CALL_BYTES)?;
        let credential = self.credential(headers);
        let known = self.state.logins.borrow().find(&credential);
        let user = match known {
            Some(user) => user,
            None => Box::pin(self.log_in(credential, headers)).await?,
        };
        Ok((user, charge))
    }

    /// Like [`Connection::session`], but first tries the name and the password of a device. Also returns the credential that counts.
    pub(crate) async fn mqtt_session(
        &self,
        login: Option<(&str, &[u8])>,
        headers: &HeaderMap,
    ) -> Result<(Session, Credential), Refusal> {
        if let Some((name, password)) = login.filter(|_| self.refusal.is_none())
            && let Some(user) = self.worker.clients.access.log_in_device(name, password).await?
        {
            let credential = Credential::Password(name.to_owned());
            self.state.logins.borrow_mut().add(credential.clone(), user.clone())?;
            return Ok((self.session_of(user, self.account().take(Purpose::Call, CALL_BYTES)?, headers)?, credential));
        }
        Ok((self.session(headers).await?, self.credential(headers)))
    }

    fn session_of(&self, user: Arc<User>, charge: Charge, headers: &HeaderMap) -> Result<Session, Refusal> {
        let clients = &self.worker.clients;
        // Another connection may have the id by now.
        if !clients.connections.borrow().get(self.id.0).is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            return Err(Refusal::new(ErrorCode::ShuttingDown, "the connection is closing"));
        }
        let counted = self.state.logins.borrow_mut().count(&clients.access, &user, headers);
        let counted =
            counted.inspect_err(|_| self.worker.facts.shortages.note_for(Cause::UserConnections, &user.name, None))?;
        Ok(Session::new(self.worker.clone(), self.id, self.gauge(), user, (charge, counted)))
    }

    async fn log_in(&self, credential: Credential, headers: &HeaderMap) -> Result<Arc<User>, Refusal> {
        let _turn = self.state.logging_in.lock().await;
        if let Some(user) = self.state.logins.borrow().find(&credential) {
            return Ok(user);
        }
        let user = self.worker.clients.access.log_in(&credential, headers).await?;
        self.state.logins.borrow_mut().add(credential, user.clone()).map(|()| user)
    }

    fn credential(&self, headers: &HeaderMap) -> Credential {
        let tls = self.state.tls.get();
        self.worker.clients.access.credential(tls.is_some(), tls.and_then(Option::as_deref), headers)
    }

    /// Whether a web page that has only taken over the node's name cannot make this call. With TLS, the browser has
    /// checked the node's certificate. Without TLS, the call needs a token, which [`Connection::session`] then checks.
    pub(crate) fn has_proof(&self, headers: &HeaderMap) -> bool {
        self.credential(headers) != Credential::Plaintext
    }

    /// The memory by which the flow-control windows of all connections may grow.
    pub(crate) fn window_budget(&self) -> WindowBudget {
        self.worker.peers.windows.clone()
    }

    /// Counts and logs a refused CONNECT.
    pub(crate) fn note_mqtt_fault(&self, fault: broky_mqtt::codec::Fault) {
        let client = self.client().map(|address| address.to_string()).unwrap_or_default();
        super::Mqtt::of(&self.worker).tell(|broker, _| broker.note_refused(client, fault));
    }

    /// Waits until the next subscription of an ended connection may close.
    pub(crate) async fn pace_closing(&self) {
        self.worker.openings.pace(&self.worker.inboxes).await;
    }

    /// Whether the node has sent a call of this connection away, so that the client must connect again.
    pub(crate) fn is_dismissed(&self) -> bool {
        self.state.is_dismissed.get()
    }

    /// Whether the connection must end after its open calls. Otherwise a later reason wakes the task.
    pub(crate) fn must_end(&self, stop: &StopWatch, cx: &Context<'_>) -> bool {
        if self.worker.clients.service.is_cut_off() {
            self.state.dismissal.register(cx.waker());
        }
        stop.poll(cx).is_ready() || self.is_dismissed()
    }

    /// Lets the gateway notice that the node stops.
    pub(crate) fn stop_watch(&self) -> StopWatch {
        StopWatch::new(self.worker.clients.service.clone())
    }
}
