//! Follows each message from its push until an audit judges it. This module does no I/O.
//!
//! After the judgement only counts remain, so the memory does not grow with the length of a run.
//!
//! A [`Reading`] checks that one subscription gets each message once and in order. `broky demo` has one for each subscriber.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_client::{Gap, Offset};

use super::gaps::Gaps;
use super::keys::{Keys, Numbered, TTL};
use super::numbers::Numbers;
use super::timeline::millis;
use super::verdict::Counts;

/// The load pauses while so many pushes have no outcome, or so many messages have no judgement.
const UNANSWERED_MAX: usize = 4_096;
const ENTRIES_MAX: usize = 100_000;

pub(super) struct Ledger {
    keys: Arc<Keys>,
    /// The messages without a judgement, by number. Failed pushes are removed.
    entries: BTreeMap<u64, Entry>,
    unanswered: BTreeSet<u64>,
    live: Reading,
    counts: Counts,
    /// The longest wait since [`Ledger::take_wait`].
    recent_wait: Duration,
    /// Counts the outcomes, and the first delivery of each message to the subscriber and to an audit.
    progress: u64,
}

/// The messages and gaps of one subscription.
#[derive(Default)]
pub(crate) struct Reading {
    seen: Numbers,
    /// For each key_partition, the highest number so far.
    highest: Vec<u64>,
    /// The delivered, repeated, reordered and damaged messages.
    counts: Counts,
    pub(super) gaps: Gaps,
    /// Whether a new cluster has replaced the one in which the reading should begin.
    pub(super) is_cluster_lost: bool,
    /// Whether a node has left out messages because of their time to live.
    pub(super) has_expired: bool,
}

struct Entry {
    pushed_at: Instant,
    /// The receipt of a retried push can lack the offset.
    offset: Option<Offset>,
    is_reread: bool,
}

impl Reading {
    pub(crate) fn new(partitions: usize) -> Self {
        Self { highest: vec![0; partitions], ..Self::default() }
    }

    /// Counts a delivery. The number must be that of a pushed message, because the memory grows with it.
    pub(crate) fn handle_message(&mut self, number: u64, partition: usize) {
        if !self.seen.insert(number) {
            self.counts.repeated += 1;
            return;
        }
        self.counts.delivered += 1;
        if let Some(highest) = self.highest.get_mut(partition) {
            self.counts.out_of_order += u64::from(number < *highest);
            *highest = number.max(*highest);
        }
    }

    /// Counts a message that was not pushed in this form, or that does not match the subscription.
    pub(crate) fn handle_damage(&mut self) {
        self.counts.damaged += 1;
    }

    /// Judges an ended subscription without an audit. It must have each of the `pushed` messages, except the `failed` ones.
    pub(crate) fn finish(mut self, pushed: impl Iterator<Item = u64>, failed: &Numbers) -> Counts {
        for number in pushed {
            self.counts.pushed += 1;
            self.counts.lost += u64::from(!self.seen.contains(number) && !failed.contains(number));
        }
        self.counts
    }

    /// Whether this message has arrived, or a later one of its key_partition.
    fn has_reached(&self, number: u64, partition: usize) -> bool {
        self.seen.contains(number) || self.highest.get(partition).is_some_and(|highest| *highest > number)
    }
}

impl Ledger {
    pub(super) fn new(keys: Arc<Keys>) -> Self {
        Self {
            live: Reading::new(keys.partitions.len()),
            keys,
            entries: BTreeMap::new(),
            unanswered: BTreeSet::new(),
            counts: Counts::default(),
            recent_wait: Duration::ZERO,
            progress: 0,
        }
    }

    /// Returns the number of the next message. `None` while the ledger is full.
    pub(super) fn push(&mut self, now: Instant) -> Option<u64> {
        if self.unanswered.len() >= UNANSWERED_MAX || self.entries.len() >= ENTRIES_MAX {
            return None;
        }
        let number = self.counts.pushed;
        self.counts.pushed += 1;
        self.entries.insert(number, Entry { pushed_at: now, offset: None, is_reread: false });
        self.unanswered.insert(number);
        Some(number)
    }

    pub(super) fn handle_ack(&mut self, now: Instant, number: u64, offset: Option<Offset>) {
        self.unanswered.remove(&number);
        self.counts.acknowledged += 1;
        let wait = self.end_wait(now, number, offset);
        self.counts.longest_push_wait_ms = self.counts.longest_push_wait_ms.max(millis(wait));
    }

    pub(super) fn handle_failure(&mut self, number: u64) {
        self.unanswered.remove(&number);
        self.entries.remove(&number);
        self.progress += 1;
    }

