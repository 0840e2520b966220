//! Keeps the client's cluster map current. The client has one stream of maps, to any node. When that stream ends, the
//! client opens another one.
//!
//! The hard case is when this node is late to answer a push. The node may be dead, and will then never send the next
//! map. Or it may be healthy, and only waiting for another node that is dead. So the client keeps the stream, but also
//! asks the other nodes for the map. It switches streams only when another node has sent a map.
//!
//! **Invariant:** the client's map version never goes back. When a lagging node sends an older map than the client has,
//! the client moves to another node. The exception is a map with another cluster id. Then a new cluster has replaced
//! the old one at a given address, and its versions are not comparable with the old ones.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Topology;
use super::search::{MapStream, decode, search};
use crate::backoff::{Backoff, random};
use crate::sync::lock;
use crate::transport::{Connection, Pool, Responses, within};

const MAP_WAIT: Duration = Duration::from_millis(250);
/// The longest pause between two searches for a node, while a [`Haste`] exists.
const HASTY_PAUSE_MAX: Duration = Duration::from_millis(25);

type Latest = Option<Arc<Topology>>;

/// Provides the newest cluster map. A background task receives new maps. The task starts when the `Feed` is first used,
/// and stops when the `Feed` is dropped.
pub(crate) struct Feed {
    latest: watch::Receiver<Latest>,
    state: Mutex<State>,
    haste: Haste,
}

/// While a clone of this value exists outside the [`Feed`], the client finds a restarted node at once.
#[derive(Clone, Default)]
pub(crate) struct Haste(Arc<()>);

enum State {
    /// The task that receives maps has not started, because the client has not needed the cluster map yet.
    Waiting(Follower),
    Running(JoinHandle<()>),
    Stopped,
}

impl Feed {
    pub(crate) fn new(pool: Arc<Pool>, backoff: Backoff) -> Self {
        let (sender, latest) = watch::channel(None);
        let haste = Haste::default();
        let follower = Follower { pool, backoff, latest: sender, haste: Arc::downgrade(&haste.0) };
        Self { latest, state: Mutex::new(State::Waiting(follower)), haste }
    }

    pub(crate) fn haste(&self) -> Haste {
        self.haste.clone()
    }

    /// Starts to receive new maps. Uses the open stream `first` if there is one, and otherwise opens a stream. Later
    /// calls have no effect.
    pub(crate) fn start(&self, first: Option<(Connection, Responses)>) {
        let mut state = lock(&self.state);
        if let State::Waiting(follower) = &*state {
            *state = State::Running(tokio::spawn(follower.clone().run(first)));
        }
    }

    /// Returns a receiver of the newest map. The first call opens the stream of maps.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Latest> {
        self.start(None);
        self.latest.clone()
    }

    /// Like [`Feed::subscribe`], but first waits a moment for the first map. The map only helps to choose a node, so the
    /// caller can continue without one.
    pub(crate) async fn first_map(&self) -> watch::Receiver<Latest> {
        let mut map = self.subscribe();
        let _ = tokio::time::timeout(MAP_WAIT, map.wait_for(Option::is_some)).await;
        map
    }

    /// Stops receiving new maps.
    pub(crate) fn stop(&self) {
        if let State::Running(task) = std::mem::replace(&mut *lock(&self.state), State::Stopped) {
            task.abort();
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.stop();
    }
}

#[derive(Clone)]
struct Follower {
    pool: Arc<Pool>,
    backoff: Backoff,
    latest: watch::Sender<Latest>,
    haste: Weak<()>,
}

impl Follower {
    async fn run(mut self, first: Option<(Connection, Responses)>) {
        let mut next = first.map(|(connection, responses)| MapStream { connection, responses, map: None });
        let mut avoid: Option<Arc<str>> = None;
        loop {
            let found = match next.take() {
                Some(stream) => {
                    avoid = Some(Arc::clone(stream.connection.address()));
                    self.follow(stream).await
                }
                None => self.search(self.pool.order_shared(avoid.as_deref())).await,
            };
            match found {
                Ok(stream) => next = Some(stream),
                Err(reason) => {
                    tracing::debug!(reason, "cluster map not followed");
                    let pause_max = if self.haste.strong_count() > 1 { HASTY_PAUSE_MAX } else { Duration::MAX };
                    tokio::time::sleep(self.backoff.next_wait(random()).min(pause_max)).await;
                }
            }
        }
    }

