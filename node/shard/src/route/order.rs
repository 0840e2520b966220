//! Keeps the order of a producer's messages after one of them has failed (rejected or `unknown`).
//!
//! After a failure, the router rejects the producer's later messages for the same vbucket until the producer retries
//! the failed one ([`ProducerOrder`]).
//!
//! That alone is not enough. Suppose that messages 5 and 6 were rejected, and 7 still waits in the router. After the
//! retry of 5, sending 7 would overtake 6. So the router also rejects higher sequences that arrived before the retry
//! (the *fence*). The producer then retries all of them in order.
//!
//! The router keeps this state even after the retry. A delayed message, for example from an older producer epoch,
//! can still arrive, and the router needs the state to reject it.

use std::collections::BTreeMap;

use broky_proto::id::{Numbered, ProducerEpoch, ProducerId, Sequence, VBucketId};
use broky_replication::ProducerOrder;

/// The router keeps ordering state for at most this many pairs of producer and vbucket. At the limit, it forgets half
/// of the producers, and keeps those with the most recent failures.
const ENTRIES_MAX: usize = 1 << 16;

/// The ordering state for each pair of producer and vbucket that has had a failed message. A message has failed
/// when its outcome is rejected or `unknown`.
#[derive(Default, Debug)]
pub(crate) struct ProducerOrders {
    producers: BTreeMap<ProducerId, Producer>,
    /// Number of entries in the `vbuckets` of all producers together.
    count: usize,
}

/// One producer's ordering state, for each vbucket in which one of its messages has failed (rejected or `unknown`).
#[derive(Default, Debug)]
pub(crate) struct Producer {
    vbuckets: BTreeMap<VBucketId, FencedOrder>,
    /// The number of the producer's latest request that had a failed message. The router numbers requests as they
    /// arrive.
    failed_at: u64,
}

#[derive(Clone, Default, Debug)]
struct FencedOrder {
    order: ProducerOrder,
    /// Marks the producer's retry after a failure: its producer epoch, its first sequence, and the arrival number of
    /// its request. `None` before the first retry.
    ///
    /// The router rejects higher sequences of this epoch that arrived before the retry. Example: sequences 5 and 6 were
    /// rejected, and 7 still waits in the router. After the retry of 5, sending 7 would overtake 6.
    fence: Option<(ProducerEpoch, Sequence, u64)>,
}

impl FencedOrder {
    /// Records a message that is committed or about to be sent. If the message is the awaited retry or starts a new
    /// producer epoch, also updates `fence`. The router then rejects higher sequences that arrived before this message.
    fn pass(&mut self, message: Numbered, arrival: u64) {
        let Numbered { epoch, sequence, .. } = message;
        let before = self.order;
        self.order.pass(epoch, sequence);
        if self.order != before {
            let same = self.fence.filter(|(fenced, ..)| *fenced == epoch);
            let (_, first, until) = same.unwrap_or((epoch, sequence, arrival));
            self.fence = Some((epoch, first.min(sequence), until.max(arrival)));
        }
    }

    /// Whether the router may send a message.
    fn admits(&mut self, message: Numbered, arrival: u64) -> bool {
        let Numbered { epoch, sequence, .. } = message;
        if !self.order.admits(epoch, sequence) {
            return false;
        }
        self.pass(message, arrival);
        !self.fence.is_some_and(|(fenced, first, until)| fenced == epoch && arrival < until && first < sequence)
    }
}

impl Producer {
    /// Whether the router may send a message without breaking the producer's order. If so, records the message as sent.
    /// `arrival` is the position of the message's request in the order of arrival.
    pub(crate) fn admit(&mut self, vbucket: VBucketId, message: Numbered, arrival: u64) -> bool {
        self.vbuckets.get_mut(&vbucket).is_none_or(|fenced| fenced.admits(message, arrival))
    }

    /// Records that a message is committed.
    pub(crate) fn pass(&mut self, vbucket: VBucketId, message: Numbered, arrival: u64) {
        if let Some(fenced) = self.vbuckets.get_mut(&vbucket) {
            fenced.pass(message, arrival);
        }
    }
}

