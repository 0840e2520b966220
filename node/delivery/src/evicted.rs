//! Remembers the keys of evicted messages, so that a reader that wanted none of them gets no gap.
//!
//! A reader learns its position in a vbucket from its own messages, and from occasional cursors. A flood of other keys can evict
//! that position at any time, for example while the client reconnects. No frequency of cursors prevents that.
//!
//! So each vbucket keeps a few *traces*: a key or the beginning of keys, with the offset after its latest evicted message. Each
//! replica makes its own, for all keys, because a subscriber can resume at a node that has never seen its patterns.
//! When a vbucket has too many traces, the two most similar ones merge. Without similar ones, it forgets the oldest.
//!
//! **Invariant:** each message in [`Evicted::offsets`] has a trace that covers its key, and that ends after its offset. So the
//! traces can report a wanted message that did not exist, but never overlook one. A committed offset never gets other
//! content, so they also stay true when the node replaces its copy.

use std::ops::Range;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{self, GapReason};
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Fields, stored_messages};

use crate::blocks::Block;
use crate::pattern::{Pattern, PatternKind, is_system_key};

const TRACES_MAX: usize = 8;
/// A trace keeps this many bytes of a key, and so fills one cache line.
const TEXT_BYTES_MAX: u8 = 54;
/// Random keys prove nothing, and each costs a search for similar traces. A block gets at most this many vain searches.
const FORGOTTEN_MAX: usize = 16;
/// A reader with more patterns counts as wanting each trace. That bounds the work of a resume.
const PATTERNS_MAX: usize = 64;

/// The keys of one vbucket's latest evicted messages.
#[derive(Clone, Default, Debug)]
pub(crate) struct Evicted {
    offsets: Range<Offset>,
    traces: Vec<Trace>,
    /// The offset at which the node began to copy the log, because the leader had evicted the earlier messages.
    pub(crate) copied_from: Offset,
}

#[derive(Clone, Debug)]
struct Trace {
    /// The offset after the latest message with such a key.
    end: Offset,
    bytes: [u8; TEXT_BYTES_MAX as usize],
    len: u8,
    /// Whether the text is a whole key. Otherwise the trace covers all keys that begin with the text.
    is_whole: bool,
}

/// Notes the messages that a block of the log is about to lose. The `spared` vbuckets ascend.
pub(crate) fn note_block(all: &mut VBucketMap<Evicted>, block: &Block, spared: &[VBucketId]) {
    let mut forgotten = 0;
    for (_, message) in stored_messages(block.encoded()).flatten() {
        // A block from a faulty node can have invalid messages. They leave a hole, at which the traces begin anew.
        if let Ok(fields) = Fields::scan(message)
            && let Ok(vbucket) = u16::try_from(fields.vbucket).map(VBucketId)
            && spared.binary_search(&vbucket).is_err()
            && let Some(evicted) = all.get_mut(vbucket)
        {
            forgotten += usize::from(evicted.add(fields.key.of(message), Offset(fields.offset)));
            if forgotten == FORGOTTEN_MAX {
                return;
            }
        }
    }
}

impl Evicted {
    /// Whether it is certain that no message at these offsets matches one of the patterns.
    pub(crate) fn excludes<'a>(
        &self,
        offsets: Range<Offset>,
        patterns: impl Iterator<Item = &'a Pattern> + Clone,
    ) -> bool {
        let is_known = self.offsets.start <= offsets.start && offsets.end <= self.offsets.end;
        is_known && !self.has_wanted(offsets.start, patterns)
    }

    /// Whether only an older replica can tell if a reader at this offset has missed a message.
    pub(crate) fn needs_older_replica(&self, offset: Offset, patterns: &[Pattern]) -> bool {
        offset < self.copied_from && !self.has_wanted(offset, patterns.iter())
    }

    /// Whether a reader with these patterns misses nothing in a gap of this vbucket. A loss always concerns it.
    pub(crate) fn refutes(&self, gap: &v1::Gap, patterns: &[Pattern]) -> bool {
        gap.reason() != GapReason::Lost && self.excludes(Offset(gap.from)..Offset(gap.to), patterns.iter())
    }

    fn has_wanted<'a>(&self, from: Offset, patterns: impl Iterator<Item = &'a Pattern> + Clone) -> bool {
        self.traces.iter().filter(|trace| trace.end > from).any(|trace| {
            patterns.clone().enumerate().any(|(count, pattern)| count == PATTERNS_MAX || trace.may_match(pattern))
        })
    }

    /// Notes an evicted message. Returns whether that has displaced the oldest trace.
    #[inline]
    fn add(&mut self, key: &[u8], offset: Offset) -> bool {
        if offset != self.offsets.end {
            // The feed can have a message twice, in an earlier copy of the log.
            if offset < self.offsets.end {
                return false;
            }
            self.offsets.start = offset;
            self.traces.clear();
        }
        self.offsets.end = Offset(offset.0.saturating_add(1));
        let Some(trace) = self.traces.iter_mut().find(|trace| trace.covers(key)) else { return self.insert(key) };
        trace.end = self.offsets.end;
        false
    }

    #[inline(never)]
    fn insert(&mut self, key: &[u8]) -> bool {
        self.traces.reserve_exact(1);
        self.traces.push(Trace::new(key, true, self.offsets.end));
        if self.traces.len() <= TRACES_MAX {
            return false;
        }
        if let Some(mut merged) = self.longest_beginning().map(|text| Trace::new(text, false, Offset::ZERO)) {
            let covered = self.traces.extract_if(.., |trace| merged.covers(trace.text()));
            merged.end = covered.fold(Offset::ZERO, |end, trace| end.max(trace.end));
            self.traces.push(merged);
            return false;
        }
        let oldest_end = self.traces.iter().fold(self.offsets.end, |end, trace| end.min(trace.end));
        self.offsets.start = oldest_end;
        self.traces.retain(|trace| trace.end > oldest_end);
        true
    }

    /// The longest text with which two traces begin. Never empty, because such a trace would cover all later keys too.
    fn longest_beginning(&mut self) -> Option<&[u8]> {
        self.traces.sort_unstable_by(|one, other| one.text().cmp(other.text()));
        let beginnings = self.traces.array_windows().filter_map(|[one, other]| {
            let len = one.text().iter().zip(other.text()).take_while(|(one, other)| one == other).count();
            one.text().get(..len).filter(|text| !text.is_empty())
        });
        beginnings.max_by_key(|text| text.len())
    }
}

