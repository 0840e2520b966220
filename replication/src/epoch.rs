//! The history of epochs in a log. With it, the leader finds the common part of two logs that diverged.
//!
//! Truncation compares epochs and their end offsets, never high watermarks, because a follower's high watermark may be
//! stale when its leader dies. A follower sends its whole history, and the leader finds the latest common epoch in one
//! step ([`EpochHistory::common_end`]).
//!
//! Sources: KIP-101 and KIP-279 (Kafka).

use broky_proto::id::{Epoch, Offset};

/// The epochs of one log, each with its first offset. Both ascend.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EpochHistory {
    starts: Vec<(Epoch, Offset)>,
}

impl EpochHistory {
    /// The latest epoch. `None` when the log has no epoch.
    #[must_use]
    pub fn latest(&self) -> Option<Epoch> {
        self.starts.last().map(|(epoch, _)| *epoch)
    }

    /// Notes that `epoch` starts at `start`. If the latest epoch has no messages, the new one replaces it.
    ///
    /// # Panics
    /// When `epoch` is not above the latest one, or `start` is below the start of the latest one.
    pub fn begin(&mut self, epoch: Epoch, start: Offset) {
        if let Some((last, at)) = self.starts.last().copied() {
            assert!(epoch > last, "epoch {epoch} does not follow {last}");
            assert!(start >= at, "epoch {epoch} starts at {start}, before {at}");
            if start == at {
                self.starts.pop();
            }
        }
        self.starts.push((epoch, start));
    }

    /// Returns the epoch `asked` and the offset after its last message. The log's latest epoch ends at `log_end`.
    ///
    /// If the log lacks `asked`, returns the nearest earlier epoch and its end instead. `None` if there is no earlier
    /// epoch either.
    #[must_use]
    pub fn end_of(&self, asked: Epoch, log_end: Offset) -> Option<(Epoch, Offset)> {
        let behind = self.starts.partition_point(|(epoch, _)| *epoch <= asked);
        let (epoch, _) = self.starts.get(behind.checked_sub(1)?)?;
        let end = self.starts.get(behind).map_or(log_end, |(_, start)| *start);
        Some((*epoch, end))
    }

    /// The epoch in which the message at `offset` was stored. `None` when the history no longer reaches back to
    /// `offset`.
    #[must_use]
    pub fn epoch_at(&self, offset: Offset) -> Option<Epoch> {
        let behind = self.starts.partition_point(|(_, start)| *start <= offset);
        self.starts.get(behind.checked_sub(1)?).map(|(epoch, _)| *epoch)
    }

    /// Epochs with their first offsets, ascending.
    #[must_use]
    pub fn starts(&self) -> &[(Epoch, Offset)] {
        &self.starts
    }

    /// The offset below which this log and the `other` log hold the same messages. The logs end at `log_end` and
    /// `other_end`. `None` when the logs have no epoch in common.
    ///
    /// The latest common epoch decides. If it ends at offset 10 in one log and at 7 in the other, the result is 7. Only
    /// one leader writes in an epoch, so both logs match that leader's log up to there.
    #[must_use]
    pub fn common_end(&self, log_end: Offset, other: &Self, other_end: Offset) -> Option<Offset> {
        let common = other.starts.iter().rev().find_map(|(epoch, _)| {
            let (ours, end) = self.end_of(*epoch, log_end)?;
            (ours == *epoch).then_some((*epoch, end))
        });
        let (epoch, end) = common?;
        let (_, their_end) = other.end_of(epoch, other_end)?;
        Some(end.min(their_end))
    }

    /// Removes the epochs that start at or above `log_end`.
    pub fn truncate(&mut self, log_end: Offset) {
        let keep = self.starts.partition_point(|(_, start)| *start < log_end);
        self.starts.truncate(keep);
    }

    /// Removes all epochs.
    pub fn clear(&mut self) {
        self.starts.clear();
    }

