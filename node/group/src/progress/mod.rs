//! The progress of a group: its positions in the log, and the records from which the next coordinator continues.
//!
//! [`ProgressStore`] finds each job by its offset, notes which records are outdated, and puts new ones into the outbox.
//! It reads the states of jobs, and changes none.
//!
//! **Invariant:** each job is in a committed chunk, or the committed progress shows it as unsettled or unread.
//! [`batches`] keeps the invariant.
//!
//! | file | subject |
//! |---|---|
//! | [`vbuckets`], [`vbucket`], [`offsets`] | the position and the jobs of each vbucket |
//! | [`reading`] | moves the positions |
//! | [`batches`] | decides when to store, and creates the records |
//! | [`chunks`], [`codec`] | saved jobs |
//! | [`gaps`] | lost messages that no member has confirmed |
//! | [`clocks`] | stored times |
//! | [`restore`] | loads the records at a new coordinator |

mod batches;
mod chunks;
mod clocks;
mod codec;
mod gaps;
mod offsets;
mod reading;
mod restore;
mod vbucket;
mod vbuckets;

use std::time::Duration;

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::job::ENQUEUED;
use broky_proto::time::Timestamp;

use self::batches::Prepared;
pub use self::batches::{CURSORS_WAIT, STORE_INTERVAL};
use self::chunks::Chunks;
pub use self::codec::{CHUNK_PREFIX, STATES_PREFIX, SavedMessage, saved_messages};
use self::gaps::Gaps;
pub(crate) use self::restore::SavedJobs;
pub(crate) use self::vbucket::Known;
use self::vbucket::VBucket;
pub(crate) use self::vbuckets::Set;
use self::vbuckets::VBuckets;
use crate::clock::Clock;
use crate::jobs::{Job, Jobs, Storage};
use crate::pool::Key;
use crate::record::Timeline;

/// The memory of an unconfirmed gap.
const GAP_BYTES: usize = 64;

/// The progress of one group, and the state of its records.
#[derive(Default)]
pub(crate) struct ProgressStore {
    vbuckets: VBuckets,
    chunks: Chunks,
    prepared: Prepared,
    gaps: Gaps,
    timeline: Timeline,

    /// One reading of the group's own clock: see [`clocks`].
    own_clock: Clock,
    /// While the group has no members: a time, and how long it has had none by then.
    idle: Option<(Timestamp, Duration)>,
    /// When the group last stored a reading of its own clock.
    clock_at: Timestamp,

    /// The vbuckets whose stored record no longer matches the state of the group.
    dirty: Vec<VBucketId>,
    /// Whether the stored roster (options and members) is missing or outdated.
    is_roster_dirty: bool,
    /// Whether the stored reading of the group's own clock is too old.
    is_clock_dirty: bool,
    /// Whether a caller waits for the next batch. That batch is due at once, even without a change.
    is_awaited: bool,
    /// When to store the positions that cursors have moved. `None` until a flush has seen such a position.
    cursors_at: Option<Timestamp>,
    /// Whether the coordinator is storing a batch of records. The next batch waits until this batch is committed.
    is_storing: bool,
    /// The size of the newly saved jobs in that batch.
    storing_bytes: usize,
    /// The earliest time at which the coordinator may store the next batch of records.
    next_at: Timestamp,
    /// The number of batches so far.
    batches: u64,
    /// Whether this coordinator has enqueued a job.
    has_enqueued: bool,
    /// Whether the next batch must save all jobs.
    saves_all: bool,
}

impl ProgressStore {
    /// The progress of a group that begins now, and has no position yet.
    pub(crate) fn new(clock: Clock) -> Self {
        let timeline = Timeline { started_at: clock.unix_ns, ..Timeline::default() };
        Self { timeline, own_clock: clock, is_roster_dirty: true, ..Self::default() }
    }

    pub(crate) fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// All ids up to the highest known vbucket. Some of them can be unknown.
    pub(crate) fn vbucket_ids(&self) -> impl Iterator<Item = VBucketId> + use<> {
        self.vbuckets.ids()
    }

    /// The lineage of a vbucket, and the next offset to read.
    pub(crate) fn position(&self, id: VBucketId) -> Option<(Lineage, Offset)> {
        self.vbuckets.position(id)
    }

    pub(crate) fn positions(&self) -> impl Iterator<Item = (VBucketId, Lineage, Offset)> {
        let logs = self.vbucket_ids().filter(|id| self.is_log(*id));
        logs.filter_map(|id| self.position(id).map(|(lineage, next)| (id, lineage, next)))
    }