impl Trace {
    fn new(text: &[u8], is_whole: bool, end: Offset) -> Self {
        let len = u8::try_from(text.len()).unwrap_or(u8::MAX).min(TEXT_BYTES_MAX);
        let bytes = std::array::from_fn(|at| text.get(at).copied().unwrap_or(0));
        Self { end, bytes, len, is_whole: is_whole && usize::from(len) == text.len() }
    }

    #[inline]
    fn text(&self) -> &[u8] {
        self.bytes.split_at(self.len.into()).0
    }

    #[inline]
    fn covers(&self, key: &[u8]) -> bool {
        if self.is_whole { key == self.text() } else { key.starts_with(self.text()) }
    }

    /// Whether the pattern can match a key that the trace covers.
    fn may_match(&self, pattern: &Pattern) -> bool {
        let text = self.text();
        if self.is_whole {
            return pattern.matches(text);
        }
        let prefix = pattern.literal_prefix();
        let overlaps = prefix.starts_with(text) || pattern.kind() != PatternKind::Exact && text.starts_with(prefix);
        overlaps && (pattern.is_system() || !is_system_key(text))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn excludes(evicted: &Evicted, offsets: Range<u64>, pattern: &str) -> bool {
        let pattern = Pattern::parse(pattern.as_bytes()).unwrap();
        evicted.excludes(Offset(offsets.start)..Offset(offsets.end), [pattern].iter())
    }

    fn evict(keys: impl IntoIterator<Item = String>) -> Evicted {
        let mut evicted = Evicted::default();
        for (offset, key) in (0..).zip(keys) {
            evicted.add(key.as_bytes(), Offset(offset));
        }
        evicted
    }

    #[test]
    fn many_similar_keys_leave_a_rare_key_exact() {
        let key = |number| if number == 500 { "orders.eu".to_owned() } else { format!("other.{number}") };
        let evicted = evict((0..1_000).map(key));
        assert!(excludes(&evicted, 0..1_000, "orders.us") && excludes(&evicted, 501..1_000, "orders.*"));
        assert!(!excludes(&evicted, 500..1_000, "orders.*") && !excludes(&evicted, 501..1_001, "orders.*"));
    }

    #[test]
    fn unlike_keys_displace_the_oldest_traces() {
        let evicted = evict(('a'..='j').map(String::from));
        assert!(excludes(&evicted, 2..10, "z") && !excludes(&evicted, 1..10, "z"));
    }

    #[test]
    fn reader_with_too_many_patterns_gets_its_gap() {
        let evicted = evict(["a".to_owned()]);
        let pattern = Pattern::parse(b"b").unwrap();
        let excludes = |count| evicted.excludes(Offset(0)..Offset(1), std::iter::repeat_n(&pattern, count));
        assert!(excludes(PATTERNS_MAX) && !excludes(PATTERNS_MAX + 1));
    }

    proptest! {
        #[test]
        fn traces_never_overlook_a_wanted_message(
            log in prop::collection::vec(("(x{53}|!system|[c-l])?[ab]{0,3}", 0..30_u8), 1..60),
            pattern in "(x{53}|!system|[c-l])?[ab*?]{0,3}",
        ) {
            let mut evicted = Evicted::default();
            // The node never sees some messages, and evicts all others twice.
            for (offset, (key, _)) in (0..).zip(&log).filter(|(_, (_, luck))| *luck > 0).cycle().take(2 * log.len()) {
                evicted.add(key.as_bytes(), Offset(offset));
                prop_assert!(evicted.traces.capacity() <= TRACES_MAX + 1);
            }
            let parsed = Pattern::parse(pattern.as_bytes()).unwrap();
            if let Some(last) = log.iter().rposition(|(key, _)| parsed.matches(key.as_bytes())) {
                for from in 0..=last as u64 {
                    prop_assert!(!excludes(&evicted, from..last as u64 + 1, &pattern));
                }
            }
        }
    }
}