    /// Creates a history from epochs and their first offsets. `None` unless both ascend.
    #[must_use]
    pub fn from_starts(starts: Vec<(Epoch, Offset)>) -> Option<Self> {
        let is_sound = starts.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1);
        is_sound.then_some(Self { starts })
    }

    /// Removes the epochs that end at or below `log_start`, because all their messages are evicted. The latest epoch
    /// always stays.
    #[inline]
    pub fn evict(&mut self, log_start: Offset) {
        if self.starts.len() < 2 {
            return;
        }
        let keep = self.starts.partition_point(|(_, start)| *start <= log_start).saturating_sub(1);
        self.starts.drain(..keep);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(starts: &[(u64, u64)]) -> EpochHistory {
        let mut history = EpochHistory::default();
        for (epoch, start) in starts {
            history.begin(Epoch(*epoch), Offset(*start));
        }
        history
    }

    #[test]
    fn end_of_an_epoch_is_the_start_of_the_next() {
        let history = history(&[(1, 0), (4, 10), (6, 30)]);
        assert_eq!(history.end_of(Epoch(1), Offset(40)), Some((Epoch(1), Offset(10))));
        assert_eq!(history.end_of(Epoch(6), Offset(40)), Some((Epoch(6), Offset(40))));
    }

    #[test]
    fn unknown_epoch_is_answered_with_the_largest_below() {
        let history = history(&[(1, 0), (4, 10)]);
        assert_eq!(history.end_of(Epoch(3), Offset(40)), Some((Epoch(1), Offset(10))));
        assert_eq!(history.end_of(Epoch(0), Offset(40)), None);
    }

    #[test]
    fn epoch_of_an_offset_is_the_one_it_lies_in() {
        let history = history(&[(1, 0), (4, 10)]);
        assert_eq!(history.epoch_at(Offset(9)), Some(Epoch(1)));
        assert_eq!(history.epoch_at(Offset(10)), Some(Epoch(4)));
        assert_eq!(EpochHistory::default().epoch_at(Offset(0)), None);
    }

    #[test]
    fn epoch_without_messages_is_replaced() {
        assert_eq!(history(&[(1, 0), (2, 5), (3, 5)]), history(&[(1, 0), (3, 5)]));
    }

    #[test]
    fn logs_agree_up_to_the_end_of_the_latest_epoch_both_know() {
        let leader = history(&[(1, 0), (4, 10), (6, 30)]);
        let agree = |starts: &[(u64, u64)], end| leader.common_end(Offset(40), &history(starts), Offset(end));
        assert_eq!(agree(&[(1, 0), (4, 10), (6, 30)], 35), Some(Offset(35)), "a follower that lags");
        assert_eq!(agree(&[(1, 0), (4, 10)], 33), Some(Offset(30)), "it holds what epoch 4 never committed");
        assert_eq!(agree(&[(1, 0), (5, 8)], 20), Some(Offset(8)), "epoch 5 was never the leader's");
        assert_eq!(agree(&[(1, 0), (4, 10), (7, 12)], 50), Some(Offset(12)), "nor was 7");
        assert_eq!(agree(&[(3, 0)], 9), None);
        assert_eq!(agree(&[], 0), None);
    }

    #[test]
    fn truncation_forgets_epochs_that_begin_beyond() {
        let mut history = history(&[(1, 0), (4, 10), (6, 30)]);
        history.truncate(Offset(30));
        assert_eq!(history.latest(), Some(Epoch(4)));
        history.truncate(Offset(11));
        assert_eq!(history.latest(), Some(Epoch(4)));
        history.truncate(Offset(0));
        assert_eq!(history.latest(), None);
    }

    #[test]
    fn history_from_the_wire_ascends() {
        let starts = |starts: &[(u64, u64)]| starts.iter().map(|(e, o)| (Epoch(*e), Offset(*o))).collect::<Vec<_>>();
        assert!(EpochHistory::from_starts(starts(&[(1, 0), (4, 10)])).is_some());
        assert!(EpochHistory::from_starts(starts(&[(4, 0), (4, 10)])).is_none());
        assert!(EpochHistory::from_starts(starts(&[(1, 10), (4, 10)])).is_none());
    }

    #[test]
    fn eviction_keeps_the_epoch_the_log_starts_in() {
        let mut history = history(&[(1, 0), (4, 10), (6, 30)]);
        history.evict(Offset(15));
        assert_eq!(history.end_of(Epoch(4), Offset(40)), Some((Epoch(4), Offset(30))));
        assert_eq!(history.end_of(Epoch(3), Offset(40)), None);
    }
}
