//! Numbers the messages, and checks that each one arrives once and in order.
//!
//! The first 16 bytes of a payload are its [`Stamp`]: the publisher, the key, the message's sequence number for this
//! pair of publisher and key, and the intended send time. A subscriber stores the next sequence number of every pair.
//! So a message in order costs only one comparison. For any other message, the checker finds out whether messages were
//! skipped, repeated or reordered. The members of a consumer group get the messages in any order ([`AnyOrder`]).

use std::collections::VecDeque;

use super::units::{narrow, wide};

/// Length of an encoded [`Stamp`], in bytes.
pub(crate) const STAMP_BYTES: usize = 16;
/// A subscriber remembers at most this many ranges of skipped messages, to tell late messages from duplicates. A late
/// message outside these ranges is reported as a duplicate.
const HOLES_MAX: usize = 1024;

/// The stamp of a benchmark message: the first bytes of its payload, in little endian. They are: u16 publisher, u16
/// key, u32 sequence, u64 intended send time in nanoseconds since the start of the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Stamp {
    pub(crate) publisher: u16,
    pub(crate) key: u16,
    /// Number of this message among those with the same publisher and key. The number wraps around, so the checker
    /// compares two numbers with a wrapping subtraction.
    pub(crate) sequence: u32,
    pub(crate) intended_ns: u64,
}

impl Stamp {
    #[inline]
    pub(crate) fn encode(self) -> [u8; STAMP_BYTES] {
        let head = u128::from(self.publisher) | u128::from(self.key) << 16 | u128::from(self.sequence) << 32;
        (head | u128::from(self.intended_ns) << 64).to_le_bytes()
    }

    /// Writes the stamp to the start of a payload, as far as it fits.
    #[inline]
    pub(crate) fn write_to(self, payload: &mut [u8]) {
        match payload.first_chunk_mut() {
            Some(head) => *head = self.encode(),
            None => payload.iter_mut().zip(self.encode()).for_each(|(place, byte)| *place = byte),
        }
    }

    /// Reads the stamp from the start of a payload. `None` when the payload is too short.
    #[inline]
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        let (head, _) = payload.split_first_chunk::<STAMP_BYTES>()?;
        let [p0, p1, k0, k1, s0, s1, s2, s3, time @ ..] = *head;
        Some(Self {
            publisher: u16::from_le_bytes([p0, p1]),
            key: u16::from_le_bytes([k0, k1]),
            sequence: u32::from_le_bytes([s0, s1, s2, s3]),
            intended_ns: u64::from_le_bytes(time),
        })
    }
}

/// Message counters of one subscriber, or their sums over several subscribers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Findings {
    /// Messages that arrived, each counted once.
    pub(crate) delivered: u64,
    /// Number of repeated arrivals of a message.
    pub(crate) duplicated: u64,
    /// Messages that arrived after a later message of the same publisher and key.
    pub(crate) reordered: u64,
    /// Messages that this run did not send, such as those of another `broky bench`.
    pub(crate) foreign: u64,
}

/// A range of skipped sequence numbers of one publisher and key. The messages may still arrive. `slot` is an index into
/// `Checker::expected`.
#[derive(Clone, Copy, Debug)]
struct Hole {
    slot: usize,
    from: u32,
    count: u32,
}

/// A new message's sequence number is less than this far ahead of the first missing one. Flow control never allows so
/// many messages in flight. A larger distance means a duplicate, or a message of another run. For example, 5 is missing
/// and 3 arrives again: the distance `3 - 5` wraps around to almost 2^32.
const AHEAD_MAX: u32 = 1 << 26;

/// Tracks which sequence numbers a consumer group has received, for one pair of publisher and key.
#[derive(Clone, Default)]
struct AnyOrder {
    /// The first sequence number that is missing.
    missing: u32,
    /// For `missing` and each later sequence number, whether the message has arrived. This queue is bounded, because
    /// [`window`](super::window) limits the messages in flight.
    later: VecDeque<bool>,
}

impl AnyOrder {
    /// Records the arrival of a message. Returns by how much `missing` has advanced. Returns `None` if the message is a
    /// duplicate, or comes from another benchmark run.
    fn add(&mut self, sequence: u32) -> Option<u64> {
        let ahead = sequence.wrapping_sub(self.missing);
        if ahead >= AHEAD_MAX {
            return None;
        }
        let ahead = narrow(ahead.into());
        if self.later.len() <= ahead {
            self.later.resize(ahead + 1, false);
        }
        let has_arrived = self.later.get_mut(ahead)?;
        if std::mem::replace(has_arrived, true) {
            return None;
        }
        let before = self.missing;
        while self.later.front() == Some(&true) {
            self.later.pop_front();
            self.missing = self.missing.wrapping_add(1);
        }
        Some(self.missing.wrapping_sub(before).into())
    }
}

