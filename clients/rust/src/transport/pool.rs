//! The connections of one client: decides which connection to use, and which address to try next.
//!
//! A producer has its own connections. Subscriptions share connections, with a bounded number of streams on each. After
//! a failure, an address comes last in the order of attempts; see [`super::addresses`]. When an address does not answer
//! for a moment, the client also tries the next address. So it does not wait for the connect timeout of an address that
//! drops packets.

use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::time::Duration;

use tokio::sync::{Notify, broadcast};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::addresses::Addresses;
use super::connection::{Attempt, ConnectError, Connection, Settings};
use super::kept::{Kept, Lease};
use super::status::CallError;
use crate::backoff::random;
use crate::name::ClientName;
use crate::sync::lock;
use crate::topology::Topology;

/// The intended use of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dialing {
    /// For a producer: the connection has only one stream, which carries much data.
    Dedicated,
    /// For subscriptions and single calls: several streams share the connection.
    Shared,
    /// For requests and replies: their producer shares the connection with the inbox, so each message carries TCP's
    /// acknowledgement of the previous one. The client always reads its inbox, so no slow subscriber endangers this connection.
    Requests,
}

/// The known addresses of nodes, and the open connections of a client.
pub(crate) struct Pool {
    addresses: Mutex<Addresses>,
    settings: Settings,
    kept: Mutex<Kept>,
    kept_for_requests: Mutex<Kept>,
    /// Warns that no node has the zone of the client.
    unknown_zone: Once,
    /// When [`Pool::reach`] has last run out of time.
    unreached_at: Mutex<Option<Instant>>,
    /// Wakes tasks when any address fails. Each woken task then checks whether its own address has failed.
    failed: Notify,
    /// Announces the address of a node that is late with its answer to a push.
    silent: broadcast::Sender<Arc<str>>,
}

/// How long an attempt to connect runs before the client also tries the next address.
const STAGGER: Duration = Duration::from_millis(250);
/// How long [`Pool::reach`] tries, and how long it rests after that time has not sufficed.
const REACH_TIME: Duration = Duration::from_millis(50);
const REACH_PAUSE: Duration = Duration::from_secs(30);
/// Capacity of the channel `Pool::silent`, which announces nodes that are late to answer a push. Each receiver watches
/// one node. A receiver that falls further behind loses announcements. One of them may have named its node, so it
/// treats that node as late.
const SILENCES_MAX: usize = 64;

/// Notifies a task each time the node at one address is late with its answer to a push.
pub(crate) struct Silences {
    address: Arc<str>,
    all: broadcast::Receiver<Arc<str>>,
}

impl Silences {
    /// Waits until the node is late with an answer. Cancelling the call loses no notification.
    pub(crate) async fn next(&mut self) {
        loop {
            match self.all.recv().await {
                Ok(address) if address == self.address => return,
                Ok(_) => {}
                Err(broadcast::error::RecvError::Lagged(_)) => return,
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            }
        }
    }
}

impl Pool {
    pub(crate) fn new(addresses: Vec<Arc<str>>, settings: Settings) -> Self {
        Self {
            addresses: Mutex::new(Addresses::new(addresses)),
            settings,
            kept: Mutex::default(),
            kept_for_requests: Mutex::default(),
            unknown_zone: Once::new(),
            unreached_at: Mutex::default(),
            failed: Notify::new(),
            silent: broadcast::Sender::new(SILENCES_MAX),
        }
    }

