//! Relayed deliveries between nodes. When a worker's clients subscribe to messages that its node does not hold, the
//! worker reads these messages from their leaders. Other nodes read from this worker in the same way.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_delivery::RelayId;
use broky_proto::data_v1::to_relay;
use broky_proto::error::Refusal;
use broky_proto::id::Member;
use broky_proto::relay::{decode_history, decode_to_owner, decode_to_relay};
use broky_proto::v1::ErrorCode;
use broky_shard::{Frame, HistoryId, Outbox, ReaderId, UpstreamId};
use bytes::Bytes;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::links::{BACKOFF_MIN, Links};
use super::{FrameQueue, Method, Outbound};
use crate::memory::account::Purpose;
use crate::threads::{Cell, spawn};
use crate::worker::slice::TimeSlice;
use crate::worker::{OnDrop, Worker, take_each};

/// A subscription that starts at older messages may have to fetch them from another node. These messages are its
/// *history*. The fetch pauses while this many fetched deliveries wait for the subscriber.
const BACKLOG_MAX: usize = 2;
/// How many history streams a worker has open at the same time. Each fetches from another node the messages that one
/// resuming subscription has missed. With a higher limit, many subscriptions that resume at once begin sooner, but use
/// more memory.
const HISTORIES_MAX: usize = 128;
/// How many extra streams may fetch older messages from other nodes when [`HISTORIES_MAX`] streams are already open. An
/// extra stream fetches only the first delivery, which the node needs before it can confirm the subscription. So a new
/// subscriber gets its confirmation even while slow subscribers occupy all regular streams.
const BEGINNINGS_MAX: usize = 32;
/// A worker opens so many history streams to one node at a time. Each may need a new connection, and a crowd of them would fill that
/// node's peer port and stall its control plane.
const DIALS_MAX: usize = 8;
/// When a subscriber reads nothing for this long, the worker closes the stream that fetches its older messages from
/// another node. The fetch resumes when the subscriber reads again.
const STALLED: Duration = Duration::from_secs(5);
/// While the other node is silent, a fetch checks this often whether its subscription still needs it.
const CHECK_PERIOD: Duration = Duration::from_millis(250);

/// The relay state of a worker: its links to the leaders that it reads from, and the nodes that read from it.
pub(crate) struct Relays {
    /// The links to the leaders that this worker reads from.
    pub(crate) links: Links,
    queues: AtomicRefCell<BTreeMap<UpstreamId, FrameQueue>>,
    next_id: Cell<u64>,
    /// The wakers of the streams on which other nodes wait for the next delivery from this worker.
    wakers: AtomicRefCell<BTreeMap<RelayId, Waker>>,
    /// Wakes the paused fetches of older messages, when a subscriber has read a delivery or has closed.
    room: Notify,
    /// Limits the streams that fetch older messages from other nodes to [`HISTORIES_MAX`]. Each stream holds one
    /// permit.
    histories: Semaphore,
    /// Reserve permits for when `histories` has none left. A stream with such a permit fetches only the first delivery,
    /// which the node needs to confirm a new subscription.
    beginnings: Semaphore,
    /// For each node to which history streams are opening: the permits of [`DIALS_MAX`].
    dials: AtomicRefCell<BTreeMap<Member, Weak<Semaphore>>>,
}

impl Default for Relays {
    fn default() -> Self {
        Self {
            links: Links::default(),
            queues: AtomicRefCell::default(),
            next_id: Cell::default(),
            wakers: AtomicRefCell::default(),
            room: Notify::new(),
            histories: Semaphore::new(HISTORIES_MAX),
            beginnings: Semaphore::new(BEGINNINGS_MAX),
            dials: AtomicRefCell::default(),
        }
    }
}

impl Relays {
    fn dials_to(&self, member: Member) -> Arc<Semaphore> {
        let mut dials = self.dials.borrow_mut();
        dials.retain(|_, permits| permits.strong_count() > 0);
        let known = dials.get(&member).and_then(Weak::upgrade).filter(|permits| !permits.is_closed());
        let permits = known.unwrap_or_else(|| Arc::new(Semaphore::new(DIALS_MAX)));
        dials.insert(member, Arc::downgrade(&permits));
        permits
    }
}

