//! Moves the read positions of a group, and decides which messages from the log are new.
//!
//! After a failover, the coordinator *rereads* offsets that the group has read before. It then *expects* the jobs that
//! the records or a member's claim have shown, and skips the settled messages between them.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use broky_proto::job::ENQUEUED;

use super::{Known, ProgressStore};
use crate::clock::Clock;
use crate::jobs::{Exit, Incoming, Job, Jobs};
use crate::limit::MESSAGES_HELD_MAX;
use crate::members::Held;
use crate::pool::Key;
use crate::record::{Gap, NO_HISTORY};

impl ProgressStore {
    /// Whether the coordinator rereads offsets of a vbucket. The vbucket becomes active.
    #[inline]
    pub(crate) fn is_rereading(&mut self, id: VBucketId) -> bool {
        self.vbuckets.at(id).is_rereading()
    }

    /// The state of a message from the log. [`Known::Ahead`] means a new job. `None` when this coordinator has read the
    /// offset.
    #[inline]
    pub(crate) fn find_incoming(&mut self, incoming: &Incoming) -> Option<Known> {
        let vbucket = self.vbuckets.at(incoming.vbucket);
        if incoming.offset < vbucket.next {
            return None;
        }
        let known = vbucket.find_unread(incoming.token, incoming.offset);
        let is_skipped = matches!(known, Known::Ahead) && incoming.stored_at < self.timeline.skips_before;
        Some(if is_skipped { Known::Settled } else { known })
    }

    /// Adds the next job that the group reads in a vbucket. Returns whether a member may have received the job before.
    #[inline]
    pub(crate) fn push(&mut self, id: VBucketId, offset: Offset, token: Token, key: Key<Job>) -> bool {
        let vbucket = self.vbuckets.at(id);
        // A member may have received the job if the group has delivered this offset or a later one.
        //
        // A postponed message is an exception: the group skipped it on purpose, so later deliveries prove nothing. Such
        // a message is a redelivery only below `claimed`, where an earlier coordinator may have delivered it.
        let was_passed =
            vbucket.was_passed(offset) && (offset < vbucket.claimed || !vbucket.is_postponed(token, offset));
        vbucket.forget(offset);
        vbucket.push(offset, key);
        was_passed
    }

    /// The offset of the next enqueued job.
    ///
    /// A coordinator begins at the cluster clock in microseconds. So the id of a job from a deleted group, from lost records or
    /// from another cluster matches no later job.
    pub(crate) fn next_enqueued(&mut self, clock: Clock) -> Offset {
        let vbucket = self.vbuckets.open_enqueued();
        if !std::mem::replace(&mut self.has_enqueued, true) {
            vbucket.move_to(Offset((clock.cluster_ns / 1_000).max(1).unsigned_abs()));
        }
        let next = vbucket.next;
        self.mark_dirty(ENQUEUED);
        next
    }

    /// No later enqueued job has a lower offset than this one.
    pub(crate) fn enqueued_end(&self) -> Offset {
        self.vbuckets.enqueued().map_or(Offset::ZERO, |it| it.next)
    }

    /// Moves a read position past the next expected job below `end`, and returns that job.
    pub(crate) fn pass_expected(&mut self, id: VBucketId, end: Offset) -> Option<Key<Job>> {
        while let Some((offset, job)) = self.vbuckets.at(id).pop_expected(end) {
            if let Some(key) = job {
                self.vbuckets.at(id).push(offset, key);
                return Some(key);
            }
            // A member settled this message before this coordinator read it. Store the progress again, because the last
            // record may lack this settlement. A record covers only the offsets that the group had read at the time.
            self.mark_dirty(id);
        }
        None
    }

    /// Moves a read position to `end`. The group must expect no job below `end`.
    pub(crate) fn advance(&mut self, id: VBucketId, end: Offset) {
        let vbucket = self.vbuckets.at(id);
        let had_postponed = !vbucket.postponed.is_empty();
        vbucket.move_to(end);
        // If this step finished rereading the postponed messages, store the progress, so that it no longer lists them
        // as postponed. The next ack would also store the progress, but there may be no further ack.
        if had_postponed && vbucket.postponed.is_empty() {
            self.mark_dirty(id);
        }
    }

    /// Applies a cursor to a vbucket without work. Returns false, and changes nothing, when the vbucket is active.
    pub(crate) fn advance_resting(&mut self, id: VBucketId, lineage: Lineage, offset: Offset) -> bool {
        let is_resting = self.vbuckets.active(id).is_none();
        if is_resting {
            self.vbuckets.move_to(id, lineage, offset);
        }
        is_resting
    }

