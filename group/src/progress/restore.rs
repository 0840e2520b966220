//! Loads the positions and the saved jobs at a new coordinator.
//!
//! The previous coordinator may have died in the middle of a batch of records. Then a chunk can hold messages that the
//! progress does not skip yet, or two chunks can hold the same message. The group ignores these copies, and marks them
//! as settled before it stores any progress. Otherwise a later coordinator would deliver them again.

use std::collections::BTreeMap;

use broky_proto::id::VBucketId;
use broky_proto::wire::{Fields, Terms, stored_messages};

use super::codec::{SavedMessage, States, saved_messages};
use super::{Known, ProgressStore};
use crate::clock::Clock;
use crate::jobs::{Incoming, Job, Jobs};
use crate::pool::Key;
use crate::record::{BacklogRecord, Mark, Progress, RecordError, Timeline, UnsettledRun};
use crate::stats::Stats;

/// A stored chunk.
struct Found {
    number: u64,
    payload_bytes: usize,
    states: States,
    /// For each message of the record: its key, if the group has restored the message from this chunk.
    keys: Vec<Option<Key<Job>>>,
}

/// An unsettled message of the chunk `found[chunk]`.
struct Entry {
    saved: SavedMessage,
    chunk: usize,
    index: usize,
}

impl ProgressStore {
    /// Continues from a group's last committed records. Adds the jobs in these records to `jobs`, all as unread.
    pub(crate) fn restore(
        own_clock: Clock,
        timeline: Timeline,
        positions: impl IntoIterator<Item = (VBucketId, Progress)>,
        backlog: &[BacklogRecord],
        jobs: &mut Jobs,
        stats: &mut Stats,
    ) -> Result<Self, RecordError> {
        let started_at = if timeline.started_at == 0 { own_clock.unix_ns } else { timeline.started_at };
        let timeline = Timeline { started_at, has_own_clock: true, ..timeline };
        let mut restored = Self { timeline, ..Self::new(own_clock) };
        for (id, progress) in positions {
            restored.restore_position(id, progress, jobs, stats);
        }
        restored.restore_backlog(backlog, jobs)?;
        Ok(restored)
    }

    fn restore_position(&mut self, id: VBucketId, progress: Progress, jobs: &mut Jobs, stats: &mut Stats) {
        if progress.is_plain() {
            return self.vbuckets.rest_at(id, progress.lineage, progress.end);
        }
        if progress.is_enqueued {
            self.vbuckets.open_enqueued();
        }
        let vbucket = self.vbuckets.at(id);
        vbucket.kept_end = progress.kept_end;
        vbucket.lineage = progress.lineage;
        vbucket.next = progress.floor();
        vbucket.recorded = progress.end;
        vbucket.delivered = progress.end;
        vbucket.stored_end = Some(progress.end);
        vbucket.postponed = progress.postponed.into_iter().collect();
        let delivered = progress.unsettled.iter().filter(|run| run.attempts > 0);
        vbucket.claimed = delivered.map(UnsettledRun::end).max().unwrap_or_default();
        for run in progress.unsettled {
            for index in 0..run.count {
                let offset = run.first.plus(index);
                vbucket.expect(offset, jobs.insert(id, offset, run.attempts));
            }
        }
        progress.settled.into_iter().for_each(|offset| vbucket.expect_settled(offset));
        for (offset, mark) in progress.marks {
            if let Known::Unsettled(key) = vbucket.find(offset) {
                self.has_found_delays |= jobs.restore_mark(key, mark, self.own_clock);
            }
        }
        if let Some(gap) = progress.gap {
            self.note_gap(id, gap, stats);
        }
    }

    /// Adds the unsettled messages of the stored chunks. The read positions must be at the floors of the progress.
    fn restore_backlog(&mut self, records: &[BacklogRecord], jobs: &mut Jobs) -> Result<(), RecordError> {
        let numbers = records.iter().filter_map(|record| record.chunk_number().or_else(|| record.states_number()));
        self.chunks.next_number = numbers.max().map_or(0, |number| number.wrapping_add(1));
        let states = records.iter().filter_map(|record| Some((record.states_number()?, &record.payload)));
        let mut states: BTreeMap<_, _> = states.collect();
        let (mut found, mut entries) = (Vec::new(), Vec::new());
        for (number, payload) in records.iter().filter_map(|record| Some((record.chunk_number()?, &record.payload))) {
            let states = states.remove(&number).map(|payload| States::decode(payload)).transpose()?.unwrap_or_default();
            let (messages, chunk) = (saved_messages(payload)?, found.len());
            let keys = vec![None; messages.len()];
            let unsettled = messages.into_iter().enumerate().filter(|(index, _)| !states.is_settled(*index));
            entries.extend(unsettled.map(|(index, saved)| Entry { saved, chunk, index }));
            found.push(Found { number, payload_bytes: payload.len(), states, keys });
        }
        self.chunks.repairs.extend(states.into_keys().flat_map(BacklogRecord::removals));
        self.restore_jobs(entries, &mut found, jobs);
        found.into_iter().for_each(|found| self.restore_chunk(found, jobs));
        Ok(())
    }

