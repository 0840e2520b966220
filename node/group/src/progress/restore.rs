//! Loads the positions and the saved jobs at a new coordinator.
//!
//! The previous coordinator may have died in the middle of a batch of records. Then a chunk can hold messages that the
//! progress does not skip yet, or two chunks can hold the same message. The group ignores these copies, and marks them
//! as settled before it stores any progress. Otherwise a later coordinator would deliver them again.

use std::collections::{BTreeMap, VecDeque, btree_map};

use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::wire::{Fields, Terms, stored_messages};
use bytes::Bytes;

use super::codec::{SavedMessage, States, saved_messages};
use super::{Known, ProgressStore};
use crate::clock::Clock;
use crate::jobs::{Incoming, Job, Jobs};
use crate::pool::Key;
use crate::record::{BacklogRecord, Mark, Progress, RecordError, Timeline, UnsettledRun};
use crate::stats::Stats;

/// The saved jobs that a new coordinator has not added to its backlog yet. They pass the fields in order. Sorted maps take the
/// place of sorts, because a sort cannot pause.
#[derive(Default)]
pub(crate) struct SavedJobs {
    /// The number, the messages and the states of each chunk that is not decoded yet.
    encoded: VecDeque<(u64, Bytes, Option<Bytes>)>,
    entries: BTreeMap<(VBucketId, Offset), Entry>,
    by_age: BTreeMap<(i64, VBucketId, Offset), Key<Job>>,
    /// The vbucket and the time of the latest entry of `by_age`.
    previous: Option<(VBucketId, i64)>,
    found: VecDeque<Found>,
}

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

impl SavedJobs {
    /// The read positions in `progress` must be at their stored floors.
    pub(crate) fn new(records: &[BacklogRecord], progress: &mut ProgressStore) -> Self {
        let numbers = records.iter().filter_map(|record| record.chunk_number().or_else(|| record.states_number()));
        progress.chunks.next_number = numbers.max().map_or(0, |number| number.wrapping_add(1));
        let states = records.iter().filter_map(|record| Some((record.states_number()?, record.payload.clone())));
        let mut states: BTreeMap<_, _> = states.collect();
        let chunks = records.iter().filter_map(|record| Some((record.chunk_number()?, record.payload.clone())));
        let encoded = chunks.map(|(number, payload)| (number, payload, states.remove(&number))).collect();
        progress.chunks.repairs.extend(states.into_keys().flat_map(BacklogRecord::removals));
        Self { encoded, ..Self::default() }
    }

    /// Handles one job or one chunk, and returns the number of visited jobs. `None` when `jobs` has all of them, as unread.
    pub(crate) fn advance(
        &mut self,
        progress: &mut ProgressStore,
        jobs: &mut Jobs,
    ) -> Result<Option<usize>, RecordError> {
        if let Some((number, payload, states)) = self.encoded.pop_front() {
            let states = states.map(|payload| States::decode(&payload)).transpose()?.unwrap_or_default();
            return self.decode_chunk(number, &payload, states, progress).map(Some);
        }
        if let Some((_, entry)) = self.entries.pop_first() {
            self.restore_job(entry, progress, jobs);
            return Ok(Some(1));
        }
        if let Some((_, key)) = self.by_age.pop_first() {
            jobs.enter_backlog_saved(key);
            return Ok(Some(1));
        }
        let Some(found) = self.found.pop_front() else { return Ok(None) };
        let visits = found.keys.len();
        progress.restore_chunk(found, jobs);
        Ok(Some(visits))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        (self.entries.len() + self.by_age.len()) * BACKLOG_OVERHEAD_BYTES
    }

    /// Each item of the result frees one job or chunk.
    pub(crate) fn into_drops(self) -> impl Iterator<Item = ()> {
        let jobs = self.entries.into_iter().map(drop).chain(self.by_age.into_iter().map(drop));
        jobs.chain(self.found.into_iter().map(drop))
    }

    /// Returns the number of messages in the chunk.
    fn decode_chunk(
        &mut self,
        number: u64,
        payload: &Bytes,
        states: States,
        progress: &ProgressStore,
    ) -> Result<usize, RecordError> {
        let messages = saved_messages(payload)?;
        let count = messages.len();
        for (index, saved) in messages.into_iter().enumerate().filter(|(index, _)| !states.is_settled(*index)) {
            let is_passed = progress.position(saved.vbucket).is_some_and(|(_, next)| saved.offset < next);
            if !is_passed && !progress.is_kept(&saved, || states.tried(index).1) {
                continue;
            }
            let entry = Entry { saved, chunk: self.found.len(), index };
            match self.entries.entry((entry.saved.vbucket, entry.saved.offset)) {
                btree_map::Entry::Vacant(place) => _ = place.insert(entry),
                // Of two copies, keep the older one. The states of the newer one may be missing.
                btree_map::Entry::Occupied(mut other) => {
                    if self.found.get(other.get().chunk).is_some_and(|found| number < found.number) {
                        other.insert(entry);
                    }
                }
            }
        }
        self.found.push_back(Found { number, payload_bytes: payload.len(), states, keys: vec![None; count] });
        Ok(count)
    }

    fn restore_job(&mut self, entry: Entry, progress: &mut ProgressStore, jobs: &mut Jobs) {
        let Entry { saved: SavedMessage { vbucket, offset, token, stored_at, body }, chunk, index } = entry;
        let Some(Found { states, keys, .. }) = self.found.get_mut(chunk) else { unreachable!("no chunk {chunk}") };
        let (attempts, mark) = states.tried(index);
        let saved = Incoming { vbucket, offset, token, stored_at, has_terms: true, body };
        let key = jobs.insert_saved(saved, attempts, states.failure(index));
        if let Some(slot) = keys.get_mut(index) {
            *slot = Some(key);
        }
        if !progress.is_log(vbucket) {
            jobs.mark_enqueued(key);
        }
        match progress.vbuckets.at(vbucket) {
            state if offset < state.next => state.restore(offset, key),
            state => state.expect(offset, key),
        }
        jobs.restore_mark(key, mark, progress.own_clock);
        // The backlog gets the jobs by their age. Clocks can go back, but a vbucket must keep its order.
        let time = self.previous.filter(|(id, _)| *id == vbucket).map_or(stored_at, |(_, time)| stored_at.max(time));
        self.previous = Some((vbucket, time));
        self.by_age.insert((time, vbucket, offset), key);
    }
}

impl ProgressStore {
    /// Continues from a group's last committed positions. Adds the jobs that these list to `jobs`, all as unread.
    pub(crate) fn restore(
        own_clock: Clock,
        timeline: Timeline,
        positions: impl IntoIterator<Item = (VBucketId, Progress)>,
        jobs: &mut Jobs,
        stats: &mut Stats,
    ) -> Self {
        let started_at = if timeline.started_at == 0 { own_clock.unix_ns } else { timeline.started_at };
        let timeline = Timeline { started_at, ..timeline };
        let mut restored = Self { timeline, ..Self::new(own_clock) };
        for (id, progress) in positions {
            restored.restore_position(id, progress, jobs, stats);
        }
        restored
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
                jobs.restore_mark(key, mark, self.own_clock);
            }
        }
        if let Some(gap) = progress.gap {
            self.note_gap(id, gap, stats);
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
