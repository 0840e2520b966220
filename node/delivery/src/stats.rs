//! Counters of a [`crate::Delivery`].

use broky_proto::limits::COUNTED_GAP_MAX;
use broky_proto::v1;
use bytes::Bytes;

/// Delivery statistics since the start of the node. They cover local subscriptions and relays to other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DeliveryStats {
    /// Messages handed to transports.
    pub delivered_messages: u64,
    /// Messages that subscriptions did not get, because their time to live had passed.
    pub expired_messages: u64,
    /// Bytes handed to transports.
    pub delivered_bytes: u64,
    /// Total length of the gaps that were reported to readers, in offsets.
    pub dropped_messages: u64,
    /// Gaps that were reported to readers and to other nodes.
    pub gaps: u64,
    /// The part of `gaps` whose messages were evicted before the reader got them.
    pub eviction_gaps: u64,
    /// Gaps with an unknown number of messages, which arise when a vbucket loses all replicas. They add nothing to
    /// `dropped_messages`.
    pub uncounted_gaps: u64,
    /// Messages handed to other nodes, which relay them to their clients.
    pub relayed_messages: u64,
    /// Bytes handed to other nodes, which relay them to their clients.
    pub relayed_bytes: u64,
    /// Subscriptions that this node ended because they were too slow, or because their transports held memory that the
    /// node needed.
    pub slow_ended: u64,
}

impl DeliveryStats {
    pub(crate) fn count_sent(&mut self, frame: &Bytes, messages: u32) {
        self.delivered_messages += u64::from(messages);
        self.delivered_bytes += frame.len() as u64;
    }

    /// Adds the gaps to the counters. Returns their total length in offsets, ignoring gaps of unknown length.
    #[inline]
    pub(crate) fn count_gaps(&mut self, gaps: &[v1::Gap]) -> u64 {
        if gaps.is_empty() {
            return 0;
        }
        let (missed_messages, uncounted) = sum_gaps(gaps);
        self.gaps += gaps.len() as u64;
        let is_eviction = |gap: &&v1::Gap| matches!(gap.reason(), v1::GapReason::Slow | v1::GapReason::Evicted);
        self.eviction_gaps += gaps.iter().filter(is_eviction).count() as u64;
        self.uncounted_gaps += uncounted;
        self.dropped_messages += missed_messages;
        missed_messages
    }
}

/// Returns the number of messages missed in these gaps, and the number of gaps that could not be counted.
///
/// A gap of [`COUNTED_GAP_MAX`] or more offsets cannot be counted. It arises when a vbucket loses all replicas and
/// restarts at a far higher offset. Most offsets in such a gap never had a message.
pub(crate) fn sum_gaps(gaps: &[v1::Gap]) -> (u64, u64) {
    let lengths = gaps.iter().map(|gap| gap.to.saturating_sub(gap.from));
    let (counted, uncounted): (Vec<_>, Vec<_>) = lengths.partition(|length| *length < COUNTED_GAP_MAX);
    (counted.iter().sum(), uncounted.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_of_unknown_length_counts_no_messages() {
        let mut stats = DeliveryStats::default();
        let gap = |to| v1::Gap { to, ..v1::Gap::default() };
        stats.count_gaps(&[gap(3), gap(COUNTED_GAP_MAX), gap(1 << 46)]);
        assert_eq!((stats.gaps, stats.uncounted_gaps, stats.dropped_messages), (3, 2, 3));
    }
}