    /// Returns a connection, and reserves room for one stream on it. Prefers the address `wanted`. If `wanted` failed
    /// recently or does not answer, tries the other addresses. The address `avoid` comes last.
    pub(crate) async fn connection(
        &self,
        dialing: Dialing,
        wanted: Option<&str>,
        avoid: Option<&str>,
    ) -> Result<(Connection, Lease), ConnectError> {
        let fits = |address: &str| {
            let is_wanted = wanted.map_or_else(|| !lock(&self.addresses).has_better(address), |it| it == address);
            avoid != Some(address) && is_wanted && self.is_trusted(address)
        };
        if lock(&self.kept).is_closed {
            return Err(ConnectError::Closed);
        }
        let open = match dialing {
            Dialing::Dedicated => lock(&self.kept).take_free(fits),
            Dialing::Shared | Dialing::Requests => self.kept_for(dialing).share(&self.settings, fits),
        };
        if let Some(open) = open {
            return Ok(open);
        }
        // `avoid` must not wait until the other attempts have timed out. It can be a load balancer, and the only address
        // that works while DNS still has the old addresses of restarted nodes.
        let addresses = self.order(wanted, avoid);
        let latest = Mutex::new(None);
        let attempt = |address: Arc<str>| {
            let (dial, lease) = match dialing {
                Dialing::Dedicated => Kept::default().reserve(&self.settings, &address),
                Dialing::Shared | Dialing::Requests => self.kept_for(dialing).reserve(&self.settings, &address),
            };
            let settings = self.settings.clone();
            let cluster = lock(&self.addresses).required_cluster(&address);
            // The offer takes a further round trip. That must not let a near node overtake the distant one that is wanted.
            let earlier = lock(&latest).replace(Arc::clone(&dial));
            let begins = earlier.and_then(|earlier| earlier.answer_due()).filter(|due| *due > Instant::now());
            async move {
                if let Some(begins) = begins {
                    tokio::time::sleep_until(begins).await;
                }
                match dial.connection(&settings, cluster).await {
                    Ok(connection) => Ok((connection, lease)),
                    Err(error) => Err(Attempt { address: address.to_string(), error }),
                }
            }
        };
        let mut attempts = Vec::new();
        let handle_error = |attempt: Attempt| {
            self.handle_failure(&attempt.address);
            attempts.push(attempt);
        };
        let found = first_success(addresses.clone(), attempt, handle_error).await;
        let (connection, lease) = found.ok_or(ConnectError::Unreachable { attempts })?;
        // The overtaken attempts have ended without a result. Each later call would wait for the better addresses again.
        if lock(&self.addresses).has_better(connection.address()) {
            addresses.iter().take_while(|it| *it != connection.address()).for_each(|it| self.handle_failure(it));
        }
        Ok((connection, lease))
    }

    /// Opens a shared connection to a node that is only preferable, if that is quick. Behind a load balancer, the addresses
    /// of the nodes may drop all packets.
    pub(crate) async fn reach(&self, dialing: Dialing, address: &str) {
        let is_resting = lock(&self.unreached_at).is_some_and(|at| at.elapsed() < REACH_PAUSE);
        if is_resting || self.is_connected(dialing, address) || !self.is_trusted(address) {
            return;
        }
        if tokio::time::timeout(REACH_TIME, self.connection(dialing, Some(address), None)).await.is_err() {
            *lock(&self.unreached_at) = Some(Instant::now());
        }
    }

    /// Whether a shared connection to this address is open.
    pub(crate) fn is_connected(&self, dialing: Dialing, address: &str) -> bool {
        self.kept_for(dialing).open_at(address).is_some()
    }

