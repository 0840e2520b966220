//! The retry keys of one vbucket.
//!
//! A push with a retry key travels like the only message of a producer. The producer id is a hash of the key, and the
//! sequence holds a fingerprint of the message ([`Sequence::of_retry_key`]). So forwarding and replication need nothing new.
//! Unlike producers, keys have no order among each other, and each push adds one. So they have a table of their own.
//!
//! **Invariant:** each entry belongs to a message that the log has stored. A rejected push leaves no entry.

use std::collections::BTreeMap;

use broky_proto::id::{Offset, ProducerId, Sequence};

/// A vbucket remembers at most this many keys. Beyond that, it forgets the oldest.
pub(crate) const KEYS_MAX: usize = 1 << 16;

/// The latest retry keys of a vbucket. Trees grow without a pause, and clients cannot make their entries collide.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RetryKeys {
    by_id: BTreeMap<ProducerId, (Sequence, Offset)>,
    by_offset: BTreeMap<Offset, ProducerId>,
}

impl RetryKeys {
    /// Reverses [`RetryKeys::encode`]. `None` when the numbers are no result of it.
    #[must_use]
    pub fn decode(numbers: &[u64]) -> Option<Self> {
        let (keys, []) = numbers.as_chunks() else { return None };
        let by_id: BTreeMap<_, _> =
            keys.iter().map(|&[id, sequence, offset]| (ProducerId(id), (Sequence(sequence), Offset(offset)))).collect();
        let by_offset: BTreeMap<_, _> = by_id.iter().map(|(id, (_, offset))| (*offset, *id)).collect();
        (by_offset.len() == keys.len()).then_some(Self { by_id, by_offset })
    }

    /// Three numbers for each key: the producer id, the sequence, and the offset of its message.
    #[must_use]
    pub fn encode(&self) -> Vec<u64> {
        self.by_id.iter().flat_map(|(id, (sequence, offset))| [id.0, sequence.0, offset.0]).collect()
    }

    /// The number of keys.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Forgets the keys of the `count` oldest messages.
    pub fn forget_oldest(&mut self, count: usize) {
        for _ in 0..count {
            let Some((_, id)) = self.by_offset.pop_first() else { return };
            self.by_id.remove(&id);
        }
    }

    pub(crate) fn find(&self, id: ProducerId) -> Option<(Sequence, Offset)> {
        self.by_id.get(&id).copied()
    }

    /// A follower can still have a key that its leader has forgotten and stored again. The newer message then counts.
    pub(crate) fn add(&mut self, id: ProducerId, sequence: Sequence, offset: Offset) {
        if let Some((_, earlier)) = self.by_id.insert(id, (sequence, offset)) {
            self.by_offset.remove(&earlier);
        }
        if let Some(replaced) = self.by_offset.insert(offset, id) {
            self.by_id.remove(&replaced);
        }
        self.forget_oldest(self.count().saturating_sub(KEYS_MAX));
    }

    /// Forgets the messages from `log_end` on.
    pub(crate) fn truncate(&mut self, log_end: Offset) {
        for (_, id) in self.by_offset.extract_if(log_end.., |_, _| true) {
            self.by_id.remove(&id);
        }
    }

    /// Records that the messages from offset `from` on now have the offsets from `to` on.
    pub(crate) fn move_from(&mut self, from: Offset, to: Offset) {
        for (offset, id) in self.by_offset.split_off(&from) {
            let Some((sequence, _)) = self.by_id.remove(&id) else { unreachable!("the key at {offset} has no entry") };
            self.add(id, sequence, to.plus(offset.since(from)));
        }
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Numbered, ProducerEpoch};

    use super::*;
    use crate::{Dedup, SequenceRun, Verdict};

    fn keyed(id: u64) -> Numbered {
        Numbered { producer: ProducerId(id), epoch: ProducerEpoch(0), sequence: Sequence::of_retry_key(7) }
    }

    fn with_keys(count: u64) -> Dedup {
        let mut dedup = Dedup::default();
        (1..=count).for_each(|id| assert!(dedup.store_if_new(keyed(id), 1, Offset(id), Offset(id))));
        dedup
    }

    fn duplicate(offset: u64) -> Verdict {
        Verdict::Duplicate(Some(Offset(offset)))
    }

    #[test]
    fn key_with_another_fingerprint_is_rejected() {
        let mut dedup = with_keys(1);
        for fingerprint in [6, 8] {
            let other = Numbered { sequence: Sequence::of_retry_key(fingerprint), ..keyed(1) };
            assert!(!dedup.store_if_new(other, 1, Offset(2), Offset(2)));
            assert_eq!(dedup.check(other), Verdict::TooLow);
        }
    }