    /// Notes a message of the live subscriber. `None` stands for a message that this run has not pushed.
    pub(super) fn handle_delivery(&mut self, now: Instant, message: Option<Numbered>) {
        let Some(Numbered { number, offset }) = message.filter(|it| it.number < self.counts.pushed) else {
            self.live.handle_damage();
            return;
        };
        if !self.live.seen.contains(number) {
            let wait = self.end_wait(now, number, Some(offset));
            self.counts.longest_delivery_wait_ms = self.counts.longest_delivery_wait_ms.max(millis(wait));
        }
        self.live.handle_message(number, self.keys.index_of(number));
    }

    pub(super) fn handle_gap(&mut self, gap: &Gap) {
        self.live.gaps.add(gap);
        self.counts.loss_reported |= !self.live.gaps.lost.is_empty();
    }

    pub(super) fn begin_audit(&self) -> Reading {
        let mut audit = Reading::new(self.keys.partitions.len());
        audit.seen.fill_below(self.entries.keys().next().copied().unwrap_or(self.counts.pushed));
        audit
    }

    /// Notes a message that an audit has found in the history.
    pub(super) fn handle_reread(&mut self, audit: &mut Reading, message: Numbered) {
        let Some(entry) = self.entries.get_mut(&message.number) else { return };
        self.progress += u64::from(!std::mem::replace(&mut entry.is_reread, true));
        entry.offset = Some(message.offset);
        audit.handle_message(message.number, self.keys.index_of(message.number));
    }

    /// Judges the messages below `end`, except those that the live subscriber can still receive. Returns whether all
    /// are judged. Their pushes must have had an outcome before the audit began.
    pub(super) fn judge(&mut self, now: Instant, audit: &Reading, end: u64) -> bool {
        let Self { keys, entries, live, counts, .. } = self;
        counts.loss_reported |= audit.is_cluster_lost || !audit.gaps.lost.is_empty();
        // Audits overlap, so a sum would count one fault several times.
        counts.repeated = counts.repeated.max(audit.counts.repeated);
        counts.out_of_order = counts.out_of_order.max(audit.counts.out_of_order);
        entries.retain(|&number, entry| {
            if number >= end {
                return true;
            }
            let vbucket = keys.vbucket_of(number);
            let is_kept = audit.seen.contains(number);
            let is_served = live.seen.contains(number) || live.gaps.covers(vbucket, entry.offset);
            let may_have_expired = audit.has_expired || now.duration_since(entry.pushed_at) >= TTL;
            let is_gone = !is_kept && !audit.gaps.evicted.covers(vbucket, entry.offset);
            if !is_kept && (audit.is_cluster_lost || audit.gaps.lost.covers(vbucket, entry.offset)) {
                counts.lost += 1;
            } else if may_have_expired && (is_gone || !is_served) {
                counts.unchecked += 1;
            } else if is_gone || !is_served && live.has_reached(number, keys.index_of(number)) {
                counts.lost += 1;
                counts.lost_silently += 1;
            } else if !is_served {
                return true;
            } else if is_kept {
                counts.kept += 1;
            } else {
                counts.evicted += 1;
            }
            false
        });
        let judged = entries.keys().next().map_or(end, |first| end.min(*first));
        live.seen.fill_below(judged);
        judged == end
    }

    pub(super) fn pushed(&self) -> u64 {
        self.counts.pushed
    }

    pub(super) fn progress(&self) -> u64 {
        self.progress
    }

    pub(super) fn is_answered_below(&self, end: u64) -> bool {
        self.unanswered.first().is_none_or(|first| *first >= end)
    }

    /// The age of the oldest push without an outcome.
    pub(super) fn open_wait(&self, now: Instant) -> Duration {
        let oldest = self.unanswered.first().and_then(|number| self.entries.get(number));
        oldest.map_or(Duration::ZERO, |entry| now.duration_since(entry.pushed_at))
    }

    /// The longest wait for an acknowledgement or a delivery that has ended since the previous call.
    pub(super) fn take_wait(&mut self) -> Duration {
        std::mem::take(&mut self.recent_wait)
    }

    pub(super) fn counts(&self, now: Instant) -> Counts {
        let counts = self.counts;
        Counts {
            delivered: self.live.counts.delivered,
            damaged: self.live.counts.damaged,
            repeated: counts.repeated.max(self.live.counts.repeated),
            out_of_order: counts.out_of_order.max(self.live.counts.out_of_order),
            unchecked: counts.unchecked + (self.entries.len() - self.unanswered.len()) as u64,
            longest_push_wait_ms: counts.longest_push_wait_ms.max(millis(self.open_wait(now))),
            ..counts
        }
    }

    fn end_wait(&mut self, now: Instant, number: u64, offset: Option<Offset>) -> Duration {
        let Some(entry) = self.entries.get_mut(&number) else { return Duration::ZERO };
        entry.offset = offset.or(entry.offset);
        let wait = now.duration_since(entry.pushed_at);
        self.recent_wait = self.recent_wait.max(wait);
        self.progress += 1;
        wait
    }
}

#[cfg(test)]
mod tests;