    fn kept_for(&self, dialing: Dialing) -> MutexGuard<'_, Kept> {
        match dialing {
            Dialing::Dedicated | Dialing::Shared => lock(&self.kept),
            Dialing::Requests => lock(&self.kept_for_requests),
        }
    }

    pub(crate) fn name(&self) -> &ClientName {
        &self.settings.name
    }

    /// Whether the client names a zone.
    pub(crate) fn has_zone(&self) -> bool {
        self.settings.zone.is_some()
    }

    /// Whether a stream at `address` should move into the client's zone. Probes the nodes there in the background.
    pub(crate) fn should_leave(self: &Arc<Self>, address: &str) -> bool {
        let mut addresses = lock(&self.addresses);
        for near in addresses.take_probes(address, Instant::now(), self.connect_timeout()) {
            let pool = Arc::clone(self);
            tokio::spawn(async move { pool.probe(&near).await.is_ok() });
        }
        addresses.has_proven_nearer(address)
    }

    /// How long the client waits for one address to answer.
    pub(crate) fn connect_timeout(&self) -> Duration {
        self.settings.connect_timeout
    }

    /// Drops every connection, and keeps no new ones. A connection closes when its last stream ends.
    pub(crate) fn close(&self) {
        lock(&self.kept).close();
        lock(&self.kept_for_requests).close();
    }

    /// Keeps a shared connection for later streams.
    pub(crate) fn keep(&self, connection: &Connection) {
        lock(&self.kept).keep(connection);
    }

    /// Opens a new connection to this address.
    pub(crate) async fn dial(&self, address: &Arc<str>) -> Result<Connection, String> {
        let cluster = lock(&self.addresses).required_cluster(address);
        let dialed = Connection::dial(address, &self.settings, cluster, Arc::default()).await;
        dialed.inspect_err(|_| self.handle_failure(address))
    }

    /// Every known address, in the order to try them.
    pub(crate) fn order(&self, wanted: Option<&str>, avoid: Option<&str>) -> Vec<Arc<str>> {
        lock(&self.addresses).order(wanted, avoid, Instant::now(), random)
    }

    /// Returns every address like [`order`](Self::order), but addresses with a shared connection come first.
    pub(crate) fn order_shared(&self, avoid: Option<&str>) -> Vec<Arc<str>> {
        let addresses = self.order(None, avoid);
        let is_preferred = |address: &Arc<str>| {
            avoid != Some(&**address) && self.is_trusted(address) && self.is_connected(Dialing::Shared, address)
        };
        let (mut ordered, others): (Vec<_>, Vec<_>) = addresses.into_iter().partition(is_preferred);
        ordered.extend(others);
        ordered
    }

    /// Finds an open shared connection to this address, for receiving cluster maps. The [`Lease`] reserves one stream
    /// for the maps.
    pub(crate) fn shared_at(&self, address: &str) -> Option<(Connection, Lease)> {
        lock(&self.kept).open_at(address).map(|found| (found.clone(), found.map_lease()))
    }

    /// Adds the addresses that a new cluster map lists.
    pub(crate) fn learn(&self, map: &Topology) {
        let zone = self.settings.zone.as_deref();
        let near = map.nodes.iter().filter(|node| Some(node.zone.as_str()) == zone);
        let near: Vec<&str> = near.map(|node| node.address.as_str()).collect();
        if zone.is_some() && near.is_empty() {
            self.unknown_zone
                .call_once(|| tracing::warn!(zone, "no node is in the zone of this client: it reads from any node"));
        }
        let mut addresses = lock(&self.addresses);
        addresses.cluster = Some(map.cluster_id);
        addresses.learn(&map.addresses(), &near);
        addresses.set_aside(map.aside());
    }

    /// Whether an address is known and has not failed recently.
    pub(crate) fn is_trusted(&self, address: &str) -> bool {
        lock(&self.addresses).is_trusted(address, Instant::now())
    }

    /// Records that a node answered a call at this address.
    pub(crate) fn handle_answer(&self, address: &str) {
        lock(&self.addresses).handle_answer(address);
    }

    /// Records that a connection or stream to this address failed. For a while, the client then tries this address
    /// last.
    pub(crate) fn handle_failure(&self, address: &str) {
        lock(&self.addresses).handle_failure(address, Instant::now());
        self.failed.notify_waiters();
    }

    /// After a failed call, keeps new streams off the connection, and records a failure of its address. Does nothing
    /// when the node has sent an error status, because the status shows that the node is alive.
    pub(crate) fn handle_call_error(&self, connection: &Connection, error: &CallError) {
        if !error.proves_life() {
            connection.suspect();
            self.handle_failure(connection.address());
        }
    }

    /// Announces that the node at this address is late with its answer to a push. The node may be slow, or dead.
    pub(crate) fn handle_silence(&self, address: &Arc<str>) {
        // The send fails when there is no receiver, and then no task needs the announcement. Only the task that follows
        // the cluster map ever listens.
        let _ = self.silent.send(Arc::clone(address));
    }

    /// Returns a receiver that is notified when the node at this address is late with its answer to a push.
    pub(crate) fn silences(&self, address: &Arc<str>) -> Silences {
        Silences { address: Arc::clone(address), all: self.silent.subscribe() }
    }

    /// Waits until this address fails. Returns at once if it has failed recently.
    pub(crate) async fn distrusted(&self, address: &str) {
        loop {
            let failed = self.failed.notified();
            if !self.is_trusted(address) {
                return;
            }
            failed.await;
        }
    }
}