    /// Call this after a cursor has advanced an active vbucket.
    pub(crate) fn handle_cursor(&mut self, id: VBucketId, lineage: Lineage) {
        let vbucket = self.vbuckets.at(id);
        let has_new_lineage = std::mem::replace(&mut vbucket.lineage, lineage) != lineage;
        if has_new_lineage
            || vbucket.stored_end.is_none_or(|end| end < vbucket.next)
                && (!vbucket.has_unsaved() || vbucket.kept_end > Offset::ZERO)
        {
            self.mark_dirty(id);
        }
    }

    /// The unknown messages that the group loses if the log continues only at `to`.
    pub(crate) fn gap_until(&mut self, id: VBucketId, to: Offset) -> Option<Gap> {
        let vbucket = self.vbuckets.at(id);
        let from = vbucket.first_unknown();
        let messages = to.since(from).saturating_sub(vbucket.expected_in(from, to));
        (messages > 0).then_some(Gap { from, to, messages })
    }

    /// Finds the job that a member claims, or adds it. Returns `None` when the message is settled, or when the group
    /// would exceed [`MESSAGES_HELD_MAX`] unsaved jobs.
    pub(crate) fn find_claimed(&mut self, held: Held, jobs: &mut Jobs) -> Option<Key<Job>> {
        let Held { vbucket: id, offset, token, .. } = held;
        // A member gets an enqueued job only after its commit.
        if id == ENQUEUED && (!self.is_log(id) || self.position(id).is_none()) {
            return self.find_unsettled(id, offset);
        }
        let vbucket = self.vbuckets.at(id);
        match vbucket.find_unread(token, offset) {
            Known::Unsettled(key) => Some(key),
            Known::Settled => None,
            Known::Ahead if jobs.len() - jobs.saved().jobs >= MESSAGES_HELD_MAX => None,
            Known::Ahead => {
                let key = jobs.insert(id, offset, 0);
                vbucket.expect(offset, key);
                vbucket.claimed = vbucket.claimed.max(Offset(offset.0.saturating_add(1)));
                Some(key)
            }
        }
    }

    /// The exit of a job that has neither a body nor a holder. `None` when the coordinator will still reread the job.
    pub(crate) fn exit_without_body(&mut self, job: &Job) -> Option<Exit> {
        let vbucket = self.vbuckets.at(job.vbucket);
        if job.offset < vbucket.next {
            Some(Exit::Lost)
        } else if job.offset < vbucket.recorded {
            None
        } else {
            Some(Exit::Forgotten)
        }
    }

    /// Lets the coordinator read the message of a settled job as a new one.
    pub(crate) fn forget(&mut self, id: VBucketId, offset: Offset) {
        self.vbuckets.at(id).forget(offset);
    }

    /// Sets the read positions. The group skips older messages than `skips_before`.
    pub(crate) fn seek(
        &mut self,
        now_unix_ns: i64,
        positions: BTreeMap<VBucketId, (Lineage, Offset)>,
        skips_before: Option<i64>,
    ) {
        for (id, (lineage, next)) in positions {
            self.vbuckets.at(id).restart(lineage, next);
            self.mark_dirty(id);
        }
        self.timeline.seeks += 1;
        self.timeline.started_at = now_unix_ns;
        self.timeline.skips_before = skips_before.unwrap_or_default();
        self.is_roster_dirty = true;
    }

    /// Whether a message that was stored at this time precedes the group's creation or last seek.
    pub(crate) fn is_history(&self, stored_at: i64) -> bool {
        stored_at < self.timeline.started_at
    }

    /// Stops judging messages by their time, because the coordinator has read the whole history. After a step of a wall
    /// clock, new messages would otherwise count as history, and a past seek would skip them. Returns whether the group
    /// has changed.
    pub(crate) fn end_history(&mut self) -> bool {
        if self.timeline.started_at == NO_HISTORY {
            return false;
        }
        self.timeline.started_at = NO_HISTORY;
        self.timeline.skips_before = 0;
        self.is_roster_dirty = true;
        // The positions behind the skipped messages must be stored first.
        for id in self.vbuckets.ids() {
            if self.vbuckets.active(id).is_some_and(|vbucket| vbucket.stored_end.is_some()) {
                self.mark_dirty(id);
            }
        }
        true
    }
}
