//! Checks whether a producer's messages for a vbucket arrive in order and without gaps.
//!
//! A producer raises its *epoch* whenever it starts to resend. The resend starts with the first message that has no
//! outcome. So the messages of one epoch form a *row* without gaps. Two rules keep the stored messages in order:
//! - After a rejected message of a row, no later message of this row is stored until the rejected one is retried.
//! - When a message of a newer row has arrived, no message of an older row is stored.
//!
//! A producer can also resend without a new epoch. A forwarding node does so after a rejection or a broken link, and a
//! client without epochs does so on the same stream. The resend starts with the first rejected message. Once this
//! message has arrived, all messages up to the last rejected one are accepted in the order in which they arrive.
//!
//! A resend without a new epoch is safe only if one sender resends at a time. A client stops its old streams with a new
//! epoch. When a forwarding node opens a new link, the receiver stops reading the old link.
//!
//! Two simpler designs fail:
//! - Remember the first and the last rejected message, but use no epochs. When several streams send to the vbucket,
//!   this does not tell which message comes next.
//! - Remember all rejected requests. This does not help when the producer groups its messages into other requests.
//!
//! Source: the producer epochs of Kafka (KIP-98, KIP-360).

use std::cmp::Ordering;

use broky_proto::id::{ProducerEpoch, Sequence};

/// The state of a producer's messages in one vbucket, for the producer's latest epoch. A `Row` decides whether the next
/// message may be stored. The sequences in a row ascend, but they need not be contiguous: the producer also writes to
/// other vbuckets.
///
/// **The ordering rule:** after a rejected message, all later messages of its producer in the vbucket are rejected too.
/// This ends when the producer retries the message or raises its epoch. Without this rule, a later message could be
/// stored first, and the retry would look like a duplicate. The rule applies in three places:
///
/// - A leader remembers its own rejections ([`Dedup`](crate::Dedup)).
/// - At the node that received the push, the router remembers the messages that no leader committed. A new leader does
///   not know these messages.
/// - A new leader remembers the messages that it rejected before it learned of its election.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Row {
    /// The highest producer epoch of all messages that arrived.
    epoch: ProducerEpoch,
    broken: Option<Break>,
}

/// The range of a producer's rejected sequences, from `first` to `last`. `has_begun` is true once the producer has
/// begun to retry them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Break {
    /// The sequence of the first rejected message. Each accepted retry moves `first` past the retried message.
    first: Sequence,
    has_begun: bool,
    last: Sequence,
}

impl Row {
    /// Whether `epoch` is the producer's latest epoch, and the producer has no rejected message left to retry.
    #[inline]
    #[must_use]
    pub fn is_whole(&self, epoch: ProducerEpoch) -> bool {
        self.epoch == epoch && self.broken.is_none()
    }

    /// Whether a message may be stored now. Call this only for a sequence above the last stored one.
    #[inline]
    #[must_use]
    pub fn admits(&self, epoch: ProducerEpoch, sequence: Sequence) -> bool {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => false,
            Ordering::Equal => self.broken.is_none_or(|broken| broken.admits(sequence)),
            Ordering::Greater => true,
        }
    }

    /// Records that a message was rejected and that the producer may retry it.
    pub fn refuse(&mut self, epoch: ProducerEpoch, sequence: Sequence) {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => {}
            Ordering::Equal => {
                self.broken = Some(self.broken.map_or(Break::at(sequence), |broken| broken.and(sequence)));
            }
            Ordering::Greater => *self = Self { epoch, broken: Some(Break::at(sequence)) },
        }
    }

    /// Records that a message is stored, or on its way to the leader. Rejected messages up to `sequence` then no longer
    /// block the producer's later messages.
    #[inline]
    pub fn pass(&mut self, epoch: ProducerEpoch, sequence: Sequence) {
        match epoch.cmp(&self.epoch) {
            Ordering::Less => {}
            Ordering::Equal => self.pass_unseen(sequence),
            Ordering::Greater => *self = Self { epoch, broken: None },
        }
    }

    /// Like [`Row::pass`], for a message that another node accepted. The message's producer epoch is unknown here, and
    /// is not checked.
    #[inline]
    pub fn pass_unseen(&mut self, sequence: Sequence) {
        if let Some(broken) = self.broken {
            self.broken = broken.behind(sequence);
        }
    }
}

impl Break {
    fn at(sequence: Sequence) -> Self {
        Self { first: sequence, has_begun: false, last: sequence }
    }

    fn and(self, sequence: Sequence) -> Self {
        // True if the rejected message is itself a retry. Retries arrive in order, so all earlier retries were
        // accepted. The producer's next retry must start at this message.
        let is_next = self.has_begun && sequence <= self.last;
        match sequence <= self.first || is_next {
            true => Self { first: sequence, has_begun: false, last: self.last.max(sequence) },
            false => Self { last: self.last.max(sequence), ..self },
        }
    }

    fn admits(self, sequence: Sequence) -> bool {
        sequence <= self.first || self.has_begun && sequence <= self.last
    }

    fn behind(self, sequence: Sequence) -> Option<Self> {
        match sequence {
            _ if sequence >= self.last => None,
            _ if sequence >= self.first => Some(Self { first: sequence.plus(1), has_begun: true, ..self }),
            _ => Some(self),
        }
    }
}

#[cfg(test)]
#[path = "row_tests.rs"]
mod tests;
