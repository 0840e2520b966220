//! A *joint request* asks one leader for the history of many readers, to find the few that have missed anything.
//!
//! The request has all their patterns, and spans all their offsets. A reader is *concerned* when the answer has a message or a
//! gap for it. It then fetches its own history, at its own pace. So a joint request delivers nothing, and waits for no subscriber.
//!
//! **Invariant:** a reader skips its history only after a complete answer that does not concern it.

use std::collections::BTreeMap;

use broky_delivery::index::PatternIndex;
use broky_delivery::{InterestKey, Pattern, Range, SubscriptionId};
use broky_proto::id::VBucketId;
use broky_proto::planted::Bug;
use broky_proto::v1;
use broky_proto::wire::scan_delivery;
use bytes::Bytes;
use prost::Message as _;

use super::histories::Ranges;

/// A request takes no further reader when it has this many patterns, and no reader with more than the second number.
const PATTERNS_MAX: usize = 256;
const READER_PATTERNS_MAX: usize = 16;
/// A request ends early after an answer of this size. Otherwise one reader of a busy key would delay all others.
const ANSWER_BYTES_MAX: usize = 256 << 10;

#[derive(Default, Debug)]
pub(super) struct Joint {
    pub(super) readers: Vec<Party>,
    pub(super) patterns: Vec<Bytes>,
    /// Finds the indices in `readers` for a key.
    index: PatternIndex<usize>,
    answer_bytes: usize,
}

/// One reader of a joint request.
#[derive(Debug)]
pub(super) struct Party {
    pub(super) id: SubscriptionId,
    /// Ascending.
    pub(super) ranges: Ranges,
    pub(super) is_concerned: bool,
    /// The bytes of the answer that match its patterns, also those before its offsets.
    matched_bytes: usize,
}

impl Joint {
    /// Whether a reader gains from a joint request. One with key_partitions asks only few leaders anyway.
    pub(super) fn suits(interest: &InterestKey, ranges: &Ranges) -> bool {
        let patterns = interest.parsed_patterns();
        interest.key_partitions().is_empty()
            && patterns.len() <= READER_PATTERNS_MAX
            && !patterns.iter().any(Pattern::is_match_all)
            && ranges.iter().all(|(_, range)| range.from.is_some() && !range.is_latest)
    }

    pub(super) fn is_full(&self) -> bool {
        self.patterns.len() >= PATTERNS_MAX
    }

    pub(super) fn add(&mut self, id: SubscriptionId, interest: &InterestKey, mut ranges: Ranges) {
        interest.parsed_patterns().iter().for_each(|pattern| self.index.insert(pattern, self.readers.len()));
        self.patterns.extend(interest.patterns().map(Bytes::from));
        ranges.sort_unstable_by_key(|(vbucket, _)| *vbucket);
        self.readers.push(Party { id, ranges, is_concerned: false, matched_bytes: 0 });
    }

    /// The ranges that include those of all readers.
    pub(super) fn ranges(&self) -> Ranges {
        let mut all: BTreeMap<VBucketId, Range> = BTreeMap::new();
        for (vbucket, range) in self.readers.iter().flat_map(|reader| &reader.ranges) {
            let wide = all.entry(*vbucket).or_insert(*range);
            wide.lineage = wide.lineage.max(range.lineage);
            wide.from = wide.from.min(range.from);
            wide.to = wide.to.max(range.to);
        }
        all.into_iter().collect()
    }

    /// Takes an encoded delivery of the answer. Returns whether the request goes on.
    pub(super) fn handle_delivery(&mut self, delivery: &[u8]) -> bool {
        let mut found = Vec::new();
        let rest = scan_delivery(delivery, |_, message, fields, _| {
            self.answer_bytes += message.len();
            self.index.matches(fields.key.of(message), &mut found);
            let end = fields.offset.saturating_add(u64::from(!Bug::JointSkipsFirst.is_planted()));
            for at in found.drain(..) {
                let Some(reader) = self.readers.get_mut(at) else { unreachable!("there is no reader {at}") };
                reader.matched_bytes += message.len();
                reader.note_until(fields.vbucket, end);
            }
        });
        let Some(rest) = rest.ok().and_then(|rest| v1::Delivery::decode(&rest[..]).ok()) else { return false };
        for gap in rest.gaps {
            self.readers.iter_mut().for_each(|reader| reader.note_until(gap.vbucket, gap.to));
        }
        if self.answer_bytes >= ANSWER_BYTES_MAX {
            // The next request goes without the readers of the busiest keys.
            let mean_bytes = self.answer_bytes / self.readers.len();
            self.readers.iter_mut().for_each(|reader| reader.is_concerned |= reader.matched_bytes >= mean_bytes);
            return false;
        }
        !self.readers.iter().all(|reader| reader.is_concerned)
    }
}

impl Party {
    /// Notes a wanted message or a gap that ends before the offset `end`.
    fn note_until(&mut self, vbucket: u32, end: u64) {
        let at = self.ranges.binary_search_by_key(&vbucket, |(id, _)| id.0.into());
        let from = at.ok().and_then(|at| self.ranges.get(at)?.1.from);
        self.is_concerned |= from.is_some_and(|from| from.0 < end);
    }
}