/// Checks the messages of one subscriber, or of all members of a group together.
pub(crate) struct Checker {
    keys: usize,
    /// The next sequence number for each pair of publisher and key. Empty for a group.
    expected: Box<[u32]>,
    /// For a consumer group: which sequence numbers have arrived, for each pair of publisher and key.
    any_order: Box<[AnyOrder]>,
    holes: Vec<Hole>,
    /// The subscriber's progress, in messages. A missing message also counts, once a later one has arrived. For a
    /// consumer group, only the messages before the first missing one count, per publisher and key.
    passed: u64,
}

impl Checker {
    pub(crate) fn new(publishers: usize, keys: usize) -> Self {
        let expected = vec![0; publishers * keys].into();
        Self { keys, expected, any_order: Box::default(), holes: Vec::new(), passed: 0 }
    }

    /// A checker that accepts messages in any order, for a consumer group.
    pub(crate) fn in_any_order(publishers: usize, keys: usize) -> Self {
        let any_order = vec![AnyOrder::default(); publishers * keys].into();
        Self { keys, expected: Box::default(), any_order, holes: Vec::new(), passed: 0 }
    }

    /// The subscriber's progress, in messages. A missing message also counts, once a later one has arrived. For a
    /// consumer group, only the messages before the first missing one count, per publisher and key.
    #[inline]
    pub(crate) fn passed(&self) -> u64 {
        self.passed
    }

    /// Counts a message without checking it, because its payload is too short for a sequence number.
    #[inline]
    pub(crate) fn count(&mut self, findings: &mut Findings) {
        self.passed += 1;
        findings.delivered += 1;
    }

    /// Checks and counts a message.
    #[inline]
    pub(crate) fn check(&mut self, stamp: Stamp, findings: &mut Findings) {
        let (publisher, key) = (usize::from(stamp.publisher), usize::from(stamp.key));
        let slot = publisher * self.keys + key;
        match self.expected.get_mut(slot) {
            Some(expected) if key < self.keys => {
                if *expected == stamp.sequence {
                    *expected = expected.wrapping_add(1);
                    self.passed += 1;
                    findings.delivered += 1;
                } else {
                    self.check_out_of_line(slot, stamp.sequence, findings);
                }
            }
            _ => match self.any_order.get_mut(slot).filter(|_| key < self.keys) {
                Some(messages) => match messages.add(stamp.sequence) {
                    Some(passed) => {
                        self.passed += passed;
                        findings.delivered += 1;
                    }
                    None => findings.duplicated += 1,
                },
                None => findings.foreign += 1,
            },
        }
    }

    #[cold]
    fn check_out_of_line(&mut self, slot: usize, sequence: u32, findings: &mut Findings) {
        let Some(expected) = self.expected.get_mut(slot) else { return };
        let ahead = sequence.wrapping_sub(*expected);
        // Sequence numbers wrap around. So a distance below half of the number range means a later message. Any other
        // distance means an earlier message.
        if ahead < u32::MAX / 2 {
            if self.holes.len() < HOLES_MAX {
                self.holes.push(Hole { slot, from: *expected, count: ahead });
            }
            *expected = sequence.wrapping_add(1);
            self.passed += u64::from(ahead) + 1;
            findings.delivered += 1;
        } else if self.fill_hole(slot, sequence) {
            findings.delivered += 1;
            findings.reordered += 1;
        } else {
            findings.duplicated += 1;
        }
    }

    fn fill_hole(&mut self, slot: usize, sequence: u32) -> bool {
        let within = |hole: &Hole| hole.slot == slot && sequence.wrapping_sub(hole.from) < hole.count;
        let Some(index) = self.holes.iter().position(within) else { return false };
        let hole = self.holes.swap_remove(index);
        let before = sequence.wrapping_sub(hole.from);
        let after = hole.count - before - 1;
        if before > 0 {
            self.holes.push(Hole { count: before, ..hole });
        }
        if after > 0 && self.holes.len() < HOLES_MAX {
            self.holes.push(Hole { from: sequence.wrapping_add(1), count: after, ..hole });
        }
        true
    }
}

/// Assigns keys and sequence numbers to the messages of one publisher. Uses the keys round-robin, or only one.
pub(crate) struct Numbering {
    publisher: u16,
    key: u16,
    keeps_key: bool,
    next: Box<[u32]>,
}

impl Numbering {
    /// `keys` is the number of keys. It must fit in 16 bits, and the range of `--keys` ensures that.
    pub(crate) fn new(publisher: u16, keys: usize, keeps_key: bool) -> Self {
        // With the same first key, all publishers would write to the same shard at the same time.
        let key = u16::try_from(keys).map_or(publisher, |keys| publisher % keys);
        Self { publisher, key, keeps_key, next: vec![0; keys].into() }
    }

