//! Decides when a group stores its progress, and creates each batch of records.
//!
//! A batch skips no job, also when only its first records commit. For that, its records have this order:
//!
//! 1. New chunks. A saved job counts only if it is below [`Progress::floor`].
//! 2. The progress, which now skips the saved jobs. It also has the gaps for dropped jobs.
//! 3. The states of older chunks, which show jobs as settled or dropped, and the removals of chunks.

use std::time::Duration;

use broky_proto::id::VBucketId;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::ProgressStore;
use super::chunks::Chunk;
use super::codec::{encode_chunk, saved_messages};
use super::vbucket::VBucket;
use crate::clock::Clock;
use crate::jobs::{Job, Jobs, Load, Storage};
use crate::limit::Limit;
use crate::members::Members;
use crate::options::Options;
use crate::outbox::Outbox;
use crate::pool::Key;
use crate::record::{BacklogRecord, Progress, Roster};

/// A group stores its progress at most once per interval, so that under load one record covers many acknowledgements.
/// An idle group stores an acknowledgement at once.
pub const STORE_INTERVAL: Duration = Duration::from_millis(20);
/// Positions that only cursors have moved wait this long for their record. The shards of a node send their cursors at
/// slightly different times, and one record should cover them all.
pub const CURSORS_WAIT: Duration = Duration::from_millis(150);
/// One batch of records has about this many bytes of new chunks: 2 MiB.
const BATCH_BYTES: usize = 2 << 20;
/// One step encodes about this many bytes while callers wait for their enqueued jobs. Each further step would delay them.
const AWAITED_STEP_BYTES: usize = 1 << 20;

/// The new chunks of the next batch. Each takes a step, because a whole batch would stall the node's other clients.
#[derive(Default)]
pub(super) struct Prepared {
    records: Vec<BacklogRecord>,
    bytes: usize,
    /// Whether the batch saves jobs whatever their age.
    takes_young: bool,
}

impl ProgressStore {
    /// Records that the state of a job has changed, so that a later batch stores it.
    #[inline]
    pub(crate) fn mark_changed(&mut self, job: &Job) {
        self.note_state(job);
        match job.storage {
            Storage::Saved { chunk, .. } => self.chunks.mark_dirty(chunk.cast()),
            Storage::Log | Storage::Unsaved { .. } => self.mark_dirty(job.vbucket),
        }
    }

    /// Like [`ProgressStore::mark_changed`], but the very next batch has the state.
    pub(crate) fn mark_urgent(&mut self, job: &Job) {
        self.mark_changed(job);
        if let Storage::Saved { chunk, .. } = job.storage {
            self.chunks.mark_urgent(chunk.cast());
        }
    }

    /// Marks the stored progress of a vbucket as outdated, so that a later batch stores it again.
    pub(super) fn mark_dirty(&mut self, id: VBucketId) {
        if !std::mem::replace(&mut self.vbuckets.at(id).is_dirty, true) {
            self.dirty.push(id);
        }
    }

    pub(crate) fn mark_roster_dirty(&mut self) {
        self.is_roster_dirty = true;
    }

    /// Makes the next batch save all jobs, whatever their age and size.
    pub(crate) fn save_all(&mut self) {
        self.saves_all = true;
    }

    /// Sets whether a caller waits for the next batch. That batch is then due at once, even without a change.
    pub(crate) fn set_awaited(&mut self, is_awaited: bool) {
        self.is_awaited = is_awaited;
    }

    /// Call this when all records of the latest batch are committed.
    pub(crate) fn handle_stored(&mut self) {
        self.is_storing = false;
        self.storing_bytes = 0;
    }

