//! Holds pushes while the link to a follower is full, and releases them fairly.
//!
//! A block that the leader has sent delays all later blocks. So under overload, requests wait here, before they get
//! offsets. Their producers get no answer, and slow down. The producers take turns, with one request each.
//!
//! A small request of a producer without held requests passes at once. So a light client waits only for the bytes in
//! flight.
//!
//! **Invariant:** the requests of one producer keep their order. Requests without a producer id share one queue, but
//! wait behind it only for the same key_partition.

use std::collections::{BTreeMap, VecDeque};

use broky_proto::id::{ProducerId, Token};
use broky_proto::time::{PushTime, Timestamp};
use broky_proto::wire::{Entry, Push};
use bytes::Bytes;

use crate::ids::{SessionId, Ticket, Waits};

/// The largest request that may pass a full link: 4 KiB.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// The bytes of such requests between two acknowledgements: 16 KiB.
const PASSING_BYTES_MAX: usize = 16 << 10;

/// The arguments of a push that waits.
#[derive(Debug)]
pub(crate) struct HeldPush {
    /// The arrival of the push, on the clocks of its messages and on the shard's clock.
    pub(crate) arrival: (PushTime, Timestamp),
    pub(crate) request: Bytes,
    pub(crate) push: Push,
    pub(crate) ticket: Ticket,
}

/// The pushes that wait at one shard.
#[derive(Default, Debug)]
pub(crate) struct Held {
    /// No queue is empty.
    queues: BTreeMap<ProducerId, VecDeque<HeldPush>>,
    /// One entry for each queue, in the order of their turns.
    turns: VecDeque<Turn>,
    /// The number of held messages without a producer id, for each token.
    anonymous: BTreeMap<Token, usize>,
    /// The size of the held requests that other nodes have forwarded.
    forwarded_bytes: usize,
    /// The bytes of the small requests that have passed since the latest acknowledgement.
    passed_bytes: usize,
}

#[derive(Debug)]
struct Turn {
    producer: ProducerId,
    /// The links that the oldest request needs, and that were full at each of its turns. `None` before its first turn.
    /// A request could starve if it needed room on all its links at the same moment.
    awaited: Option<Vec<SessionId>>,
}

impl HeldPush {
    /// The time for the messages, when the shard stores them at `now`. A time to live runs from the arrival.
    pub(crate) fn time_at(&self, now: Timestamp) -> PushTime {
        let (PushTime { unix_ns, cluster_ns }, since) = self.arrival;
        let waited_ns = i64::try_from(now.since(since).as_nanos()).unwrap_or(i64::MAX);
        PushTime { unix_ns: unix_ns.saturating_add(waited_ns), cluster_ns }
    }

    fn forwarded_bytes(&self) -> usize {
        if matches!(self.ticket.waits, Waits::Forwarded(_)) { self.request.len() } else { 0 }
    }

    fn anonymous_tokens(&self) -> impl Iterator<Item = Token> {
        self.push.entries.iter().take_while(|_| self.push.producer == ProducerId(0)).map(|entry| entry.token)
    }
}

impl Held {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    pub(crate) fn forwarded_bytes(&self) -> usize {
        self.forwarded_bytes
    }

    /// Whether the shard may store a new push at once. `is_blocked` is true when the push needs a full link.
    #[inline]
    pub(crate) fn admit(&mut self, push: &Push, is_blocked: bool) -> bool {
        let follows = |entry: &Entry| push.producer != ProducerId(0) || self.anonymous.contains_key(&entry.token);
        if self.queues.contains_key(&push.producer) && push.entries.iter().any(follows) {
            return false;
        }
        let bytes = if is_blocked { bytes_of(push) } else { 0 };
        let passes = bytes <= SMALL_BYTES_MAX && self.passed_bytes + bytes <= PASSING_BYTES_MAX;
        self.passed_bytes += if passes { bytes } else { 0 };
        passes
    }

    pub(crate) fn hold(&mut self, held: HeldPush) {
        let producer = held.push.producer;
        self.forwarded_bytes += held.forwarded_bytes();
        held.anonymous_tokens().for_each(|token| *self.anonymous.entry(token).or_default() += 1);
        let queue = self.queues.entry(producer).or_default();
        if queue.is_empty() {
            self.turns.push_back(Turn { producer, awaited: None });
        }
        queue.push_back(held);
    }

    /// Lets further small requests pass.
    pub(crate) fn handle_ack(&mut self) {
        self.passed_bytes = 0;
    }