/// Tries the addresses in order, and returns the first success. The next attempt starts after a failure, or after
/// [`STAGGER`] while the earlier attempts keep running.
pub(crate) async fn first_success<T: Send + 'static, E: Send + 'static, F>(
    addresses: Vec<Arc<str>>,
    attempt: impl Fn(Arc<str>) -> F,
    mut handle_error: impl FnMut(E),
) -> Option<T>
where
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut waiting = addresses.into_iter();
    let mut running = JoinSet::new();
    loop {
        if let Some(address) = waiting.next() {
            running.spawn(attempt(address));
        }
        tokio::select! {
            biased;
            ended = running.join_next() => match ended? {
                Ok(Ok(found)) => return Some(found),
                Ok(Err(error)) => handle_error(error),
                // The runtime is shutting down and has dropped the task.
                Err(_) => {}
            },
            () = tokio::time::sleep(STAGGER), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    fn empty_pool() -> Pool {
        let settings = Settings {
            name: ClientName::default(),
            tls: None,
            token: None,
            connect_timeout: Duration::from_secs(1),
            stream_window_bytes: None,
            streams_per_connection: None,
            keep_alive: broky_net::http2::KeepAlive {
                interval: Duration::from_secs(60),
                timeout: Duration::from_secs(60),
            },
            // The listeners of these tests never answer an offer.
            is_grpc_only: true,
            zone: None,
        };
        Pool::new(Vec::new(), settings)
    }

    #[tokio::test]
    async fn connection_made_while_the_client_closes_is_not_kept() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address: Arc<str> = node.local_addr().unwrap().to_string().into();
        let pool = empty_pool();
        let connection = pool.dial(&address).await.unwrap();
        let (mut socket, _) = node.accept().await.unwrap();
        pool.close();
        pool.keep(&connection);
        drop(connection);
        let ended = async { while socket.read(&mut [0; 1024]).await.is_ok_and(|bytes| bytes > 0) {} };
        tokio::time::timeout(Duration::from_secs(20), ended).await.unwrap();
        let refused = pool.connection(Dialing::Shared, None, None).await.err().unwrap();
        assert_eq!(refused, ConnectError::Closed);
    }

    #[tokio::test]
    async fn avoided_address_does_not_wait_for_addresses_that_drop_packets() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        // When the queue of a listener is full, the system drops further attempts to connect.
        let (stale, service) = (socket.listen(0).unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let _queued = tokio::net::TcpStream::connect(stale.local_addr().unwrap()).await.unwrap();
        let [stale, service] = [&stale, &service].map(|port| Arc::<str>::from(port.local_addr().unwrap().to_string()));
        let settings = Settings { connect_timeout: Duration::from_secs(3600), ..empty_pool().settings };
        let pool = Pool::new(vec![stale, service.clone()], settings);
        let connecting = pool.connection(Dialing::Shared, None, Some(&service));
        let (connection, _) = tokio::time::timeout(Duration::from_secs(20), connecting).await.unwrap().ok().unwrap();
        assert_eq!(*connection.address(), service);
    }

    #[tokio::test]
    async fn preferable_node_that_never_answers_costs_one_short_wait() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address: Arc<str> = node.local_addr().unwrap().to_string().into();
        let pool = Pool::new(vec![address.clone()], Settings { is_grpc_only: false, ..empty_pool().settings });
        pool.reach(Dialing::Shared, &address).await;
        assert!(!pool.is_connected(Dialing::Shared, &address));
        let again = std::pin::pin!(pool.reach(Dialing::Shared, &address));
        assert!(again.poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_ready());
    }

    #[tokio::test]
    async fn unanswered_offer_does_not_use_up_the_connect_timeout() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect_timeout = Duration::from_secs(3600);
        let pool = Pool::new(Vec::new(), Settings { is_grpc_only: false, connect_timeout, ..empty_pool().settings });
        let address = node.local_addr().unwrap().to_string().into();
        assert!(tokio::time::timeout(Duration::from_secs(20), pool.dial(&address)).await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn streams_that_connect_at_once_share_few_connections() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = Settings { connect_timeout: Duration::from_secs(60), ..empty_pool().settings };
        let pool = Arc::new(Pool::new(vec![node.local_addr().unwrap().to_string().into()], settings));
        let connect =
            |pool: Arc<Pool>| async move { pool.connection(Dialing::Shared, Some("gone:1"), None).await.ok() };
        let streams = std::iter::repeat_n(pool, 400).map(connect).collect::<JoinSet<_>>().join_all().await;
        let connections = streams.iter().map(|stream| Arc::as_ptr(stream.as_ref().unwrap().0.streams()));
        assert_eq!(connections.collect::<std::collections::BTreeSet<_>>().len(), 20);
    }

    #[tokio::test]
    async fn silence_of_one_node_does_not_hide_the_silence_of_another() {
        let pool = empty_pool();
        let addresses = ["a:1", "b:1", "c:1"].map(Arc::from);
        let mut silences = addresses.each_ref().map(|address| pool.silences(address));
        addresses.iter().for_each(|address| pool.handle_silence(address));
        for of_one in &mut silences {
            tokio::time::timeout(Duration::from_secs(20), of_one.next()).await.unwrap();
        }
    }
}