impl ProducerOrders {
    /// The ordering state of a producer. `None` when the router remembers no failed message of the producer.
    #[inline]
    pub(crate) fn of(&mut self, producer: ProducerId) -> Option<&mut Producer> {
        if self.producers.is_empty() { None } else { self.producers.get_mut(&producer) }
    }

    /// Records a failed message (rejected or `unknown`). The router then rejects the producer's later messages for this
    /// vbucket until the producer retries.
    pub(crate) fn note_failure(&mut self, vbucket: VBucketId, message: Numbered, arrival: u64) {
        if self.count >= ENTRIES_MAX {
            self.forget();
        }
        let producer = self.producers.entry(message.producer).or_default();
        producer.failed_at = producer.failed_at.max(arrival);
        let before = producer.vbuckets.len();
        producer.vbuckets.entry(vbucket).or_default().order.refuse(message.epoch, message.sequence);
        self.count += producer.vbuckets.len() - before;
    }

    pub(crate) fn remove(&mut self, producer: ProducerId) {
        self.count -= self.producers.remove(&producer).map_or(0, |it| it.vbuckets.len());
    }

    /// Forgets half of the producers. Keeps those with the most recent failures.
    fn forget(&mut self) {
        let mut arrivals: Vec<u64> = self.producers.values().map(|producer| producer.failed_at).collect();
        let middle = arrivals.len() / 2;
        let (_, middle, _) = arrivals.select_nth_unstable(middle);
        let middle = *middle;
        self.producers.retain(|_, producer| producer.failed_at >= middle);
        self.count = self.producers.values().map(|producer| producer.vbuckets.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VBUCKET: VBucketId = VBucketId(2);

    fn message(sequence: u64) -> Numbered {
        Numbered { producer: ProducerId(1), epoch: ProducerEpoch(5), sequence: Sequence(sequence) }
    }

    fn admits(orders: &mut ProducerOrders, message: Numbered, arrival: u64) -> bool {
        orders.of(message.producer).is_none_or(|producer| producer.admit(VBUCKET, message, arrival))
    }

    #[test]
    fn later_message_that_arrived_before_the_retry_is_rejected() {
        let mut orders = ProducerOrders::default();
        orders.note_failure(VBUCKET, message(3), 0);
        assert!(!admits(&mut orders, message(4), 1));
        assert!(admits(&mut orders, message(3), 3));
        assert!(!admits(&mut orders, message(4), 2), "it came before");
        assert!(admits(&mut orders, message(4), 4));
    }

    #[test]
    fn late_message_of_a_lower_producer_epoch_is_rejected() {
        let mut orders = ProducerOrders::default();
        orders.note_failure(VBUCKET, message(3), 1);
        let again = |sequence| Numbered { epoch: ProducerEpoch(6), ..message(sequence) };
        assert!(admits(&mut orders, again(3), 3) && admits(&mut orders, again(4), 4));
        assert!(!admits(&mut orders, message(5), 5));
        orders.note_failure(VBUCKET, message(5), 5);
        assert!(admits(&mut orders, again(5), 4), "a rejection in an old epoch does not affect the new one");
    }

    #[test]
    fn late_commit_of_a_failed_message_admits_its_successors() {
        let mut orders = ProducerOrders::default();
        orders.note_failure(VBUCKET, message(3), 1);
        orders.of(ProducerId(1)).unwrap().pass(VBUCKET, message(3), 1);
        assert!(admits(&mut orders, message(4), 2));
    }

    #[test]
    fn producers_with_the_oldest_failures_are_evicted() {
        let mut orders = ProducerOrders::default();
        let of = |producer| Numbered { producer: ProducerId(producer), ..message(1) };
        let max = ENTRIES_MAX as u64;
        (1..=max + 1).for_each(|at| orders.note_failure(VBUCKET, of(at), at));
        assert_eq!((orders.count, orders.producers.len()), (ENTRIES_MAX / 2 + 1, ENTRIES_MAX / 2 + 1));
        assert!(orders.of(ProducerId(1)).is_none() && orders.of(ProducerId(max + 1)).is_some());
    }
}
