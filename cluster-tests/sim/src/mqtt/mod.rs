//! Model clients for MQTT, and their [`checker`]. They have no clock and no socket, so the simulator and the chaos harness
//! run the same code.
//!
//! At random, a [`client`] publishes, changes its filters, delays its acknowledgements, ends its connection, stays offline,
//! and returns at any node. Once the fleet is *calm*, each client connects and only finishes its open exchanges. It then
//! never ends a connection, because a reconnect could hide a stuck session.

#![expect(clippy::indexing_slicing, reason = "the model makes its own indices")]

mod checker;
mod client;
mod coverage;
mod packet;
mod session;
mod topics;

use broky_mqtt::Loss;
use broky_proto::id::{UserId, VBucketCount, VBucketId};
use broky_proto::time::Timestamp;

use self::checker::Checker;
use self::client::Client;
pub use self::coverage::MqttCoverage;
pub(crate) use self::topics::SHARE;
use crate::sim::Rng;

/// The user of all clients.
pub(crate) const USER: (UserId, &str) = (UserId(0), "");

/// The name of a broken rule, and the details.
type Broken = (&'static str, String);

/// Identifies a connection. It is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SocketId(u64);

/// A request to the driver.
pub enum Action {
    /// Connect to any node. Pass a failure to [`Fleet::handle_end`].
    Dial(SocketId),
    /// Write these bytes to the connection.
    Send(SocketId, Vec<u8>),
    /// End the connection.
    Close(SocketId),
    /// A line for the trace.
    Say(String),
    /// A rule is broken.
    Fail(Broken),
}

/// All model clients of a run.
pub struct Fleet {
    clients: Vec<Client>,
    cx: Context,
}

/// The settings of a [`Fleet`].
pub struct FleetSetup {
    /// Decides all choices of the clients.
    pub seed: u64,
    /// The number of clients.
    pub clients: usize,
    /// The first levels of all topics.
    pub root: &'static str,
    /// Whether the clients use a shared subscription.
    pub has_jobs: bool,
    /// Whether the clients have many large messages, and messages and sessions that expire.
    pub is_varied: bool,
    /// Whether the nodes deny a connection the topic that its user name is.
    pub has_permissions: bool,
    /// Whether the fleet describes its steps with [`Action::Say`].
    pub is_traced: bool,
}

#[derive(Clone, Copy, Debug)]
struct Profile {
    number: usize,
    is_v5: bool,
    is_persistent: bool,
    /// A steady client keeps its session and its first filters, so the end of the run judges all its messages.
    is_steady: bool,
    /// Whether its session lasts only a second without a connection.
    is_brief: bool,
    /// Whether some of its connections may not read [`topics::GUARDED`].
    is_limited: bool,
}

/// The state that all clients share.
struct Context {
    now: Timestamp,
    rng: Rng,
    checker: Checker,
    actions: Vec<Action>,
    last_socket: SocketId,
    has_jobs: bool,
    is_varied: bool,
    /// Whether the nodes may refuse sessions and filters.
    may_be_full: bool,
    is_calm: bool,
    is_traced: bool,
}

impl Fleet {
    /// Creates clients that are not connected yet.
    pub fn new(
        FleetSetup { seed, clients, root, has_jobs, is_varied, has_permissions, is_traced }: FleetSetup,
    ) -> Self {
        let mut cx = Context {
            now: Timestamp::default(),
            rng: Rng::stream(seed, "mqtt clients"),
            checker: Checker::new(root),
            actions: Vec::new(),
            last_socket: SocketId(0),
            has_jobs,
            is_varied,
            may_be_full: false,
            is_calm: false,
            is_traced,
        };
        let client = |number| {
            let is_v5 = cx.rng.chance(650);
            let is_steady = number % 3 == 0;
            let is_brief = is_varied && is_v5 && number % 3 == 1 && cx.rng.chance(500);
            let is_limited = has_permissions && !is_steady && cx.rng.chance(600);
            Client::new(
                &mut cx,
                Profile { number, is_v5, is_persistent: number % 3 < 2, is_steady, is_brief, is_limited },
            )
        };
        Self { clients: (0..clients).map(client).collect(), cx }
    }

    /// The driver carries these out after each input.
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.cx.actions)
    }

    /// Lets each client act. The frequency of the calls decides the load.
    pub fn step(&mut self, now: Timestamp, is_calm: bool) {
        self.cx.now = now;
        self.cx.is_calm = is_calm;
        self.clients.iter_mut().for_each(|client| client.step(&mut self.cx));
    }

    /// Passes bytes that a connection has received to its client.
    pub fn handle_bytes(&mut self, now: Timestamp, socket: SocketId, bytes: &[u8]) {
        self.cx.now = now;
        let sound = self.clients.iter_mut().try_for_each(|client| client.handle_bytes(&mut self.cx, socket, bytes));
        self.cx.actions.extend(sound.err().map(Action::Fail));
    }

    /// Notes that a connection has ended, or could not be opened.
    pub fn handle_end(&mut self, now: Timestamp, socket: SocketId) {
        self.cx.now = now;
        self.cx.say(|| format!("{socket:?} ends"));
        let sound = self.clients.iter_mut().try_for_each(|client| client.handle_end(&mut self.cx, socket));
        self.cx.actions.extend(sound.err().map(Action::Fail));
    }

    /// From now on, the cluster may end connections and reject publishes.
    pub fn note_fault(&mut self) {
        self.cx.checker.has_faults = true;
    }

    /// The nodes may refuse sessions and filters. The clients try again.
    pub(crate) fn note_full_memory(&mut self) {
        self.cx.may_be_full = true;
    }

    /// Notes that a node has logged a loss of this client's session.
    pub(crate) fn note_loss(&mut self, client_id: &str, loss: Loss) {
        self.cx.checker.note_loss(self.clients.iter().position(|client| client.id == client_id), loss);
    }

    /// Notes that a vbucket has lost all its copies.
    pub(crate) fn lose(&mut self, now: Timestamp, vbuckets: VBucketCount, vbucket: VBucketId) {
        self.cx.checker.lose(now, vbuckets, vbucket);
        let hosted = self.clients.iter_mut().filter(|client| client.host().vbucket(vbuckets) == vbucket);
        hosted.for_each(|client| client.lost_at = Some(now));
    }

    /// One reason why the run cannot end yet.
    pub fn unrest(&self) -> Option<Broken> {
        let busy = self.clients.iter().find(|client| !client.is_at_rest());
        busy.map(|client| ("mqtt rest", format!("{client:?}"))).or_else(|| self.cx.checker.unrest())
    }

    /// The counts of the events so far.
    pub fn coverage(&self) -> MqttCoverage {
        self.cx.checker.coverage
    }
}

impl Context {
    /// Whether a client begins something new.
    fn chooses(&mut self, per_mille: u64) -> bool {
        !self.is_calm && self.rng.chance(per_mille)
    }

    fn dial(&mut self) -> SocketId {
        self.last_socket.0 += 1;
        self.actions.push(Action::Dial(self.last_socket));
        self.last_socket
    }

    fn close(&mut self, socket: SocketId) {
        self.actions.push(Action::Close(socket));
    }

    fn say(&mut self, words: impl FnOnce() -> String) {
        self.actions.extend(self.is_traced.then(|| Action::Say(words())));
    }
}

fn require(is_kept: bool, rule: &'static str, words: &str) -> Result<(), Broken> {
    if is_kept { Ok(()) } else { Err((rule, words.to_owned())) }
}
