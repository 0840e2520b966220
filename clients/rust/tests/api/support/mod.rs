//! A fake broker in the test's process, with just enough behaviour to test a client. It has a log per vbucket, and
//! deduplicates. After a rejected message it rejects all later ones of the vbucket. It fails at chosen points.

mod clock;
pub(crate) mod consume;
pub(crate) mod log;
mod push;
mod serve;
mod subscribe;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use broky_proto::v1::{self, ErrorCode};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

pub(crate) use clock::use_virtual_time;
use log::{Log, Stored};

/// The lineage of every vbucket.
pub(crate) const LINEAGE: u64 = 11;

/// Time limit for each single wait in these tests.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

/// The fault for one push request. Without a fault the request is stored and answered.
#[derive(Clone, Debug)]
pub(crate) enum PushFault {
    /// No fault for this request. Used in a list to reach a later request.
    None,
    /// The broker cuts the connection and stores nothing.
    CutBeforeStoring,
    /// The broker stores the request, and cuts the connection without an answer.
    CutBeforeAnswering,
    /// The broker rejects every message of this vbucket, or of all vbuckets.
    Reject { vbucket: Option<u16>, code: ErrorCode, retry: bool },
    /// The broker stores the request, and answers that the outcome is unknown.
    StoreAndAnswerUnknown,
    /// The broker neither stores nor answers the request.
    Ignore,
    /// The broker answers with outcomes for one message more than the request has.
    AnswerTooMuch,
    /// The broker ends the stream with this error code.
    EndStream(ErrorCode),
}

/// One push request as it arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Arrived {
    pub(crate) producer: u64,
    pub(crate) sequence: u64,
    pub(crate) messages: usize,
    /// Index of the node that received the request.
    pub(crate) node: usize,
    /// The vbucket of the request's first message.
    pub(crate) vbucket: u16,
}

/// The state that all nodes of a fake cluster share.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) log: Log,
    pub(crate) map: Map,
    pub(crate) pushes: Pushes,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) connections: usize,
    /// The consumer groups, by name.
    pub(crate) groups: HashMap<String, consume::Coordinator>,
    /// The joins of members, with the index of the node that received each of them.
    pub(crate) joins: Vec<(usize, v1::Join)>,
    /// The requests to change a group.
    pub(crate) changes: Vec<v1::GroupChange>,
    /// Error codes for the next changes of groups. Each one rejects one request.
    pub(crate) refuse_changes: VecDeque<ErrorCode>,
    /// How long each change of a group takes.
    pub(crate) change_time: Duration,
    /// Whether new connections get heartbeats.
    pub(crate) has_heartbeats: bool,
    /// The definition that each group reports. With `None`, it reports the one that the member has stated.
    pub(crate) definition: Option<v1::GroupDefinition>,
    /// How often each node was asked for the map.
    pub(crate) maps_asked_at: Vec<usize>,
}

/// The cluster map that the nodes send to clients.
#[derive(Default)]
pub(crate) struct Map {
    pub(crate) cluster_id: [u8; 16],
    pub(crate) version: u64,
    /// Addresses of the nodes.
    pub(crate) nodes: Vec<String>,
    /// For each vbucket, the index of its leader in `nodes`. `None` while it has no leader.
    pub(crate) leaders: Vec<Option<usize>>,
}

/// The push requests that the nodes have received, and the faults for the next requests.
#[derive(Default)]
pub(crate) struct Pushes {
    pub(crate) arrived: Vec<Arrived>,
    /// Number of push streams that the client has ended.
    pub(crate) ended_streams: usize,
    pub(crate) faults: VecDeque<PushFault>,
    /// The number of messages with the key `job` that a group's backlog still admits. `None` without a limit.
    pub(crate) room: Option<usize>,
}

/// The requests that the nodes have received from subscriptions, and the faults for subscriptions.
#[derive(Default)]
pub(crate) struct Subscriptions {
    pub(crate) opens: Vec<v1::Open>,
    /// Index of the node that each subscription was opened at, in order.
    pub(crate) opened_at: Vec<usize>,
    pub(crate) credits: Vec<u64>,
    /// Number of subscriptions that have ended.
    pub(crate) ended: usize,
    /// The broker cuts the connection of one subscription after this many messages.
    pub(crate) cut_after: Option<u64>,
    /// Number of subscriptions that get nothing after their confirmation.
    pub(crate) mute: u32,
    /// Error codes for the next subscriptions. Each one rejects one subscription.
    pub(crate) refuse_opens: VecDeque<ErrorCode>,
    /// Number of messages that a resumed subscription gets a second time.
    pub(crate) repeat: u64,
    /// Index of a message in the next delivery that the broker damages.
    pub(crate) damage: Option<usize>,
    /// The gaps that the next subscription gets with its confirmation.
    pub(crate) gaps: Vec<v1::Gap>,
}

