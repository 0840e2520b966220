//! Cuts a large request into *steps*, so that other work can run between them.
//!
//! To routers and leaders, the steps look like smaller requests that a producer has pipelined. When a step fails, the producer's
//! sequences keep their order, and the higher epoch of its retry fences the remaining steps. So a request without a producer or
//! an epoch stays whole. So does one with terms, whose conditions see one state.

use broky_proto::id::{ProducerEpoch, ProducerId};
use broky_proto::wire::Push;

/// Storing and indexing a retained value takes as long as storing this many other messages.
const VALUE_WORK: usize = 16;

/// The messages of a request that no shard has got yet.
#[derive(Debug)]
pub struct PushSteps {
    push: Push,
    taken: usize,
}

impl PushSteps {
    /// Begins with the first message of a client's request.
    #[must_use]
    pub fn new(push: Push) -> Self {
        assert!(push.epochs.is_empty(), "only routed requests have epochs");
        Self { push, taken: 0 }
    }

    /// The work of storing a request, counted in small messages.
    #[must_use]
    pub fn work_of(push: &Push) -> usize {
        push.entries.len() * work_of_message(push)
    }

    /// Whether the last step is taken.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.taken == self.push.entries.len()
    }

    /// The next messages, but at least one. `None` after the last step.
    pub fn take(&mut self, work_max: usize) -> Option<Push> {
        let is_numbered = self.push.producer != ProducerId(0) && self.push.producer_epoch != ProducerEpoch(0);
        let may_cut = is_numbered && !self.push.has_terms;
        let count = if may_cut { (work_max / work_of_message(&self.push)).max(1) } else { usize::MAX };
        let entries = self.push.entries.get(self.taken..)?.chunks(count).next()?.to_vec();
        self.taken += entries.len();
        Some(self.push.with_entries(entries, Vec::new()))
    }
}

fn work_of_message(push: &Push) -> usize {
    if push.has_retained { VALUE_WORK } else { 1 }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::{Message, PushRequest};
    use broky_proto::wire::scan_push;
    use prost::Message as _;

    use super::*;

    fn steps_of(count: u32, retain: bool, producer: ProducerId, epoch: ProducerEpoch) -> Vec<Push> {
        let messages = (0..count).map(|_| Message { key: "a".into(), retain, ..Message::default() }).collect();
        let request = PushRequest {
            messages,
            producer_id: producer.0,
            producer_epoch: epoch.0,
            sequence: 1,
            ..PushRequest::default()
        };
        let mut steps = PushSteps::new(scan_push(&request.encode_to_vec(), 100).unwrap());
        std::iter::from_fn(|| steps.take(512)).collect()
    }

    #[test]
    fn steps_have_bounded_work_and_every_message_in_order() {
        for (count, retain) in [(1_000, false), (10_000, false), (1_000, true), (10_000, true)] {
            let steps = steps_of(count, retain, ProducerId(7), ProducerEpoch(1));
            assert_eq!(steps.iter().map(PushSteps::work_of).max(), Some(512));
            assert!(steps.iter().flat_map(|step| &step.entries).map(|entry| entry.index).eq(0..count));
        }
    }

    #[test]
    fn request_without_a_producer_or_an_epoch_stays_whole() {
        assert_eq!(steps_of(1_000, true, ProducerId(0), ProducerEpoch(1)).len(), 1);
        assert_eq!(steps_of(1_000, true, ProducerId(7), ProducerEpoch(0)).len(), 1);
    }
}