    #[test]
    fn key_of_a_subject_is_found_in_either_form_but_not_by_another_subject() {
        let shared = |subject| Numbered { epoch: ProducerEpoch(subject), ..keyed(1 << 40) };
        let own = |subject| Numbered { producer: ProducerId(1 << 40 ^ u64::from(subject)), ..shared(subject) };
        for (first, retry) in [(keyed(1 << 40), own(5)), (shared(5), own(5)), (own(5), shared(5))] {
            let mut dedup = Dedup::default();
            assert!(dedup.store_if_new(first, 1, Offset(3), Offset(3)));
            assert!(!dedup.store_if_new(retry, 1, Offset(4), Offset(4)));
            assert_eq!(dedup.check(retry), duplicate(3));
        }
        let mut dedup = Dedup::default();
        assert!([5, 6].into_iter().all(|it| dedup.store_if_new(own(it), 1, Offset(it.into()), Offset(0))));
    }

    #[test]
    fn batch_with_another_fingerprint_is_rejected_but_the_next_number_is_new() {
        let batch = |number, fingerprint| Numbered {
            sequence: Sequence::of_batch(number, fingerprint),
            epoch: ProducerEpoch(number),
            ..keyed(1)
        };
        let mut dedup = Dedup::default();
        assert!(dedup.store_if_new(batch(1, 7), 1_024, Offset(0), Offset(0)));
        for other in [batch(1, 6), batch(1, 8)] {
            assert!(!dedup.store_if_new(other, 1, Offset(1_024), Offset(1_024)));
            assert_eq!(dedup.check(other), Verdict::TooLow);
        }
        assert_eq!([batch(1, 7), batch(2, 0)].map(|it| dedup.check(it)), [duplicate(0), Verdict::New]);
    }

    #[test]
    fn full_window_forgets_its_oldest_key_and_no_producer() {
        let mut dedup = Dedup::default();
        let numbered = Numbered { sequence: Sequence(5), ..keyed(u64::MAX) };
        dedup.stored(numbered, 1, Offset(0), Offset(0));
        for id in 1..=KEYS_MAX as u64 + 1 {
            dedup.refused(keyed(id), Offset(id));
            dedup.refused_before(keyed(id), Offset(id));
            dedup.stored(keyed(id), 1, Offset(id), Offset(id));
        }
        assert_eq!(
            [numbered, keyed(1), keyed(2)].map(|it| dedup.check(it)),
            [duplicate(0), Verdict::New, duplicate(2)]
        );
        assert_eq!(dedup.len(), 1);
    }

    #[test]
    fn keys_follow_a_truncation_and_a_new_lineage() {
        let mut dedup = with_keys(3);
        dedup.truncate(Offset(3));
        dedup.move_from(Offset(2), Offset(100));
        assert_eq!([1, 2, 3].map(|id| dedup.check(keyed(id))), [duplicate(1), duplicate(100), Verdict::New]);
    }

    #[test]
    fn follower_keeps_the_newer_message_of_a_key() {
        let mut dedup = with_keys(2);
        dedup.replicated(
            ProducerId(1),
            SequenceRun { first: keyed(1).sequence, count: 1, offset: Offset(3) },
            Offset(3),
        );
        dedup.retry_keys_mut().forget_oldest(1);
        assert_eq!([1, 2].map(|id| dedup.check(keyed(id))), [duplicate(3), Verdict::New]);
    }

    #[test]
    fn both_forms_of_an_idempotency_key_recognise_each_other() {
        let older = |id| Numbered { sequence: Sequence(1), ..keyed(id) };
        let mut dedup = with_keys(1);
        dedup.stored(older(2), 1, Offset(2), Offset(2));
        for (retry, offset) in [(older(1), 1), (keyed(2), 2)] {
            assert!(!dedup.store_if_new(retry, 1, Offset(3), Offset(3)));
            assert_eq!(dedup.check(retry), duplicate(offset));
        }
    }

    #[test]
    fn only_whole_and_distinct_keys_are_decoded() {
        let dedup = with_keys(3);
        assert_eq!(RetryKeys::decode(&dedup.retry_keys().encode()).as_ref(), Some(dedup.retry_keys()));
        for wrong in [&[1, 2][..], &[1, 2, 3, 1, 2, 4], &[1, 2, 3, 4, 2, 3]] {
            assert_eq!(RetryKeys::decode(wrong), None);
        }
    }
}
