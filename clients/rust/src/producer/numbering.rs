//! The producer id, producer epochs and sequence numbers with which nodes detect duplicate and delayed messages.
//!
//! A producer has one id. Unlike in Kafka, it also has only one sequence counter, for all vbuckets and streams. A batch
//! gets its sequence numbers when it is first sent. The producer sends the messages of each vbucket in order. So within
//! a vbucket, a later message has a higher sequence number, even if it takes another stream.
//!
//! Each stream has its own producer epoch; see [`super::window`]. Before a stream resends batches, it takes an epoch
//! above all earlier epochs of the producer.

use broky_proto::id::{ProducerEpoch, ProducerId, Sequence};

/// The id of one producer, its next sequence number, and its latest epoch.
#[derive(Debug)]
pub(crate) struct Numbering {
    producer: ProducerId,
    next: Sequence,
    epoch: ProducerEpoch,
}

impl Numbering {
    /// Creates the counters of a new producer. Its first message gets sequence number 1.
    pub(crate) fn new(producer: ProducerId) -> Self {
        Self { producer, next: Sequence(1), epoch: ProducerEpoch(0) }
    }

    pub(super) fn producer(&self) -> ProducerId {
        self.producer
    }

    /// Returns a new producer epoch, higher than all earlier epochs of this producer.
    pub(super) fn raise_epoch(&mut self) -> ProducerEpoch {
        self.epoch.0 = self.epoch.0.saturating_add(1);
        self.epoch
    }

    /// Reserves sequence numbers for this many messages, and returns the first of them.
    pub(super) fn take(&mut self, messages: u32) -> Sequence {
        let first = self.next;
        self.next = first.plus(u64::from(messages));
        first
    }
}