impl Worker {
    /// Opens the links on which the shard wants to read relayed deliveries, and closes the links that it no longer
    /// wants.
    pub(crate) fn link_upstreams(self: &Arc<Self>) {
        let wanted = self.shard.read().wanted_upstreams();
        self.relays.links.update(&wanted, |member| self.clone().keep_upstream(member));
    }

    async fn keep_upstream(self: Arc<Self>, member: Member) {
        let serve = |stream, queue| self.take_relayed(member, stream, queue);
        self.peers.keep_link(&self.shard, member, Method::Relay, serve).await;
    }

    /// Takes the relayed deliveries of a leader until its stream ends.
    async fn take_relayed(self: &Arc<Self>, member: Member, mut stream: Outbound, queue: FrameQueue) {
        let id = UpstreamId(self.relays.next_id.replace(self.relays.next_id.get() + 1));
        self.relays.queues.borrow_mut().insert(id, queue);
        let guard = OnDrop(|| {
            self.relays.queues.borrow_mut().remove(&id);
            self.act(|shard, out| shard.handle_upstream_closed(id, out));
        });
        self.act(|shard, out| shard.handle_upstream_open(id, member, out));
        let mut slice = TimeSlice::default();
        while !stream.is_needless_detour()
            && let Some(message) = stream.next().await
        {
            let frame = message.and_then(decode_to_relay);
            // Each answer to an interest can begin a subscription, and thousands arrive in one read.
            if matches!(frame, Ok(to_relay::Frame::Wanted(_))) {
                slice.yield_if_over().await;
            }
            let taken = frame.and_then(|frame| self.act(|shard, out| shard.handle_to_relay(id, frame, out)));
            if let Err(error) = taken {
                tracing::warn!(node = self.peers.name_of(member), %error, "a relayed stream begins anew");
                break;
            }
        }
        drop(guard);
    }

    /// Carries out the actions of the shard that concern relayed deliveries.
    pub(crate) fn dispatch_relays(self: &Arc<Self>, outbox: &mut Outbox) {
        take_each(&mut outbox.to_upstreams, |(id, frame)| {
            if let Some(queue) = self.relays.queues.borrow().get(&id) {
                queue.push(frame);
            }
        });
        take_each(&mut outbox.wake_relays, |id| {
            if let Some(waker) = self.relays.wakers.borrow_mut().remove(&id) {
                waker.wake();
            }
        });
        take_each(&mut outbox.histories, |(name, member, request)| {
            spawn(self.clone().fetch_history(name, member, request));
        });
    }

    /// Lets the fetches of older messages check whether their subscribers have read a delivery, or have closed.
    pub(crate) fn resume_histories(&self) {
        if self.shard.read().has_histories() {
            self.relays.room.notify_waiters();
        }
    }

    /// Fetches older messages for a subscription from the node `member`, no faster than the subscriber reads. Notifies
    /// the shard when the fetch ends.
    async fn fetch_history(self: Arc<Self>, name: HistoryId, member: Member, request: Bytes) {
        let is_whole = self.take_history(name, member, request).await;
        self.act(|shard, out| shard.handle_history_end(name, is_whole, out));
    }