/// A running fake broker: one node. The nodes of a cluster share all state except their connections, as if they
/// forwarded and replicated every message at once.
#[derive(Clone)]
pub(crate) struct Broker {
    state: Arc<Mutex<State>>,
    changed: Arc<watch::Sender<u64>>,
    cut: Arc<Notify>,
    address: SocketAddr,
    /// Keeps other tests from the port while the node is dead.
    _port: Arc<TcpSocket>,
    /// Index of this node in `Map::nodes`.
    place: usize,
    is_paused: Arc<watch::Sender<bool>>,
    accepting: Arc<Mutex<Option<AbortHandle>>>,
}

impl Broker {
    pub(crate) async fn start() -> Self {
        Self::start_cluster(1).await.pop().unwrap()
    }

    /// Starts the nodes of one cluster. They lead the vbuckets in turn.
    pub(crate) async fn start_cluster(nodes: usize) -> Vec<Self> {
        let leaders = (0..log::VBUCKETS as usize).map(|vbucket| Some(vbucket % nodes)).collect();
        let map = Map { cluster_id: [7; 16], version: 1, nodes: Vec::new(), leaders };
        let state = State { map, ..State::default() };
        let state = Arc::new(Mutex::new(state));
        let changed = Arc::new(watch::Sender::new(0));
        let mut brokers = Vec::new();
        for place in 0..nodes {
            let port = closed_port();
            let address = port.local_addr().unwrap();
            let listener = TcpListener::bind(address).await.unwrap();
            state.lock().unwrap().map.nodes.push(address.to_string());
            state.lock().unwrap().maps_asked_at.push(0);
            let broker = Self {
                state: Arc::clone(&state),
                changed: Arc::clone(&changed),
                cut: Arc::default(),
                address,
                _port: Arc::new(port),
                place,
                is_paused: Arc::new(watch::Sender::new(false)),
                accepting: Arc::default(),
            };
            broker.accept(listener);
            brokers.push(broker);
        }
        brokers
    }

    fn accept(&self, listener: TcpListener) {
        let task = tokio::spawn(serve::accept(self.clone(), listener));
        *self.accepting.lock().unwrap() = Some(task.abort_handle());
    }

    /// Kills the node: its connections break, and it accepts no new ones.
    pub(crate) async fn kill(&self) {
        let accepting = self.accepting.lock().unwrap().take().unwrap();
        accepting.abort();
        while !accepting.is_finished() {
            tokio::task::yield_now().await;
        }
        self.cut_all();
    }

    /// Starts a killed node again, at the same address.
    pub(crate) async fn revive(&self) {
        self.accept(TcpListener::bind(self.address).await.unwrap());
    }

    /// Pauses or resumes the node. A paused node accepts connections and requests, but answers none.
    pub(crate) fn pause(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    /// Waits while the node is paused.
    async fn gate(&self) {
        let _ = self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await;
    }

    /// Publishes a newer cluster map, with these leaders of the vbuckets.
    pub(crate) fn lead(&self, leaders: impl IntoIterator<Item = Option<usize>>) {
        {
            let mut state = self.lock();
            state.map.leaders = leaders.into_iter().collect();
            state.map.version += 1;
        }
        self.touch();
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Cuts every connection to the node.
    pub(crate) fn cut_all(&self) {
        self.cut.notify_waiters();
    }

    /// Adds faults for the next push requests, one for each request.
    pub(crate) fn fault(&self, faults: impl IntoIterator<Item = PushFault>) {
        self.lock().pushes.faults.extend(faults);
    }

    /// Payloads of all stored messages, in the order in which they were stored.
    pub(crate) fn payloads(&self) -> Vec<String> {
        let payload = |stored: &Stored| String::from_utf8(stored.payload.clone()).unwrap();
        self.lock().log.all().iter().map(payload).collect()
    }

    /// Waits until `is_met` returns true.
    pub(crate) async fn until(&self, what: &str, mut is_met: impl FnMut(&State) -> bool) {
        let mut changed = self.changed.subscribe();
        let met = async {
            while !is_met(&self.lock()) {
                changed.changed().await.unwrap();
            }
        };
        tokio::time::timeout(DEADLINE, met).await.unwrap_or_else(|_| panic!("not in time: {what}"));
    }

    /// Notifies the tests that wait for a change.
    fn touch(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

/// Reserves a port that refuses connections. Only a listener that names the port can take it.
pub(crate) fn closed_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

/// An address whose lookup fails without a request to a name server, because a part of a name has 63 bytes at most.
pub(crate) fn unresolvable_address() -> String {
    format!("{}.invalid:1", "x".repeat(64))
}

/// Fails the test when `future` takes too long.
pub(crate) async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("in time")
}
