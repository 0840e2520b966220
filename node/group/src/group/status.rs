//! Queries about a group. The coordinator can also read the components directly.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1;

use super::Group;
use crate::handlers::enqueue;
use crate::jobs::{Job, Jobs, Naming, State, Storage};
use crate::limit::Stop;
use crate::members::{Lease, MemberId, MemberStatus, Members};
use crate::options::Options;
use crate::pool::Key;
use crate::progress::ProgressStore;
use crate::record::{Progress, Timeline};
use crate::stats::Stats;

/// The state of a job, without its content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Glance {
    /// The vbucket of the job's id.
    pub vbucket: VBucketId,
    /// The offset of the job's id.
    pub offset: Offset,
    /// The token (hash) of the job's key_partition. Valid only with `has_body`.
    pub token: Token,
    /// The state that users see. A dead letter is dead also while it is unread.
    pub state: v1::JobState,
    /// The member that holds the job.
    pub holder: Option<MemberId>,
    /// Like `holder`, and also the taker of a lease, if the group knows it.
    pub runner: Option<MemberId>,
    /// The failures that count towards `max_attempts`.
    pub failures: u32,
    /// As [`Group::has_succeeded`].
    pub has_succeeded: bool,
    /// Whether the coordinator has the message.
    pub has_body: bool,
    /// Whether the job waits for its message, or for the claims of members.
    pub is_unread: bool,
    /// Whether the job has lost its name while a worker may have it.
    pub is_replaced: bool,
    /// Whether a chunk has the job. That chunk may still wait for its commit.
    pub is_saved: bool,
}

impl Group {
    pub(crate) fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    pub(crate) fn membership(&self) -> &Members {
        &self.members
    }

    pub(crate) fn progress(&self) -> &ProgressStore {
        &self.progress
    }