    /// Takes the next push that awaits no link. `full` has the full links, and `needs` tells whether a push needs one.
    pub(crate) fn release(&mut self, full: &[SessionId], needs: impl Fn(&Push, SessionId) -> bool) -> Option<HeldPush> {
        let at = self.turns.iter_mut().position(|Turn { producer, awaited }| {
            let oldest = self.queues.get(producer).and_then(VecDeque::front);
            let awaited = awaited.get_or_insert_with(|| full.to_vec());
            awaited.retain(|link| full.contains(link) && oldest.is_some_and(|it| needs(&it.push, *link)));
            awaited.is_empty()
        })?;
        let producer = self.turns.remove(at)?.producer;
        let queue = self.queues.get_mut(&producer)?;
        let held = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&producer);
        } else {
            self.turns.push_back(Turn { producer, awaited: None });
        }
        self.forwarded_bytes -= held.forwarded_bytes();
        for token in held.anonymous_tokens() {
            if let Some(count @ 2..) = self.anonymous.remove(&token) {
                self.anonymous.insert(token, count - 1);
            }
        }
        Some(held)
    }

    /// The links for which pushes waited at the latest [`Held::release`], ascending.
    pub(crate) fn awaited(&self) -> Vec<SessionId> {
        let mut links: Vec<_> = self.turns.iter().flat_map(|turn| turn.awaited.iter().flatten()).copied().collect();
        links.sort_unstable();
        links.dedup();
        links
    }
}

/// The size of a push's messages.
pub(crate) fn bytes_of(push: &Push) -> usize {
    push.entries.iter().map(Entry::len_to_store).sum()
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::{Message, PushRequest};
    use broky_proto::wire::scan_push;
    use prost::Message as _;

    use super::*;
    use crate::ids::ShardId;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);

    /// Messages of the same size have the same key.
    fn push(producer_id: u64, sequence: u64, bytes: usize) -> HeldPush {
        let message = Message { key: bytes.to_string().into(), payload: vec![0; bytes].into(), ..Message::default() };
        let request = PushRequest { messages: vec![message], producer_id, sequence, ..PushRequest::default() };
        let request = Bytes::from(request.encode_to_vec());
        HeldPush {
            arrival: (PushTime { unix_ns: 0, cluster_ns: 0 }, Timestamp::default()),
            push: scan_push(&request, usize::MAX).unwrap(),
            request,
            ticket: Ticket { home: ShardId(0), waits: Waits::Forwarded(0) },
        }
    }

    #[test]
    fn producers_take_turns_and_keep_their_order() {
        let mut held = Held::default();
        for (producer, sequence) in [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2)] {
            held.hold(push(producer, sequence, 10));
        }
        let released = std::iter::from_fn(|| held.release(&[], |_, _| true));
        let order: Vec<_> = released.map(|it| (it.push.producer.0, it.push.sequence.0)).collect();
        assert_eq!(order, [(1, 1), (2, 1), (1, 2), (2, 2), (1, 3)]);
        assert_eq!(held.forwarded_bytes(), 0);
    }

    #[test]
    fn few_small_requests_of_other_producers_pass_a_full_link() {
        let mut held = Held::default();
        held.hold(push(1, 1, 100_000));
        assert!(!held.admit(&push(1, 2, 10).push, false));
        assert!(!held.admit(&push(2, 1, 100_000).push, true));
        assert_eq!((2..100).filter(|producer| held.admit(&push(*producer, 1, 4_000).push, true)).count(), 4);
        assert!(held.admit(&push(2, 1, 100_000).push, false));
    }

    #[test]
    fn request_without_a_producer_waits_only_behind_its_own_key() {
        let mut held = Held::default();
        [10, 10, 20].into_iter().for_each(|bytes| held.hold(push(0, 0, bytes)));
        assert!(held.admit(&push(0, 0, 30).push, true));
        for _ in 0..2 {
            assert!(!held.admit(&push(0, 0, 10).push, false));
            held.release(&[], |_, _| true);
        }
        assert!(held.admit(&push(0, 0, 10).push, false));
    }

    #[test]
    fn request_passes_links_that_never_have_room_together() {
        let mut held = Held::default();
        held.hold(push(1, 1, 10));
        assert!(held.release(&[A, B], |_, _| true).is_none());
        assert!(held.release(&[A], |_, _| true).is_none());
        assert_eq!(held.awaited(), [A]);
        assert!(held.release(&[B], |_, _| true).is_some());
    }
}
