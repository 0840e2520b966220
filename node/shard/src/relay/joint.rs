//! A *joint request* asks one leader for the history of many readers, most of which have missed little or nothing.
//!
//! The request has all their patterns, and spans all their offsets. It keeps a few messages for each reader. A reader with more
//! messages, or with a gap, *asks alone* afterwards, at its own pace. So a joint request waits for no subscriber.
//!
//! **Invariant:** a reader gets its history from a joint request only after a complete answer.

use std::collections::BTreeMap;

use broky_delivery::index::PatternIndex;
use broky_delivery::{InterestKey, Pattern, Range, SubscriptionId};
use broky_proto::id::{Offset, VBucketId};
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
/// A request keeps at most this many bytes of messages for one reader.
const MISSED_BYTES_MAX: usize = 4 << 10;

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
    pub(super) asks_alone: bool,
    pub(super) missed: Missed,
    missed_bytes: usize,
    /// The bytes of the answer that match its patterns, also those before its offsets.
    matched_bytes: usize,
}

/// The messages that a reader has missed. The encoding is that of a `Delivery`.
#[derive(prost::Message)]
pub(super) struct Missed {
    #[prost(bytes = "vec", repeated, tag = "1")]
    messages: Vec<Vec<u8>>,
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
        self.readers.push(Party {
            id,
            ranges,
            asks_alone: false,
            missed: Missed::default(),
            missed_bytes: 0,
            matched_bytes: 0,
        });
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
            for at in found.drain(..) {
                let Some(reader) = self.readers.get_mut(at) else { unreachable!("there is no reader {at}") };
                reader.note_message(fields.vbucket, Offset(fields.offset), message);
            }
        });
        let Some(rest) = rest.ok().and_then(|rest| v1::Delivery::decode(&rest[..]).ok()) else { return false };
        for gap in rest.gaps {
            self.readers.iter_mut().for_each(|reader| reader.note_gap(&gap));
        }
        if self.answer_bytes >= ANSWER_BYTES_MAX {
            // The next request goes without the readers of the busiest keys.
            let mean_bytes = self.answer_bytes / self.readers.len();
            self.readers.iter_mut().for_each(|reader| reader.asks_alone |= reader.matched_bytes >= mean_bytes);
            return false;
        }
        !self.readers.iter().all(|reader| reader.asks_alone)
    }
}

impl Party {
    /// Notes a message that matches the reader's patterns.
    fn note_message(&mut self, vbucket: u32, offset: Offset, message: &[u8]) {
        self.matched_bytes += message.len();
        let Some(mut wanted) = self.offsets_in(vbucket) else { return };
        if Bug::JointSkipsFirst.is_planted() {
            wanted.start = wanted.start.plus(1);
        }
        if !wanted.contains(&offset) {
            return;
        }
        self.missed_bytes += message.len();
        self.asks_alone |= self.missed_bytes > MISSED_BYTES_MAX;
        if !self.asks_alone {
            self.missed.messages.push(message.to_vec());
        }
    }

    fn note_gap(&mut self, gap: &v1::Gap) {
        self.asks_alone |= self.offsets_in(gap.vbucket).is_some_and(|wanted| wanted.start.0 < gap.to);
    }

    fn offsets_in(&self, vbucket: u32) -> Option<std::ops::Range<Offset>> {
        let at = self.ranges.binary_search_by_key(&vbucket, |(id, _)| id.0.into()).ok()?;
        let (_, range) = self.ranges.get(at)?;
        Some(range.from?..range.to)
    }
}