    fn restore_jobs(&mut self, mut entries: Vec<Entry>, found: &mut [Found], jobs: &mut Jobs) {
        entries.retain(|Entry { saved, chunk, index }| {
            let mark = || found.get(*chunk).map(|found| found.states.tried(*index).1).unwrap_or_default();
            self.position(saved.vbucket).is_some_and(|(_, next)| saved.offset < next) || self.is_kept(saved, mark)
        });
        // Of two copies, keep the older one. The states of the newer one may be missing.
        let number = |chunk: usize| found.get(chunk).map(|found| found.number);
        entries.sort_unstable_by_key(|Entry { saved, chunk, .. }| (saved.vbucket, saved.offset, number(*chunk)));
        entries.dedup_by_key(|Entry { saved, .. }| (saved.vbucket, saved.offset));
        // The backlog gets the jobs by their age. Clocks can go back, but a vbucket must keep its order.
        let mut by_age = Vec::with_capacity(entries.len());
        let mut previous = None;
        for Entry { saved: SavedMessage { vbucket, offset, token, stored_at, body }, chunk, index } in entries {
            let Some(Found { states, keys, .. }) = found.get_mut(chunk) else { unreachable!("no chunk {chunk}") };
            let (attempts, mark) = states.tried(index);
            let saved = Incoming { vbucket, offset, token, stored_at, has_terms: true, body };
            let key = jobs.insert_saved(saved, attempts, states.error(index));
            if let Some(slot) = keys.get_mut(index) {
                *slot = Some(key);
            }
            if !self.is_log(vbucket) {
                jobs.mark_enqueued(key);
            }
            match self.vbuckets.at(vbucket) {
                state if offset < state.next => state.restore(offset, key),
                state => state.expect(offset, key),
            }
            self.has_found_delays |= jobs.restore_mark(key, mark, self.own_clock);
            let time = previous.filter(|(id, _)| *id == vbucket).map_or(stored_at, |(_, time)| stored_at.max(time));
            previous = Some((vbucket, time));
            by_age.push((time, key));
        }
        by_age.sort_by_key(|(time, _)| *time);
        for (_, key) in by_age {
            jobs.enter_backlog_saved(key);
        }
    }

    /// Whether a seek has kept a saved message that is not below the read position.
    fn is_kept(&self, saved: &SavedMessage, mark: impl Fn() -> Mark) -> bool {
        let Some(vbucket) = self.vbuckets.active(saved.vbucket).filter(|it| saved.offset < it.kept_end) else {
            return false;
        };
        let has_delay = || {
            let (_, message) = stored_messages(&saved.body).next()?.ok()?;
            Some(Terms::of(message, &Fields::scan(message).ok()?).is_scheduled())
        };
        // The progress lists a message only while it is not saved.
        let is_listed = matches!(vbucket.find(saved.offset), Known::Unsettled(_));
        !is_listed && (saved.offset < vbucket.recorded || mark() != Mark::default() || has_delay() == Some(true))
    }

    fn restore_chunk(&mut self, Found { number, payload_bytes, mut states, keys }: Found, jobs: &mut Jobs) {
        let chunks = &mut self.chunks;
        if keys.iter().all(Option::is_none) {
            return chunks.repairs.extend(BacklogRecord::removals(number));
        }
        let is_ignored = |(index, key): &(usize, &Option<_>)| key.is_none() && !states.is_settled(*index);
        let ignored: Vec<_> = keys.iter().enumerate().filter(is_ignored).map(|(index, _)| index).collect();
        ignored.iter().for_each(|index| states.settle(*index));
        let chunk = chunks.insert(number, keys, payload_bytes, jobs);
        let record = chunks.encode_states(chunk, &states);
        chunks.repairs.extend((!ignored.is_empty()).then_some(record));
    }
}
