//! Carries the states of jobs to the next coordinator.
//!
//! A job's *mark* is the part of its state that the group stores. The records do not say which member holds a job, so a
//! rejoining member *claims* its jobs.

use std::sync::Arc;

use broky_proto::id::Token;
use broky_proto::planted::Bug;

use super::{Incoming, Job, Jobs, Naming, State};
use crate::clock::Clock;
use crate::failure::Failure;
use crate::members::{Held, Lease, Member};
use crate::options::Mode;
use crate::pool::Key;
use crate::record::Mark;

const NS_PER_MS: i64 = 1_000_000;

impl Jobs {
    /// The mark of a job, if it has one. `own_clock` is the group's own clock.
    pub(crate) fn mark(&self, key: Key<Job>, own_clock: Clock) -> Option<Mark> {
        let job = &self.all[key];
        let until = match job.state {
            State::Delayed { until } | State::Leased { until, .. } => Some(until),
            State::Unread => self.unread_delay(key),
            State::Scheduled { .. }
            | State::Queued { .. }
            | State::Suspected { .. }
            | State::Outstanding { .. }
            | State::Dead
            | State::Memo
            | State::DeadLetterDue
            | State::DeadLetterSent => None,
        };
        let due_unix_ms = until.map_or(0, |until| (own_clock.unix_ns_at(until) / NS_PER_MS + 1).unsigned_abs());
        let Job { failures, suspicions, is_kept_dead: is_dead, is_released, is_revived, was_postponed, lease, .. } =
            *job;
        let is_replaced = job.naming == Naming::Replaced;
        let has_lost_name = job.naming == Naming::Former;
        let mark = Mark {
            failures,
            suspicions,
            due_unix_ms,
            is_dead,
            is_released,
            is_revived,
            is_replaced,
            has_lost_name,
            was_postponed,
            has_succeeded: job.has_succeeded,
            lease,
        };
        (mark != Mark::default()).then_some(mark)
    }

    /// Applies the stored mark of a job at a new coordinator.
    pub(crate) fn restore_mark(&mut self, key: Key<Job>, mark: Mark, own_clock: Clock) {
        let job = &mut self.all[key];
        job.failures = mark.failures;
        job.suspicions = mark.suspicions;
        job.is_kept_dead = mark.is_dead && !Bug::ForgetDead.is_planted();
        job.is_released = mark.is_released;
        job.is_revived = mark.is_revived;
        job.was_postponed = mark.was_postponed;
        job.has_succeeded = mark.has_succeeded;
        if mark.is_replaced {
            job.naming = Naming::Replaced;
        } else if mark.has_lost_name {
            job.naming = Naming::Former;
        }
        job.is_inherited = true;
        if mark.lease != 0 && Bug::ForgetLeases.is_planted() {
            job.lease = 0;
            return;
        }
        job.lease = mark.lease;
        let lease = Lease { vbucket: job.vbucket, offset: job.offset, number: mark.lease };
        if lease.is_of_numbered_poll() {
            self.inherited_answers.entry(lease.number).or_default().push(lease);
        }
        let due_unix_ns = i64::try_from(mark.due_unix_ms).unwrap_or_default().saturating_mul(NS_PER_MS);
        if due_unix_ns == 0 {
            return;
        }
        let ended_lease = (job.lease != 0).then_some(own_clock.now);
        if let Some(until) = own_clock.time_at(due_unix_ns).or(ended_lease) {
            self.set_unread_delay(key, until);
        }
    }

    /// The leases with this number from the records. Some may have ended.
    pub(crate) fn inherited_answer(&self, number: u32) -> &[Lease] {
        self.inherited_answers.get(&number).map_or(&[], Vec::as_slice)
    }

    /// Removes and returns [`Jobs::inherited_answer`].
    pub(crate) fn take_inherited_answer(&mut self, number: u32) -> Vec<Lease> {
        self.inherited_answers.remove(&number).unwrap_or_default()
    }

    /// Frees the leases from the records, when none of them lacks its taker any more.
    pub(crate) fn forget_claimed_answers(&mut self) {
        if !self.inherited_answers.is_empty()
            && self.anonymous_leases() == 0
            && self.unread_lease_ends().next().is_none()
        {
            self.inherited_answers.clear();
        }
    }

    /// Adds a saved job at a new coordinator. The body is empty when only a member had it.
    pub(crate) fn insert_saved(&mut self, saved: Incoming, attempts: u32, failure: Option<Arc<Failure>>) -> Key<Job> {
        let Incoming { vbucket, offset, token, stored_at, has_terms, body } = saved;
        let body = Some(body).filter(|body| !body.is_empty());
        let key = self.all.insert(Job { token, stored_at, has_terms, body, ..Job::new(vbucket, offset, attempts) });
        self.set_failure(key, failure);
        key
    }

    /// Whether a member may claim a job of this key_partition. With key affinity, no other member may hold one.
    pub(crate) fn may_claim(&self, token: Token, member: Key<Member>) -> bool {
        self.mode != Mode::KeyAffinity || self.partitions.may_hold(token, member)
    }

    /// Notes a member's claim. If this returns true, [`Transition::Claim`](super::Transition::Claim) must follow.
    /// Otherwise the claim is outdated, and the job has not changed.
    pub(crate) fn accept_claim(&mut self, key: Key<Job>, held: Held, max_attempts: u32) -> bool {
        let Held { offset, token, attempt, .. } = held;
        let is_delayed = self.unread_delay(key).is_some();
        let job = &mut self.all[key];
        if job.is_kept_dead || job.lease != 0 {
            return false;
        }
        // The previous coordinator has stored the last failure, and so may have pushed the dead letter.
        if !job.has_attempts_left(max_attempts) {
            return false;
        }
        // The member may only repeat a settlement from before an operator's retry.
        if job.is_revived || job.is_released && attempt < job.attempts {
            return false;
        }
        // A member repeats its delayed nacks at a new coordinator. When the first nack is stored, the two count as one.
        if attempt <= job.attempts && is_delayed {
            job.failures = job.failures.saturating_sub(1);
        }
        job.attempts = job.attempts.max(attempt).max(1);
        job.is_inherited = true;
        job.read_priority(self.mode);
        if job.body.is_none() {
            job.token = token;
        }
        if self.mode == Mode::KeyAffinity {
            if job.partition.is_none() {
                job.partition = Some(self.partitions.add_job(token, job, self.mode));
            }
            let last = self.claimed.entry(token).or_insert(offset);
            *last = offset.max(*last);
        }
        self.expiries.handle_claimed(key, job);
        true
    }

    /// Whether a member has claimed a later job of this job's key_partition. Only with key affinity.
    pub(crate) fn precedes_claim(&self, job: &Job) -> bool {
        self.claimed.get(&job.token).is_some_and(|last| job.offset < *last)
    }

    /// The next arrival of the pass that follows the claims. `None` ends that pass, and forgets the claims.
    pub(crate) fn next_to_queue(&mut self) -> Option<Key<Job>> {
        self.queued_to = self.queued_to.map_or(self.first_arrival(), |key| self.next_arrival(key));
        if self.queued_to.is_none() {
            self.claimed.clear();
        }
        self.queued_to
    }
}