    /// Whether an id is that of a vbucket, and not that of the enqueued jobs.
    pub(crate) fn is_log(&self, id: VBucketId) -> bool {
        id != ENQUEUED || self.vbuckets.enqueued().is_none()
    }

    pub(crate) fn find(&self, id: VBucketId, offset: Offset) -> Known {
        self.vbuckets.find(id, offset)
    }

    pub(crate) fn find_unsettled(&self, id: VBucketId, offset: Offset) -> Option<Key<Job>> {
        if let Known::Unsettled(key) = self.find(id, offset) { Some(key) } else { None }
    }

    /// The jobs of a vbucket up to and including `last`.
    pub(crate) fn jobs_up_to(&self, id: VBucketId, last: Offset) -> impl Iterator<Item = Key<Job>> {
        self.vbuckets.active(id).into_iter().flat_map(move |vbucket| vbucket.unsettled_to(last))
    }

    /// The jobs of a vbucket from an offset on.
    pub(crate) fn jobs_from(&self, id: VBucketId, from: Offset) -> impl Iterator<Item = Key<Job>> {
        self.vbuckets.active(id).into_iter().flat_map(move |vbucket| vbucket.unsettled_from(from))
    }

    /// The jobs that the group has read in a vbucket before an offset, the latest first.
    pub(crate) fn jobs_before(&self, id: VBucketId, end: Offset) -> impl Iterator<Item = Key<Job>> {
        self.vbuckets.active(id).into_iter().flat_map(move |vbucket| vbucket.unsettled_before(end))
    }

    /// Lets the stored progress pass a job. Otherwise a record ends before the first job that the group has not
    /// delivered.
    pub(crate) fn handle_delivered(&mut self, job: &Job) {
        self.vbuckets.at(job.vbucket).handle_delivered(job.offset);
        self.note_state(job);
    }

    /// Notes that a job may have deliveries or a mark. The states of a chunk visit only such jobs.
    #[inline]
    pub(crate) fn note_state(&mut self, job: &Job) {
        if let Storage::Saved { chunk, index } = job.storage {
            self.chunks.note_state(chunk.cast(), index);
        }
    }

    /// Whether the group has delivered this job, or a later one of its vbucket.
    pub(crate) fn was_passed(&self, job: &Job) -> bool {
        self.vbuckets.active(job.vbucket).is_some_and(|vbucket| vbucket.was_passed(job.offset))
    }

    /// Handles a job that leaves the group. The next stored record no longer lists the job.
    #[inline]
    pub(crate) fn handle_settled(&mut self, job: &Job) {
        self.mark_changed(job);
        if let Storage::Saved { chunk, index } = job.storage {
            self.chunks.release(chunk.cast(), index, job.body_len());
        }
        self.vbuckets.at(job.vbucket).settle(job.offset);
    }

    /// Counts a change of the group's options.
    pub(crate) fn handle_update(&mut self) {
        self.timeline.updates += 1;
        self.is_roster_dirty = true;
    }

    pub(crate) fn store_roster_again(&mut self) {
        self.is_roster_dirty = true;
    }

    /// The memory of the positions and of the unconfirmed gaps.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.vbuckets.heap_bytes() + self.gaps.len() * GAP_BYTES
    }

    /// The memory of the chunks at each replica.
    pub(crate) fn record_bytes(&self) -> usize {
        self.chunks.stored_bytes()
    }

    /// Frees the memory that the present jobs do not need.
    pub(crate) fn shrink(&mut self, jobs: &Jobs) {
        self.vbuckets.shrink();
        if jobs.is_empty() {
            self.chunks.shrink();
            self.dirty.shrink_to_fit();
        }
    }

    /// Asserts that the vbuckets and the chunks agree with the jobs. Visits every job.
    pub(crate) fn check_invariants(&self, jobs: &Jobs) {
        let unsettled: usize = self.vbuckets.all_active().map(VBucket::unsettled).sum();
        assert_eq!(unsettled, jobs.len(), "each job is in its vbucket");
        self.chunks.check_invariants(jobs);
        for key in jobs.arrivals() {
            if let Storage::Saved { chunk, index } = jobs[key].storage {
                assert_eq!(self.chunks.job(chunk.cast(), index), Some(key), "the chunk has its job");
            }
        }
    }
}
