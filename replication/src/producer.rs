//! The sequences that a vbucket has stored from one producer, as *runs*.

use std::collections::VecDeque;

use broky_proto::id::{Offset, ProducerId, Sequence};

use crate::dedup::Verdict;
use crate::order::ProducerOrder;
use crate::pages::Entry;

/// A replica remembers at most this many ranges of committed sequences ([`SequenceRun`]) per producer.
const RUNS_MAX: usize = 8;

/// Messages of one producer with consecutive sequence numbers and consecutive offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SequenceRun {
    /// Sequence of the first message.
    pub first: Sequence,
    /// Number of messages, at least one.
    pub count: u64,
    /// Offset of the first message.
    pub offset: Offset,
}

impl SequenceRun {
    #[inline]
    fn end(&self) -> Sequence {
        self.first.plus(self.count)
    }

    #[inline]
    fn offset_end(&self) -> Offset {
        self.offset.plus(self.count)
    }
}

/// The sequence numbers that a vbucket has stored from one producer. With this state, a follower that becomes the
/// leader recognises the producer's retries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerState {
    /// The producer's id.
    pub id: ProducerId,
    /// The highest stored sequence. Zero when no message is stored.
    pub last: Sequence,
    /// The latest stored messages, as runs of consecutive sequence numbers, oldest first.
    pub runs: Vec<SequenceRun>,
    /// Whether the replica has dropped the oldest entries of `runs` to save memory.
    pub has_dropped: bool,
    /// The offset of the producer's latest stored message.
    pub used: Offset,
}

#[derive(Clone, Debug)]
pub(crate) struct Producer {
    pub(crate) last: Sequence,
    pub(crate) order: ProducerOrder,
    /// `order` counts only while this equals `Dedup::syncs`.
    pub(crate) syncs: u32,
    runs: VecDeque<SequenceRun>,
    /// Whether the replica has dropped the oldest entries of `runs` to save memory.
    has_dropped: bool,
    /// The offset of the producer's latest stored message.
    pub(crate) used: Offset,
}

impl Entry for Producer {
    const PAGE_ENTRIES_MAX: usize = 7 << 12;

    #[inline]
    fn offset(&self, _: Offset) -> Offset {
        self.used
    }

    fn fits(_: Offset, _: Offset) -> bool {
        true
    }
}

impl Producer {
    /// A producer whose first stored messages are `run`.
    pub(crate) fn new(run: SequenceRun, order: ProducerOrder, syncs: u32) -> Self {
        let last = Sequence(run.end().0.saturating_sub(1));
        let used = Offset(run.offset_end().0.saturating_sub(1));
        Self { last, order, syncs, runs: [run].into(), has_dropped: false, used }
    }

    pub(crate) fn of(state: ProducerState, syncs: u32) -> Self {
        let ProducerState { last, runs, has_dropped, used, .. } = state;
        Self { last, order: ProducerOrder::default(), syncs, runs: runs.into(), has_dropped, used }
    }

    pub(crate) fn state(&self, id: ProducerId) -> ProducerState {
        let Self { last, has_dropped, used, .. } = *self;
        ProducerState { id, last, runs: self.runs.iter().copied().collect(), has_dropped, used }
    }

    /// The memory of the runs.
    #[inline]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.runs.capacity() * size_of::<SequenceRun>()
    }

    #[inline(always)]
    pub(crate) fn note_run(&mut self, run: SequenceRun, committed: Offset) {
        // These two flags are an optimization. They often avoid reading an element of `runs`, which usually misses the
        // CPU cache.
        // - `may_continue` is false if `run` skips sequences. Then `run` cannot be merged with the newest element.
        // - `is_all_committed` is true if the producer's previous message is committed. Then all elements are committed
        //   too.
        let may_continue = run.first <= self.last.plus(1);
        let is_all_committed = self.used < committed;
        self.used = Offset(run.offset_end().0.saturating_sub(1));
        self.last = self.last.max(Sequence(run.end().0.saturating_sub(1)));
        match self.runs.back_mut().filter(|_| may_continue) {
            Some(newest) if newest.end() == run.first && newest.offset_end() == run.offset => newest.count += run.count,
            _ => {
                self.drop_oldest(|run| is_all_committed || run.offset_end() <= committed);
                self.runs.push_back(run);
            }
        }
    }

    /// Drops the oldest sequence ranges from `runs`, to make room for a new one.
    ///
    /// The newest fully committed range always stays: a range is dropped only if the next range is committed. A log
    /// truncation can remove all uncommitted ranges. The replica then needs the committed range to know the last stored
    /// sequence and to recognise retries.
    ///
    /// The retry of a batch needs a proof for each message, however many attempts have stored it. So adjacent ranges of a batch
    /// merge instead. Only the last offset of such a range is exact, and the caller of a batch gets no offsets.
    #[inline]
    fn drop_oldest(&mut self, is_committed: impl Fn(&SequenceRun) -> bool) {
        while self.runs.len() >= RUNS_MAX && self.runs.get(1).is_some_and(&is_committed) {
            let Some(oldest) = self.runs.pop_front() else { return };
            match self.runs.front_mut().filter(|_| oldest.first.has_batch_mark()) {
                Some(next) if oldest.end() == next.first => {
                    let offset = Offset(next.offset.0.saturating_sub(oldest.count));
                    *next = SequenceRun { first: oldest.first, count: oldest.count + next.count, offset };
                }
                Some(_) | None => self.has_dropped = true,
            }
        }
    }

    /// Forgets the producer's messages from offset `log_end` on. Returns whether to keep the producer: false if this
    /// call removed all of its remembered messages.
    pub(crate) fn truncate(&mut self, log_end: Offset) -> bool {
        let is_cut = self.runs.back().is_some_and(|run| run.offset_end() > log_end);
        while let Some(run) = self.runs.back_mut() {
            if run.offset_end() <= log_end {
                break;
            }
            run.count = log_end.since(run.offset);
            if run.count > 0 {
                break;
            }
            self.runs.pop_back();
        }
        if is_cut {
            let newest = self.runs.back();
            self.last = newest.map_or(Sequence(0), |run| Sequence(run.end().0.saturating_sub(1)));
            self.used = self.used.min(log_end);
        }
        !self.runs.is_empty() || !is_cut
    }

    pub(crate) fn move_from(&mut self, from: Offset, to: Offset) {
        let moved = |offset: Offset| if offset < from { offset } else { to.plus(offset.since(from)) };
        let split = |run: &SequenceRun| {
            let count = from.since(run.offset).min(run.count);
            let offset = moved(run.offset.plus(count));
            [
                SequenceRun { count, ..*run },
                SequenceRun { first: run.first.plus(count), count: run.count - count, offset },
            ]
        };
        self.runs = self.runs.iter().flat_map(split).filter(|run| run.count > 0).collect();
        self.used = moved(self.used);
    }

    pub(crate) fn find(&self, sequence: Sequence, has_forgotten: bool) -> Verdict {
        for run in self.runs.iter().rev() {
            if sequence >= run.first && sequence < run.end() {
                return Verdict::Duplicate(Some(run.offset.plus(sequence.0 - run.first.0)));
            }
        }
        match self.runs.front() {
            // The sequence lies between two remembered ranges, such as 4 between 1-3 and 6-9. So it was never stored.
            Some(oldest) if sequence > oldest.first => Verdict::TooLow,
            _ if self.has_dropped => Verdict::Duplicate(None),
            _ if has_forgotten => Verdict::Forgotten,
            _ => Verdict::TooLow,
        }
    }
}