    /// Opens a stream of cluster maps to a node at one of these addresses.
    fn search(&self, addresses: Vec<Arc<str>>) -> impl Future<Output = Result<MapStream, String>> {
        search(&self.pool, addresses, self.latest.borrow().clone())
    }

    /// Receives cluster maps from `stream`. When the node is late to answer a push, opens a stream to another node and
    /// returns that stream.
    ///
    /// Returns an error when `stream` fails or brings an outdated map, or when another stream to the same node fails.
    async fn follow(&mut self, stream: MapStream) -> Result<MapStream, String> {
        let MapStream { connection, mut responses, map } = stream;
        let address = connection.address();
        let mut silences = self.pool.silences(address);
        let mut next = match map {
            Some(map) => Ok(map),
            None => within(self.pool.connect_timeout(), async { decode(responses.next().await) }).await,
        };
        loop {
            match next.map(|map| self.take(map)) {
                Ok(true) => {
                    self.pool.handle_answer(address);
                    self.backoff.reset();
                }
                Ok(false) => return Err(format!("{address} has an older map than another node")),
                Err(error) => {
                    self.pool.handle_call_error(&connection, &error);
                    return Err(error.to_string());
                }
            }
            next = tokio::select! {
                message = responses.next() => decode(message),
                // Another stream to the same node broke or went silent, so the map stream may be dead too.
                () = self.pool.distrusted(address) => return Err(format!("{address} cannot be relied on")),
                // This node is late to answer a push, so it may be dead and unable to send the next map. Ask the other
                // nodes too.
                found = async { silences.next().await; self.search_beside(address).await } => return Ok(found),
            };
        }
    }

    /// Opens a stream of cluster maps to any node except the one at `address`. Retries until a node answers.
    async fn search_beside(&self, address: &Arc<str>) -> MapStream {
        let mut backoff = self.backoff;
        loop {
            let mut others = self.pool.order_shared(Some(address));
            others.retain(|other| other != address);
            match self.search(others).await {
                Ok(found) => return found,
                Err(reason) => tracing::debug!(reason, "no other node has the cluster map"),
            }
            tokio::time::sleep(backoff.next_wait(random())).await;
        }
    }

    /// Stores `map` if it supersedes the client's current map. Returns `false` if `map` is older than the current map.
    fn take(&self, map: Topology) -> bool {
        let latest = self.latest.borrow().clone();
        if latest.as_ref().is_none_or(|latest| map.supersedes(latest)) {
            self.pool.learn(&map);
            self.latest.send_replace(Some(Arc::new(map)));
            return true;
        }
        latest.is_some_and(|latest| map.is_as_new_as(&latest))
    }
}

/// The cluster map as a `Stream`: first the newest known map, then each newer one. When maps follow one another
/// quickly, the stream may skip all but the newest. The `Stream` ends when the client is closed.
pub struct TopologyWatch {
    /// Keeps the `Feed` alive, because dropping it stops the task that receives new maps.
    _feed: Arc<Feed>,
    next: Pin<Box<dyn Future<Output = Waited> + Send>>,
}

/// The receiver of cluster maps, and whether it has a new map.
type Waited = (watch::Receiver<Latest>, bool);

impl TopologyWatch {
    pub(crate) fn new(feed: &Arc<Feed>) -> Self {
        let mut latest = feed.subscribe();
        if latest.borrow().is_some() {
            latest.mark_changed();
        }
        Self { _feed: Arc::clone(feed), next: Box::pin(wait(latest)) }
    }

    /// The next map. `None` once the client is closed. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Option<Arc<Topology>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

async fn wait(mut latest: watch::Receiver<Latest>) -> Waited {
    let is_changed = latest.changed().await.is_ok();
    (latest, is_changed)
}

impl Stream for TopologyWatch {
    type Item = Arc<Topology>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (mut latest, is_changed) = ready!(self.next.as_mut().poll(cx));
        let map = latest.borrow_and_update().clone().filter(|_| is_changed);
        // Start the wait for the next map. Once the client is closed, this wait ends at once, so every later poll
        // returns `None`.
        self.next = Box::pin(wait(latest));
        Poll::Ready(map)
    }
}

impl std::fmt::Debug for TopologyWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TopologyWatch").finish_non_exhaustive()
    }
}