    /// Streams older messages for a subscription from the node `member` into the shard. Returns whether all requested
    /// messages have arrived.
    async fn take_history(self: &Arc<Self>, name: HistoryId, member: Member, request: Bytes) -> bool {
        let Relays { histories, beginnings, .. } = &self.relays;
        // The node cannot confirm a new subscription before the first fetched delivery arrives. Slow subscribers must
        // not delay that by holding all `histories` permits. So when none is free, take a `beginnings` permit and fetch
        // only the first delivery. The shard requests the rest later.
        let is_beginning = histories.available_permits() == 0 && self.shard.read().is_history_unheard(name);
        // A joint request must not wait for slow subscribers. `acquire_many` cannot fail, because the semaphores never close.
        let permits = u32::from(!self.shard.read().is_history_joint(name));
        let permit = if is_beginning { beginnings } else { histories }.acquire_many(permits).await;
        let Ok(_permit) = permit else { return false };
        let Some(mut stream) = self.open_history_stream(name, member, request).await else { return false };
        let mut stalled_at = Instant::now() + STALLED;
        loop {
            let room = self.relays.room.notified();
            let backlog = self.shard.read().history_backlog(name);
            let Some(backlog) = backlog else { return false };
            if backlog >= BACKLOG_MAX {
                if tokio::time::timeout_at(stalled_at, room).await.is_err() {
                    return false;
                }
                continue;
            }
            stalled_at = Instant::now() + STALLED;
            // Waiting for `room` here would wake all fetches at each poll of any subscriber.
            drop(room);
            let Ok(message) = tokio::time::timeout(CHECK_PERIOD, stream.next()).await else { continue };
            match message {
                // An empty message is the end mark, which follows the last delivery.
                Some(Ok(message)) if message.is_empty() => return true,
                Some(Ok(message)) => {
                    let message = self.clients.account.force(Purpose::Answer, message.len()).attach(message);
                    self.act(|shard, out| shard.handle_history(name, message, out));
                }
                Some(Err(_)) | None => {
                    // The other node may lack the memory for an answer, and the shard repeats the request at once.
                    tokio::time::sleep(BACKOFF_MIN).await;
                    return false;
                }
            }
            if is_beginning {
                return false;
            }
        }
    }

    /// Sends a request for history. `None` when that has failed, or when no subscription needs the answer any more.
    async fn open_history_stream(&self, name: HistoryId, member: Member, request: Bytes) -> Option<Outbound> {
        let dials = self.relays.dials_to(member);
        if let Ok(_permit) = dials.acquire().await {
            self.shard.read().history_backlog(name)?;
            let shard = self.shard.read().config().shard;
            let with_request = || {
                let queue = FrameQueue::default();
                queue.push(request.clone().into());
                queue.close();
                queue
            };
            if let Some(Ok(stream)) = self.peers.open_pooled((member, shard, Method::History), with_request).await {
                return Some(stream);
            }
            // The waiting requests fail too. Otherwise they would time out one after the other, and delay those for other nodes.
            dials.close();
        }
        // The shard repeats a failed request at once.
        tokio::time::sleep(BACKOFF_MIN).await;
        None
    }

    /// Registers another node as a reader of the vbuckets that this worker's shard leads.
    pub(crate) fn open_relay(&self) -> RelayId {
        self.shard.write().open_relay()
    }

    /// Handles a frame on the relay link `id`. With these frames, another node selects the messages that this worker
    /// must send to it: by vbucket, pattern and key_partition.
    pub(crate) fn take_from_relay(self: &Arc<Self>, id: RelayId, message: Bytes) -> Result<(), String> {
        let frame = decode_to_owner(message).map_err(|error| error.to_string())?;
        self.act(|shard, out| shard.handle_to_upstream(id, frame, out)).map_err(|error| error.to_string())
    }

    /// The next delivery for another node that reads from this worker.
    pub(crate) fn poll_relay(&self, id: RelayId, cx: &Context<'_>) -> Poll<Frame> {
        match self.shard.write().poll_relay(id) {
            Some(frame) => Poll::Ready(frame),
            None => {
                self.relays.wakers.borrow_mut().insert(id, cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Stops relaying messages on the link `id`, and removes the link's state.
    pub(crate) fn close_relay(&self, id: RelayId) {
        self.relays.wakers.borrow_mut().remove(&id);
        self.shard.write().close_relay(id);
    }

    /// Opens a subscription for another node, which fetches older messages on behalf of one of its subscribers.
    pub(crate) fn open_history(self: &Arc<Self>, request: Bytes) -> Result<ReaderId, Refusal> {
        let history = decode_history(request).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
        let id = self.act(|shard, out| shard.open_history(&history, out))?;
        self.readers.open(id, None, "");
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn dials_are_limited_for_each_node_and_begin_anew_after_a_failure() {
        let relays = Relays::default();
        let [one, other] = [1, 2].map(|node| Member { node: NodeId(node), incarnation: Incarnation(1) });
        let open = |member| relays.dials_to(member).try_acquire_owned().ok();
        let dials: Vec<_> = (0..100).filter_map(|_| open(one)).collect();
        assert_eq!(dials.len(), DIALS_MAX);
        assert!(open(other).is_some());
        relays.dials_to(one).close();
        assert!(open(one).is_some());
    }
}