    /// The group's options.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The epoch that identifies this coordinator. Members send it with their settlements
    /// ([`Session`](crate::Session)).
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.members.epoch()
    }

    /// The changes of the group.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.progress.timeline()
    }

    /// The positions at which the coordinator must subscribe. Each has a vbucket, its lineage, and the next offset to
    /// read.
    pub fn positions(&self) -> impl Iterator<Item = (VBucketId, Lineage, Offset)> {
        self.progress.positions()
    }

    /// The current members of the group with their state, in no particular order.
    pub fn members(&self) -> impl Iterator<Item = MemberStatus> {
        self.members.statuses()
    }

    /// The group's counters, and the number and size of the messages that it holds.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.jobs.stats(self.stats)
    }

    /// Whether the group holds the message at this offset, and has not settled it.
    #[must_use]
    pub fn is_unsettled(&self, vbucket: VBucketId, offset: Offset) -> bool {
        self.progress.find_unsettled(vbucket, offset).is_some()
    }

    /// Whether a late ack has arrived for this message, which now waits for the end of its present run.
    #[must_use]
    pub fn has_succeeded(&self, vbucket: VBucketId, offset: Offset) -> bool {
        self.progress.find_unsettled(vbucket, offset).is_some_and(|key| self.jobs[key].has_succeeded)
    }

    /// The member that holds the message at this offset.
    #[must_use]
    pub fn holder(&self, vbucket: VBucketId, offset: Offset) -> Option<MemberId> {
        let key = self.progress.find_unsettled(vbucket, offset)?;
        self.jobs[key].holder().map(|member| self.members[member].id)
    }

    /// Whether any message has a time to live.
    #[must_use]
    pub fn has_expiries(&self) -> bool {
        self.jobs.has_expiries()
    }

    /// Whether a batch of records is due, and needs a further [flush](Group::flush).
    #[must_use]
    pub fn is_preparing(&self) -> bool {
        self.progress.is_preparing()
    }

    /// Whether the stored state is complete: no record is outdated, and none waits for its commit.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.progress.is_stored(&self.jobs, &self.limit)
    }

    /// The number of batches of records that the group has requested, and the number of those that are committed. A
    /// change is stored when a batch that was requested after it is committed.
    #[must_use]
    pub fn batches(&self) -> (u64, u64) {
        self.progress.batches()
    }

    /// For how long the group has had no members. `None` while it has members, or has not begun to store their leave.
    #[must_use]
    pub fn idle_for(&self, now: Timestamp) -> Option<Duration> {
        self.progress.idle_for(now, self.clock)
    }

    /// Whether the coordinator should read more messages from the log. It reads in batches, so the group may exceed its
    /// limits by one batch.
    #[must_use]
    pub fn wants_more(&self) -> bool {
        self.limit.may_read(&self.jobs, &self.options)
    }

    /// The limit that keeps the group from reading or delivering, if there is one.
    #[must_use]
    pub fn stop(&self) -> Option<Stop> {
        self.limit.stop(&self.jobs, &self.members, &self.options)
    }

    /// The present limit of the backlog, in bytes.
    #[must_use]
    pub fn backlog_bytes_max(&self) -> usize {
        self.limit.bytes_max(&self.options)
    }

    /// The size of the backlog, as its limit counts it.
    #[must_use]
    pub fn backlog_bytes(&self) -> usize {
        self.jobs.backlog_bytes()
    }

    /// The bytes of new messages for which the backlog has room. 0 while the coordinator should not read.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.limit.free_bytes(&self.jobs, &self.options)
    }

    /// Like [`Group::free_bytes`], for jobs from a backup.
    pub(crate) fn restore_bytes(&self) -> usize {
        self.limit.restore_bytes(&self.jobs, &self.options)
    }

    /// The memory of the positions and of the unconfirmed gaps.
    #[must_use]
    pub fn position_bytes(&self) -> usize {
        self.progress.heap_bytes()
    }

    /// The memory of the backlog at the coordinator, besides the committed records.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        self.jobs.heap_bytes()
    }

    /// The part of the backlog that has left the heap, and is in no committed record yet.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.progress.uncommitted_bytes()
    }

    /// The memory of the backlog's records at each replica.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.progress.record_bytes()
    }

    /// The present progress in a vbucket that has a stored position. Call this only between a flush and the next input.
    pub(crate) fn stored_progress(&self, id: VBucketId) -> Option<Progress> {
        self.progress.stored_progress(id, &self.jobs)
    }

    /// The jobs from a vbucket and offset on. Omits the jobs before the positions in `since`.
    pub(crate) fn jobs_from(
        &self,
        (first, offset): (VBucketId, Offset),
        since: &BTreeMap<VBucketId, Offset>,
    ) -> impl Iterator<Item = Key<Job>> {
        let start = move |id| since.get(&id).copied().max((id == first).then_some(offset)).unwrap_or(Offset::ZERO);
        let ids = self.progress.vbucket_ids().filter(move |id| *id >= first);
        ids.flat_map(move |id| self.progress.jobs_from(id, start(id)))
            .filter(|key| self.jobs[*key].body.is_some() && !enqueue::is_answer(&self.jobs[*key]))
    }

    /// All jobs, as a backup lists them.
    pub fn list(&self) -> Vec<v1::Job> {
        self.jobs_from((VBucketId(0), Offset::ZERO), &BTreeMap::new()).map(|key| self.describe(key)).collect()
    }

    /// All jobs, in the order of their ids. This decodes no message, so the simulator can call it after each step.
    pub fn glances(&self) -> impl Iterator<Item = Glance> {
        let keys = self.progress.vbucket_ids().flat_map(|id| self.progress.jobs_from(id, Offset::ZERO));
        keys.map(|key| &self.jobs[key]).filter(|job| !matches!(job.state, State::Memo)).map(|job| Glance {
            vbucket: job.vbucket,
            offset: job.offset,
            token: job.token,
            state: if job.is_kept_dead { v1::JobState::Dead } else { job.state.shown() },
            holder: job.holder().map(|member| self.members[member].id),
            runner: job.runner().map(|member| self.members[member].id),
            failures: job.failures,
            has_succeeded: job.has_succeeded,
            has_body: job.body.is_some(),
            is_unread: matches!(job.state, State::Unread),
            is_replaced: job.naming == Naming::Replaced,
            is_saved: matches!(job.storage, Storage::Saved { .. }),
        })
    }

    pub(crate) fn describe(&self, key: Key<Job>) -> v1::Job {
        self.jobs.describe(key, &self.members, self.clock)
    }

    /// Whether a new coordinator has not given the job of a lease its place in the order yet.
    pub(crate) fn is_unread(&self, lease: Lease) -> bool {
        let key = self.progress.find_unsettled(lease.vbucket, lease.offset);
        key.is_some_and(|key| matches!(self.jobs[key].state, State::Unread))
    }

    /// A job that keeps failing, in a group that would retry it for ever.
    pub(crate) fn failing(&self) -> Option<&Job> {
        self.jobs.failing(self.options.max_attempts)
    }

    /// The earliest deadline of all jobs that members and takers hold.
    pub(crate) fn first_deadline(&self) -> Option<Timestamp> {
        self.jobs.first_deadline(&self.members, self.options.ack_deadline)
    }

    /// The first deadline of a member's jobs. `None` when it holds none.
    pub(crate) fn deadline_for(&self, id: MemberId) -> Option<Timestamp> {
        self.jobs.deadline_of(self.members.find(id)?, &self.members, self.options.ack_deadline)
    }

    /// Asserts that the group's counters agree with the messages that it holds. Meant for tests, because it visits
    /// every message.
    ///
    /// # Panics
    /// When a counter is wrong.
    pub fn check_invariants(&self) {
        self.jobs.check_invariants(&self.members);
        self.progress.check_invariants(&self.jobs);
    }
}