    /// The size of the jobs that count as saved, and whose chunks are not committed yet.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.prepared.bytes + self.storing_bytes
    }

    /// Whether no record is outdated, and none waits for its commit.
    pub(crate) fn is_stored(&self, jobs: &Jobs, limit: &Limit) -> bool {
        !self.is_storing && self.next_batch(jobs, limit).is_none()
    }

    /// The number of requested batches, and the number of committed ones.
    pub(crate) fn batches(&self) -> (u64, u64) {
        (self.batches, self.batches - u64::from(self.is_storing))
    }

    /// When the next batch is due. `None` when there is nothing to store, or a batch waits for its commit.
    pub(crate) fn next_batch(&self, jobs: &Jobs, limit: &Limit) -> Option<Timestamp> {
        if self.is_storing {
            return None;
        }
        // Unsaved jobs can keep the coordinator from reading, so they do not wait for the interval.
        if limit.must_save(jobs) || self.is_awaited || self.is_preparing() {
            return Some(Timestamp::default());
        }
        if self.is_roster_dirty || self.is_clock_dirty || !self.dirty.is_empty() || self.chunks.is_dirty() {
            return Some(self.next_at);
        }
        self.vbuckets.has_moved().then(|| self.cursors_at.unwrap_or_default().max(self.next_at))
    }

    /// Starts the [`CURSORS_WAIT`] if cursors have moved a position.
    pub(crate) fn watch_cursors(&mut self, now: Timestamp) {
        if self.vbuckets.has_moved() {
            self.cursors_at.get_or_insert(now.plus(CURSORS_WAIT));
        }
    }

    /// Whether the next batch has some of its chunks, and waits for a further step.
    pub(crate) fn is_preparing(&self) -> bool {
        !self.prepared.records.is_empty()
    }

    /// Adds one step's chunks to the batch that is due. Returns whether it has all that it needs, so that it can begin.
    pub(crate) fn prepare_batch(&mut self, jobs: &mut Jobs, limit: &Limit) -> bool {
        self.prepared.takes_young |= limit.has_too_many_unsaved(jobs);
        let takes_young = |this: &Self| this.prepared.takes_young || this.saves_all || this.has_unsaved_enqueued();
        let step_end = self.prepared.bytes + AWAITED_STEP_BYTES;
        loop {
            let keys = self.take_unsaved(jobs, takes_young(self));
            if keys.is_empty() {
                break;
            }
            self.save(&keys, jobs);
            if !self.has_unsaved_enqueued() || self.prepared.bytes >= step_end {
                break;
            }
        }
        self.prepared.bytes >= BATCH_BYTES || jobs.next_to_save(takes_young(self)).is_none()
    }

    /// Begins a batch: puts the group's times and its roster into `out`, if they are outdated.
    pub(crate) fn begin_batch(
        &mut self,
        now: Timestamp,
        clock: Clock,
        jobs: &Jobs,
        members: &Members,
        options: &Options,
        out: &mut Outbox,
    ) {
        if self.is_roster_dirty {
            let is_idle = members.roster().next().is_none();
            self.idle = is_idle.then(|| self.idle.unwrap_or((now, Duration::ZERO)));
        }
        // Only a record proves to the caller that this coordinator is not deposed.
        self.is_clock_dirty |= std::mem::take(&mut self.is_awaited) && self.dirty.is_empty();
        if std::mem::take(&mut self.is_clock_dirty) || self.is_roster_dirty || jobs.has_delays() {
            out.elapsed = Some(self.read_clocks(now, clock));
        }
        if std::mem::take(&mut self.is_roster_dirty) {
            let members: Vec<_> = members.roster().map(|(id, name)| (id, name.clone())).collect();
            if !members.is_empty() {
                self.timeline.idle_since = 0;
            } else if self.timeline.idle_since == 0 {
                self.timeline.idle_since = clock.unix_ns_at(now);
            }
            out.roster =
                Some(Roster { options: options.clone(), members, timeline: self.timeline, ..Roster::default() });
        }
    }

    /// Completes a batch: puts the chunks and the positions into `out`.
    pub(crate) fn finish_batch(&mut self, now: Timestamp, jobs: &mut Jobs, out: &mut Outbox) {
        self.store_chunks(jobs, out);
        self.store_positions(jobs, out);
        self.batches += 1;
        self.is_storing = true;
        self.next_at = now.plus(STORE_INTERVAL);
    }

    /// The present progress in a vbucket that has a stored position. Call this only between a flush and the next input.
    pub(crate) fn stored_progress(&self, id: VBucketId, jobs: &Jobs) -> Option<Progress> {
        let gap = self.gaps.unconfirmed(id);
        let mut progress = match self.vbuckets.active(id) {
            Some(vbucket) if vbucket.stored_end.is_none() && !vbucket.is_dirty => return None,
            Some(vbucket) => vbucket.progress(jobs, gap, self.own_clock),
            None => {
                self.vbuckets.resting(id).map(|(lineage, end)| Progress { lineage, end, gap, ..Progress::default() })?
            }
        };
        if Bug::StoreBeforeSettled.is_planted() {
            progress.unsettled.clear();
        }
        Some(progress)
    }

    /// Lets the saved jobs of a chunk share the memory of its committed record.
    pub(crate) fn share_record(&self, record: &BacklogRecord, jobs: &mut Jobs) {
        let Some(chunk) = record.chunk_number().and_then(|number| self.chunks.find(number)) else { return };
        for (saved, index) in saved_messages(&record.payload).unwrap_or_default().into_iter().zip(0..) {
            if let Some(key) = self.chunks.job(chunk, index) {
                jobs.share_body(key, saved.body);
            }
        }
    }

    /// Puts the records of the backlog into `out`. Call this before the positions are encoded.
    fn store_chunks(&mut self, jobs: &mut Jobs, out: &mut Outbox) {
        out.saved.append(&mut self.chunks.repairs);
        let saves_all = std::mem::take(&mut self.saves_all);
        // No log has an enqueued job, so each batch saves all of them.
        while saves_all || self.has_unsaved_enqueued() {
            let keys = self.take_unsaved(jobs, true);
            if keys.is_empty() {
                break;
            }
            self.save(&keys, jobs);
        }
        self.storing_bytes = self.prepared.bytes;
        for _ in 0..2 {
            let keys = self.chunks.take_sparse();
            if !keys.is_empty() {
                self.save(&keys, jobs);
            }
        }
        out.saved.extend(std::mem::take(&mut self.prepared).records);
        self.chunks.store_states(jobs, self.own_clock, &mut out.settled);
        if Bug::ForgetChunks.is_planted() {
            out.saved.clear();
        }
    }

    fn has_unsaved_enqueued(&self) -> bool {
        self.vbuckets.enqueued().is_some_and(VBucket::has_unsaved)
    }

    /// Takes the jobs for one new chunk from the unsaved ones. With `takes_young`, their age does not matter.
    fn take_unsaved(&mut self, jobs: &mut Jobs, takes_young: bool) -> Vec<Key<Job>> {
        let mut keys = Vec::new();
        let mut load = Load::default();
        while let Some(key) = jobs.next_to_save(takes_young)
            && Chunk::has_room(load, jobs[key].body_len())
        {
            jobs.count_as_saved(key);
            let job = &jobs[key];
            load.add(job);
            self.vbuckets.at(job.vbucket).handle_saved(job.offset);
            self.mark_dirty(job.vbucket);
            keys.push(key);
        }
        keys
    }

    /// Writes jobs into a new chunk of the next batch.
    fn save(&mut self, keys: &[Key<Job>], jobs: &mut Jobs) {
        let payload = encode_chunk(keys.iter().map(|key| &jobs[*key]));
        self.prepared.bytes += payload.len();
        self.chunks.create(keys, payload, jobs, self.own_clock, &mut self.prepared.records);
    }

    fn store_positions(&mut self, jobs: &Jobs, out: &mut Outbox) {
        out.has_cursors = self.cursors_at.take().is_some();
        for id in self.vbuckets.take_moved() {
            match self.vbuckets.active(id) {
                Some(_) => self.mark_dirty(id),
                None => out.progress.extend(self.stored_progress(id, jobs).map(|progress| (id, progress))),
            }
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        for id in dirty.drain(..) {
            self.vbuckets.at(id).pass_saved(jobs);
            let Some(progress) = self.stored_progress(id, jobs) else {
                unreachable!("vbucket {id} is dirty, and unknown")
            };
            let vbucket = self.vbuckets.at(id);
            vbucket.is_dirty = false;
            vbucket.stored_end = Some(progress.end);
            out.progress.push((id, progress));
        }
        self.dirty = dirty;
    }
}
