//! Keeps a producer's messages for a vbucket in order, despite rejections and resends.
//!
//! When a producer resends, it raises its producer epoch, and starts with its oldest unanswered message. So within one
//! epoch, it sends its messages in order and omits none. Two rules keep the stored messages in order:
//! - After a message is rejected, no later message of the same epoch is stored until the rejected one is retried.
//! - Once a message of a newer epoch has arrived, no message of an older epoch is stored.
//!
//! A resend can also keep its epoch. A node that forwards pushes resends this way after a rejection or a broken link.
//! So does a client that does not use epochs, on the same stream.
//!
//! For such resends, only the lowest and the highest rejected sequence are remembered. For example, 5, 7 and 9 were
//! rejected. The resend must start with 5. After 5, any message up to 9 is accepted. Messages above 9 are rejected
//! until 9 is accepted.
//!
//! The two bounds alone would let a delayed 9 from an old stream overtake the resent 7. So old streams must be shut
//! out. A client raises its epoch when it opens a new stream. When a forwarding node opens a new link, the receiver
//! stops reading the old link.
//!
//! Remembering all rejected requests is no alternative, because the producer may batch the messages differently in its
//! resend.
//!
//! Source: the producer epochs of Kafka (KIP-98, KIP-360).

use std::cmp::Ordering;

use broky_proto::id::{ProducerEpoch, Sequence};

/// Decides whether a producer's next message may be stored in a vbucket. It holds the producer's latest epoch, and the
/// range of rejected sequences that await a retry. Sequences ascend, but can skip numbers, because the producer also
/// writes to other vbuckets.
///
/// **The ordering rule:** after a rejected message, all later messages of its producer in the vbucket are rejected too.
/// This ends when the producer retries the message or raises its epoch. Without this rule, a later message could be
/// stored first, and the retry would look like a duplicate. The rule applies in three places:
///
/// - A leader applies it to the messages that it rejects ([`Dedup`](crate::Dedup)).
/// - The router of the node that received the push applies it to messages that failed to commit. After a failover, the
///   new leader does not know of these failures.
/// - A new leader applies it to the messages that it rejected before it learned of its election.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ProducerOrder {
    /// The highest producer epoch of all messages that arrived.
    epoch: ProducerEpoch,
    rejected: Option<RejectedRange>,
}

/// The rejected sequences of a producer that await a retry, from `first` to `last` inclusive.
///
/// `has_begun` says whether the resend has begun. Until the retry of `first` is accepted, it is false, and higher
/// sequences are rejected. Afterwards all sequences up to `last` are allowed. If one of them is rejected again, it
/// becomes `first`, and `has_begun` is false again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RejectedRange {
    /// The lowest sequence that may still await a retry. For example, an accepted retry of sequence 5 sets it to 6.
    first: Sequence,
    has_begun: bool,
    last: Sequence,
}

impl ProducerOrder {
    /// Whether `epoch` is the producer's latest epoch, and the producer has no rejected message left to retry.
    #[inline]
    #[must_use]
    pub fn is_in_order(&self, epoch: ProducerEpoch) -> bool {
        self.epoch == epoch && self.rejected.is_none()
    }

    /// Whether `epoch` is newer than each one that has arrived.
    #[inline]
    pub(crate) fn is_before(&self, epoch: ProducerEpoch) -> bool {
        self.epoch < epoch
    }

    /// Whether storing this message now keeps the producer's order. False if its producer epoch is outdated, or if an
    /// earlier, rejected message must be retried first.
    ///
    /// Call this only for a sequence above the last stored one.
    #[inline]
    #[must_use]
    pub fn admits(&self, epoch: ProducerEpoch, sequence: Sequence) -> bool {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => false,
            Ordering::Equal => self.rejected.is_none_or(|rejected| rejected.admits(sequence)),
            Ordering::Greater => true,
        }
    }

    /// Records that a message was rejected and that the producer may retry it.
    pub fn refuse(&mut self, epoch: ProducerEpoch, sequence: Sequence) {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => {}
            Ordering::Equal => {
                self.rejected =
                    Some(self.rejected.map_or(RejectedRange::at(sequence), |rejected| rejected.and(sequence)));
            }
            Ordering::Greater => *self = Self { epoch, rejected: Some(RejectedRange::at(sequence)) },
        }
    }

    /// Records that a message was accepted: the leader stored it, or the router sent it to the leader. Later messages
    /// then no longer wait for retries of sequences up to `sequence`.
    #[inline]
    pub fn pass(&mut self, epoch: ProducerEpoch, sequence: Sequence) {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => {}
            Ordering::Equal => self.pass_unseen(sequence),
            Ordering::Greater => *self = Self { epoch, rejected: None },
        }
    }

    /// Records that the message `sequence` was accepted, like [`Self::pass`], but without checking the producer epoch.
    /// Followers call this, because replicated blocks do not carry producer epochs.
    #[inline]
    pub fn pass_unseen(&mut self, sequence: Sequence) {
        if let Some(rejected) = self.rejected {
            self.rejected = rejected.after_accepting(sequence);
        }
    }
}

impl RejectedRange {
    fn at(sequence: Sequence) -> Self {
        Self { first: sequence, has_begun: false, last: sequence }
    }

    fn and(self, sequence: Sequence) -> Self {
        // True if a resend fails midway. For example, 5 to 9 were rejected, the retries of 5 and 6 succeeded, and 7 is
        // rejected again. The next resend must then start at 7.
        let is_next = self.has_begun && sequence <= self.last;
        match sequence <= self.first || is_next {
            true => Self { first: sequence, has_begun: false, last: self.last.max(sequence) },
            false => Self { last: self.last.max(sequence), ..self },
        }
    }

    fn admits(self, sequence: Sequence) -> bool {
        sequence <= self.first || self.has_begun && sequence <= self.last
    }

    fn after_accepting(self, sequence: Sequence) -> Option<Self> {
        match sequence {
            _ if sequence >= self.last => None,
            _ if sequence >= self.first => Some(Self { first: sequence.plus(1), has_begun: true, ..self }),
            _ => Some(self),
        }
    }
}

#[cfg(test)]
#[path = "order_tests.rs"]
mod tests;
