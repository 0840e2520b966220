//! The border between a [`Core`](super::Core) and its driver.

use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_proto::wire::Push;
use broky_shard::{Frame, Outbox, Part, Post, Reply, ShardId, Ticket};
use bytes::Bytes;

use super::{OwnerTicket, RequestId};

/// The node around a core: its clocks, its other workers, and its limit for waiting requests.
pub trait Runtime {
    /// The monotonic clock.
    fn now(&self) -> Timestamp;

    /// The wall clock, in Unix nanoseconds.
    fn unix_ns(&self) -> i64;

    /// The cluster clock, in nanoseconds.
    fn cluster_ns(&self) -> i64;

    /// Puts a post into the inbox of a worker. Unlike the [`Effects`], a post leaves during the call, so that the shards store
    /// their parts of a request at the same time.
    fn post(&mut self, to: ShardId, post: Post);

    /// Whether the node has room for a further request of this size. Otherwise the core refuses the request.
    fn may_wait(&self, bytes: usize) -> bool;

    /// Replaces the size with which one request counts towards that room.
    fn count_waiting(&mut self, bytes_before: usize, bytes: usize);

    /// Shows a check the messages that the shard is about to store.
    fn watch_store(&mut self, _request: &Bytes, _push: &Push, _ticket: Ticket) {}

    /// Shows a check the replies that one change of the shard has added.
    fn watch_change<'a>(&mut self, _replies: impl Iterator<Item = &'a Reply>) {}
}

/// The actions that a core requests. The driver removes and carries out all of them after each call.
///
/// It wakes the readers before it passes on the answers. So a message is on its way to its subscribers before its producer gets
/// the answer.
#[derive(Debug)]
pub struct Effects<Caller, Peer> {
    /// The shard's actions for readers, links, timers and the control plane.
    pub shard: Outbox,
    /// Subscriptions of owners that may have a frame. Call [`Core::poll_source`](super::Core::poll_source) for each.
    pub woken_sources: Vec<OwnerTicket>,
    /// Requests of this worker whose messages all have an outcome.
    pub answers: Vec<Answer<Caller>>,
    /// Framed outcomes, for the nodes that have forwarded these requests.
    pub to_forwarders: Vec<(Peer, Frame)>,
    /// Parts of requests, for the processes that lead their vbuckets. They must keep their order.
    pub forwards: Vec<(Member, Part)>,
    /// Messages wait in the router. Call [`Core::handle_timeout`](super::Core::handle_timeout) at the router's next timeout.
    pub is_rerouting: bool,
    /// The core has rejected messages, because the node had no room for their request.
    pub has_refused: bool,
    /// The shard has got messages, and may [need a flush](broky_shard::Shard::needs_flush). Nearly each push sets this flag, so
    /// [`Effects::is_empty`] ignores it.
    pub has_stored: bool,
    /// Whether `shard` may have work for the core. False between two calls.
    pub(super) is_unsettled: bool,
}

/// The notice that a request is complete.
#[derive(Debug)]
pub struct Answer<Caller> {
    /// The key for [`Requests::take`](super::Requests::take), unless the request is abandoned.
    pub id: RequestId,
    /// The value with which the driver began the request.
    pub caller: Caller,
}

impl<Caller, Peer> Effects<Caller, Peer> {
    /// Whether there is nothing to carry out.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let Self {
            shard,
            woken_sources,
            answers,
            to_forwarders,
            forwards,
            is_rerouting,
            has_refused,
            has_stored: _,
            is_unsettled: _,
        } = self;
        let are_pushes_quiet = answers.is_empty() && to_forwarders.is_empty() && forwards.is_empty();
        are_pushes_quiet && woken_sources.is_empty() && !is_rerouting && !has_refused && shard.is_empty()
    }
}

impl<Caller, Peer> Default for Effects<Caller, Peer> {
    fn default() -> Self {
        Self {
            shard: Outbox::default(),
            woken_sources: Vec::new(),
            answers: Vec::new(),
            to_forwarders: Vec::new(),
            forwards: Vec::new(),
            is_rerouting: false,
            has_refused: false,
            has_stored: false,
            is_unsettled: false,
        }
    }
}
