//! Keeps each producer's messages in order when they reach a new leader before it knows that it leads.
//!
//! Another node may learn of an election before the new leader does. Without this module, messages could then be
//! reordered:
//! 1. The other node forwards message 1 of a producer. The new leader does not know its role yet, and rejects the
//!    message.
//! 2. The leader learns of its role. Message 2 arrives, and the leader stores it.
//! 3. The other node resends message 1, which is now too late.
//!
//! So the shard remembers the rejected messages. When it begins to lead, it rejects later messages of each producer
//! until the first rejected one arrives again ([`broky_replication::ProducerOrder`]).

use std::collections::BTreeMap;

use broky_proto::id::{Epoch, Numbered, ProducerId, VBucketId};

/// Maximum number of [`Refused`] entries. There is one per vbucket, leader epoch and producer.
///
/// When the table is full, the leader cannot remember a rejected message, so later messages could overtake its resend.
/// The forwarding node then reports the rejection to the producer instead of resending.
const ENTRIES_MAX: usize = 1 << 18;

/// The first and last message of one producer that the shard rejected before it knew that it leads the vbucket. Only
/// the producer's newest epoch counts.
///
/// To keep the order, the new leader rejects the producer's later messages until `first` is resent. It does so even if
/// a former leader has stored `first`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Refused {
    first: Numbered,
    last: Numbered,
}

/// Messages that were rejected because they were sent for a leader epoch that this shard does not know yet.
#[derive(Debug, Default)]
pub(crate) struct EarlyRejections {
    refused: BTreeMap<(VBucketId, Epoch), BTreeMap<ProducerId, Refused>>,
    /// Total number of [`Refused`] entries in `refused`.
    count: usize,
}

impl EarlyRejections {
    /// Remembers a message that the shard rejected because it did not know the leader epoch `epoch` yet. Returns false
    /// when the table is full ([`ENTRIES_MAX`]).
    pub(crate) fn note(&mut self, vbucket: VBucketId, epoch: Epoch, message: Numbered) -> bool {
        let is_full = self.count >= ENTRIES_MAX;
        let producers = self.refused.entry((vbucket, epoch)).or_default();
        match producers.get_mut(&message.producer) {
            Some(refused) if refused.first.epoch > message.epoch => {}
            Some(refused) if refused.first.epoch < message.epoch => {
                *refused = Refused { first: message, last: message }
            }
            Some(Refused { first, last }) => {
                first.sequence = first.sequence.min(message.sequence);
                last.sequence = last.sequence.max(message.sequence);
            }
            None if is_full => return false,
            None => {
                producers.insert(message.producer, Refused { first: message, last: message });
                self.count += 1;
            }
        }
        true
    }

    /// Removes and returns each producer's first and last rejected message of the leader epoch `epoch`. Also forgets
    /// the vbucket's earlier epochs. The shard calls this method when it learns of `epoch`.
    pub(crate) fn take(&mut self, vbucket: VBucketId, epoch: Epoch) -> Vec<Numbered> {
        let mut taken = Vec::new();
        for ((_, known), producers) in self.refused.extract_if((vbucket, Epoch(0))..=(vbucket, epoch), |_, _| true) {
            self.count -= producers.len();
            if known == epoch {
                taken.extend(producers.into_values().flat_map(|Refused { first, last }| [first, last]));
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{ProducerEpoch, Sequence};

    use super::*;

    const VBUCKET: VBucketId = VBucketId(3);

    fn message(producer: u64, epoch: u32, sequence: u64) -> Numbered {
        Numbered { producer: ProducerId(producer), epoch: ProducerEpoch(epoch), sequence: Sequence(sequence) }
    }

    #[test]
    fn refused_messages_are_remembered_until_their_epoch_is_known() {
        let mut early = EarlyRejections::default();
        for (epoch, sequence) in [(5, 1), (7, 2), (5, 3), (7, 4), (7, 3)] {
            assert!(early.note(VBUCKET, Epoch(epoch), message(1, 1, sequence)));
        }
        assert_eq!(early.take(VBUCKET, Epoch(4)), [], "it is still to come");
        assert_eq!(early.take(VBUCKET, Epoch(5)), [message(1, 1, 1), message(1, 1, 3)]);
        assert_eq!(early.take(VBUCKET, Epoch(7)), [message(1, 1, 2), message(1, 1, 4)]);
        assert_eq!(early.take(VBUCKET, Epoch(7)), []);
        early.note(VBUCKET, Epoch(9), message(1, 1, 5));
        early.note(VBucketId(4), Epoch(9), message(1, 1, 5));
        assert_eq!(early.take(VBUCKET, Epoch(10)), [], "it never led in that epoch");
        assert_eq!((early.refused.len(), early.count), (1, 1));
    }

    #[test]
    fn only_the_latest_epoch_of_a_producer_counts() {
        let mut early = EarlyRejections::default();
        [message(1, 2, 8), message(1, 1, 3), message(1, 3, 6), message(1, 2, 9)].into_iter().for_each(|message| {
            early.note(VBUCKET, Epoch(5), message);
        });
        assert_eq!(early.take(VBUCKET, Epoch(5)), [message(1, 3, 6), message(1, 3, 6)]);
    }

    #[test]
    fn full_table_accepts_only_known_producers() {
        let mut early = EarlyRejections::default();
        let max = ENTRIES_MAX as u64;
        (1..=max).for_each(|producer| assert!(early.note(VBUCKET, Epoch(5), message(producer, 1, 1))));
        assert!(early.note(VBUCKET, Epoch(5), message(7, 1, 2)));
        assert!(!early.note(VBUCKET, Epoch(5), message(max + 1, 1, 1)));
        assert_eq!(early.take(VBUCKET, Epoch(5)).len(), 2 * ENTRIES_MAX);
        assert!(early.note(VBUCKET, Epoch(6), message(max + 1, 1, 1)));
    }
}