    #[inline]
    pub(crate) fn stamp(&mut self, intended_ns: u64) -> Stamp {
        let key = self.key;
        let next = self.next.get_mut(usize::from(key));
        let sequence = next.map_or(0, |next| std::mem::replace(next, next.wrapping_add(1)));
        if !self.keeps_key {
            self.key = if usize::from(key) + 1 < self.next.len() { key + 1 } else { 0 };
        }
        Stamp { publisher: self.publisher, key, sequence, intended_ns }
    }
}

/// Delivery errors, summed over all subscribers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, serde::Serialize)]
pub(crate) struct Losses {
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    pub(crate) reordered: u64,
    pub(crate) foreign: u64,
}

impl Losses {
    /// Compares the counts with the expected result: each subscriber gets all `sent` messages.
    pub(crate) fn judge(sent: u64, subscribers: usize, found: Findings) -> Self {
        let due = narrow(sent).saturating_mul(subscribers);
        Self {
            lost: wide(due).saturating_sub(found.delivered),
            duplicated: found.duplicated,
            reordered: found.reordered,
            foreign: found.foreign,
        }
    }

    pub(crate) fn is_clean(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(sequences: &[u32]) -> (Findings, u64) {
        let (mut checker, mut findings) = (Checker::new(2, 3), Findings::default());
        for &sequence in sequences {
            checker.check(Stamp { publisher: 1, key: 2, sequence, intended_ns: 0 }, &mut findings);
        }
        (findings, checker.passed())
    }

    #[test]
    fn a_stamp_survives_encoding() {
        let stamp = Stamp { publisher: 7, key: 999, sequence: u32::MAX, intended_ns: u64::MAX - 1 };
        assert_eq!(Stamp::decode(&stamp.encode()), Some(stamp));
        assert_eq!(Stamp::decode(&[0; 15]), None);
    }

    #[test]
    fn messages_in_order_are_delivered() {
        assert_eq!(found(&[0, 1, 2]), (Findings { delivered: 3, ..Findings::default() }, 3));
    }

    #[test]
    fn skipped_message_counts_as_lost_and_as_progress() {
        let (findings, passed) = found(&[0, 3]);
        assert_eq!((findings, passed), (Findings { delivered: 2, ..Findings::default() }, 4));
        assert_eq!(Losses::judge(4, 1, findings), Losses { lost: 2, ..Losses::default() });
    }

    #[test]
    fn a_message_that_comes_late_is_reordered_and_not_lost() {
        let (findings, passed) = found(&[0, 4, 2, 1, 3]);
        assert_eq!((findings, passed), (Findings { delivered: 5, reordered: 3, ..Findings::default() }, 5));
    }

    #[test]
    fn a_message_that_comes_twice_is_a_duplicate() {
        assert_eq!(found(&[0, 1, 1, 0]).0, Findings { delivered: 2, duplicated: 2, ..Findings::default() });
        assert_eq!(
            found(&[0, 2, 1, 1]).0,
            Findings { delivered: 3, duplicated: 1, reordered: 1, ..Findings::default() }
        );
    }

    #[test]
    fn members_of_a_group_get_messages_in_any_order() {
        let (mut checker, mut findings) = (Checker::in_any_order(1, 1), Findings::default());
        let mut passed = Vec::new();
        for sequence in [1, 0, 3, 4, 3, 0, 2] {
            checker.check(Stamp { publisher: 0, key: 0, sequence, intended_ns: 0 }, &mut findings);
            passed.push(checker.passed());
        }
        assert_eq!(passed, [0, 2, 2, 2, 2, 2, 5]);
        assert_eq!(findings, Findings { delivered: 5, duplicated: 2, ..Findings::default() });
    }

    #[test]
    fn another_runs_message_is_foreign() {
        let (mut checker, mut findings) = (Checker::new(1, 1), Findings::default());
        checker.check(Stamp { publisher: 1, key: 0, sequence: 0, intended_ns: 0 }, &mut findings);
        checker.check(Stamp { publisher: 0, key: 1, sequence: 0, intended_ns: 0 }, &mut findings);
        assert_eq!(findings, Findings { foreign: 2, ..Findings::default() });
    }

    #[test]
    fn keys_rotate_and_each_has_its_own_sequence() {
        let mut numbering = Numbering::new(3, 2, false);
        let seen: Vec<_> = (0..5).map(|_| numbering.stamp(0)).map(|stamp| (stamp.key, stamp.sequence)).collect();
        assert_eq!(seen, [(1, 0), (0, 0), (1, 1), (0, 1), (1, 2)]);
    }
}
