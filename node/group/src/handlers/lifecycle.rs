//! Carries out the transitions and exits of jobs, with their effects on the stored progress and the counters.
//!
//! `jobs/life.rs` decides which ones are possible, and where they lead.

use super::{enqueue, names};
use crate::clock::Clock;
use crate::failure::Failure;
use crate::jobs::{Exit, Job, Jobs, Naming, State, Transition};
use crate::members::Members;
use crate::options::Options;
use crate::pool::Key;
use crate::progress::ProgressStore;
use crate::record::Gap;
use crate::stats::Stats;

/// The components that a change of a job's state can affect.
pub(crate) struct Lifecycle<'a> {
    pub(super) jobs: &'a mut Jobs,
    pub(super) members: &'a mut Members,
    pub(super) progress: &'a mut ProgressStore,
    pub(super) stats: &'a mut Stats,
    pub(super) options: &'a Options,
    pub(super) clock: &'a Clock,
}

impl<'a> Lifecycle<'a> {
    pub(crate) fn new(
        jobs: &'a mut Jobs,
        members: &'a mut Members,
        progress: &'a mut ProgressStore,
        stats: &'a mut Stats,
        options: &'a Options,
        clock: &'a Clock,
    ) -> Self {
        Self { jobs, members, progress, stats, options, clock }
    }

    /// Makes a transition. The job can leave the group instead, so `key` may be invalid afterwards.
    // Most callers pass a constant transition, so inlining removes the matches.
    #[inline(always)]
    pub(crate) fn apply(&mut self, key: Key<Job>, transition: Transition) {
        self.mark_for_storing(key, transition);
        let was_dead = self.jobs[key].is_kept_dead;
        let state = match self.jobs.apply(key, transition, self.members, self.options, self.clock) {
            Ok(state) => state,
            Err(exit) => return self.remove(key, exit),
        };
        match state {
            State::Unread => {
                if let Some(exit) = self.progress.exit_without_body(&self.jobs[key]) {
                    self.remove(key, exit);
                }
            }
            State::Outstanding { .. } | State::Leased { .. } => self.progress.handle_delivered(&self.jobs[key]),
            State::Dead if !was_dead => {
                self.stats.dead_letters += 1;
                self.progress.mark_changed(&self.jobs[key]);
            }
            State::Scheduled { .. }
            | State::Queued { .. }
            | State::Suspected { .. }
            | State::Delayed { .. }
            | State::Dead
            | State::Memo
            | State::DeadLetterDue
            | State::DeadLetterSent => {}
        }
        if !matches!(state, State::Unread) && self.jobs[key].naming == Naming::Holder {
            self.follow_holder(key, transition, state);
        }
    }

    /// Handles the transition of a job that holds a name.
    fn follow_holder(&mut self, key: Key<Job>, transition: Transition, state: State) {
        let job = &self.jobs[key];
        match state {
            State::Outstanding { .. } | State::Leased { .. } => {
                if matches!(transition, Transition::Deliver { .. } | Transition::Lease { .. }) {
                    // A cancellation must know of each delivery, also at the next coordinator.
                    self.progress.mark_urgent(job);
                    self.jobs.note_begun(key, *self.clock);
                }
            }
            State::Delayed { until } if matches!(transition, Transition::Fail { .. }) => {
                names::skip_retry(self, key, until)
            }
            State::Dead if job.label().has_schedule => {
                self.progress.mark_urgent(job);
                self.jobs.note_dead_run(job.offset, self.progress.batches().0 + 1);
            }
            State::Unread
            | State::Scheduled { .. }
            | State::Queued { .. }
            | State::Suspected { .. }
            | State::Delayed { .. }
            | State::Dead
            | State::Memo
            | State::DeadLetterDue
            | State::DeadLetterSent => {}
        }
    }

    /// Records why the present run of a job has failed. Call this before the transition.
    pub(super) fn note_failure(&mut self, key: Key<Job>, error: &str) {
        let at_ms = (self.clock.unix_ns / 1_000_000).unsigned_abs();
        let failure = Failure::new(error, self.jobs[key].runner_name(self.members), at_ms);
        self.jobs.set_failure(key, failure.map(Into::into));
    }

    /// Removes a job from the group.
    pub(crate) fn remove(&mut self, key: Key<Job>, exit: Exit) {
        let job = &self.jobs[key];
        let Job { vbucket, offset, naming, state, .. } = *job;
        // An inherited job can have succeeded already, and only wait for the end of its second run.
        let exit = match (state, exit) {
            (State::Unread, Exit::Dropped | Exit::Lost) if job.has_succeeded => Exit::Acked,
            _ => exit,
        };
        let mut successor = None;
        if naming != Naming::None {
            // Otherwise the states of a later job with this name could commit first.
            self.progress.mark_urgent(job);
            successor = match naming {
                Naming::Holder => names::successor(self, key, exit),
                Naming::Replaced => names::returned_run(self, key, exit),
                Naming::None | Naming::Former => None,
            };
        }
        self.progress.handle_settled(job);
        self.jobs.remove(key, exit, self.members);
        match exit {
            Exit::Acked | Exit::AckedLate => self.stats.acks += 1,
            Exit::DeadLetterCommitted => self.stats.dead_letters += 1,
            Exit::Expired => self.stats.expired += u64::from(!matches!(state, State::Memo)),
            Exit::Dropped => {
                self.stats.dropped += 1;
                self.progress.note_gap(vbucket, Gap::of_one(offset), self.stats);
            }
            Exit::Lost => self.progress.note_gap(vbucket, Gap::of_one(offset), self.stats),
            Exit::Forgotten => self.progress.forget(vbucket, offset),
            Exit::Deleted | Exit::Replaced | Exit::Seek => {}
        }
        if let Some(successor) = successor {
            enqueue::insert(self, successor);
        }
    }

    /// Lets an unread job of the backlog begin to wait. `was_passed` says whether a member may have received it before.
    #[inline(always)]
    pub(super) fn admit(&mut self, key: Key<Job>, was_passed: bool) {
        let job = &self.jobs[key];
        if job.body.is_none() {
            return self.remove(key, Exit::Lost);
        }
        if job.has_succeeded && job.lease == 0 {
            return self.remove(key, Exit::Acked);
        }
        if job.naming == Naming::Replaced && job.attempts == 0 && !job.is_kept_dead {
            return self.remove(key, Exit::Replaced);
        }
        if job.has_terms {
            if let Some(schedule) = self.jobs.apply_terms(key, *self.clock) {
                return self.apply(key, schedule);
            }
            if self.jobs[key].is_released {
                self.progress.note_state(&self.jobs[key]);
            }
            self.jobs.promote_predecessors(key, self.members, |id, end| self.progress.jobs_before(id, end));
        }
        self.apply(key, Transition::Read { was_passed });
    }

    /// Lets a dead or delayed job run now. Returns false for any other job.
    pub(crate) fn retry(&mut self, key: Key<Job>) -> bool {
        let is_allowed = self.jobs[key].state.allows(Transition::Retry) && !self.jobs.has_earlier_run(key);
        if is_allowed {
            self.apply(key, Transition::Retry);
        }
        is_allowed
    }

    /// Deletes a job. Returns false when the job runs.
    pub(crate) fn delete(&mut self, key: Key<Job>) -> bool {
        let is_allowed = self.jobs[key].state.allows_exit(Exit::Deleted);
        if is_allowed {
            self.mark_for_operator(key);
            self.remove(key, Exit::Deleted);
        }
        is_allowed
    }

    /// Decides which batch of records has the result of a transition.
    #[inline(always)]
    fn mark_for_storing(&mut self, key: Key<Job>, transition: Transition) {
        let job = &self.jobs[key];
        match transition {
            Transition::Fail { .. } | Transition::Return { .. } => self.progress.mark_changed(job),
            Transition::Lease { .. } | Transition::SendDeadLetter => self.progress.mark_urgent(job),
            Transition::Deliver { .. } if job.is_revived => self.progress.mark_urgent(job),
            Transition::Retry => self.mark_for_operator(key),
            // The caller marks a renewed lease, because only a taker's extension is urgent.
            Transition::RenewLease { .. } => {}
            Transition::Read { .. }
            | Transition::Schedule { .. }
            | Transition::Deliver { .. }
            | Transition::Claim { .. }
            | Transition::Due
            | Transition::Remember => {}
        }
    }

    /// Makes the next batch of records store an operator's change of a job, also if no member has received the job.
    fn mark_for_operator(&mut self, key: Key<Job>) {
        self.progress.handle_delivered(&self.jobs[key]);
        self.progress.mark_urgent(&self.jobs[key]);
    }
}
