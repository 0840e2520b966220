//! Decides when a member is late with a job, and which failures count towards `max_attempts`.
//!
//! **Deadlines.** A member can hold many jobs, and process them one after another. So the deadline of a job runs
//! from its delivery, or from the member's last settlement or extension of an earlier job, whichever is later. The
//! deadlines in a member's list ascend, and only the first one needs a timer.
//!
//! **Blame.** A failure counts only when the member has certainly begun the job. When a member dies or hangs with
//! several jobs, any of them can be the cause. Each becomes a *suspect*, and uses no attempt. After [`SUSPICIONS_MAX`]
//! such events, a member gets the job alone, so that its next failure is certain. One event is not enough: most deaths
//! have other causes, and members work more slowly on single jobs.
//!
//! **Back-off.** The first failure of a job may be an accident, so by default the group redelivers it at once. After
//! each further nack without a delay, the job waits twice as long as before. Jitter shortens each wait by up to a
//! quarter, so that jobs which have failed together do not return together. Such jobs also take turns with new ones.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::{Job, Jobs, Naming, State, Transition};
use crate::clock::Pause;
use crate::members::{Member, Members, mix};
use crate::options::Options;
use crate::outbox::DeadReason;
use crate::pool::Key;

/// In a group with `max_attempts`, a job with this many suspicions is delivered alone.
const SUSPICIONS_MAX: u8 = 2;
/// The wait after the second failure, in a group without `backoff_ms`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Operators learn of a job with this many failures.
const FAILURES_REPORTED: u32 = 5;

/// A negative acknowledgement. It tells the group how to handle a message that the member could not process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nack {
    /// The group redelivers the message after its back-off.
    Now,
    /// The group redelivers the message after a delay.
    After(Duration),
    /// Like [`Nack::After`], but the message has not failed, and its delivery does not count.
    Postpone(Duration),
    /// The message becomes a dead letter.
    DeadLetter,
}

/// Whether a job has caused the failure of its delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blame {
    /// The member has not begun the job.
    None,
    /// The job is one of several that may have caused the failure.
    Suspect,
    /// The member has begun the job, and has not finished it.
    Certain,
}

impl Blame {
    /// The blame of each job when a member fails with this many jobs that it may have begun.
    pub(crate) fn among(jobs: usize) -> Self {
        if jobs == 1 || Bug::BlameAll.is_planted() { Self::Certain } else { Self::Suspect }
    }
}

impl Job {
    /// Whether a member must get this job alone, in a group with this `max_attempts`.
    pub(crate) fn is_suspect(&self, max_attempts: u32) -> bool {
        self.suspicions >= SUSPICIONS_MAX && max_attempts > 0
    }

    /// Whether the job may fail again before it becomes a dead letter.
    pub(super) fn has_attempts_left(&self, max_attempts: u32) -> bool {
        max_attempts == 0 || self.failures < max_attempts
    }

    /// How long the job waits after its next failure.
    fn backoff(&self, options: &Options) -> Duration {
        let (first, doublings) = match options.backoff.is_zero() {
            true if self.failures == 0 => return Duration::ZERO,
            true => (BACKOFF_MIN, self.failures - 1),
            false => (options.backoff, self.failures),
        };
        let wait = first.saturating_mul(2_u32.saturating_pow(doublings)).min(options.backoff_max.max(options.backoff));
        let [jitter, ..] =
            mix(mix(self.offset.0) ^ u64::from(self.vbucket.0) << 32 ^ u64::from(self.failures)).to_le_bytes();
        wait - wait * u32::from(jitter) / 1_024
    }
}

impl Jobs {
    /// Notes the negative acknowledgement of the member or taker that holds a job. Returns the transition that must
    /// follow.
    pub(crate) fn note_nack(
        &mut self,
        now: Timestamp,
        key: Key<Job>,
        nack: Nack,
        error: &str,
        options: &Options,
    ) -> Transition {
        if !error.is_empty() {
            self.set_error(key, error);
        }
        let end_of = |delay: Duration| (!delay.is_zero()).then(|| now.plus(delay));
        let job = &mut self.all[key];
        let until = match nack {
            Nack::Now => end_of(job.backoff(options)),
            Nack::After(delay) => end_of(delay),
            Nack::Postpone(delay) => {
                job.was_postponed = job.naming != Naming::None;
                return Transition::Return { until: end_of(delay) };
            }
            Nack::DeadLetter => {
                job.dead = Some(DeadReason::Rejected);
                None
            }
        };
        // The member has survived the job, so the job is no suspect.
        job.suspicions = 0;
        Transition::Fail { blame: Blame::Certain, until }
    }

    /// Notes that the holder has evidently begun to process a job.
    pub(crate) fn mark_begun(&mut self, key: Key<Job>) {
        self.all[key].is_begun = true;
    }

    /// Records that the holder has worked on a job until `now`. The deadlines of this job and the holder's later ones
    /// begin anew.
    pub(crate) fn note_work(&mut self, now: Timestamp, key: Key<Job>) {
        let State::Outstanding { holder, since } = &mut self.all[key].state else { return };
        *since = now.max(*since);
        let holder = *holder;
        if let Some(overtaken) = self.held_list(holder).previous(&self.all, key) {
            self.mark_begun(overtaken);
        }
    }

    /// The earliest deadline of a member's jobs. `None` when it holds none.
    pub(crate) fn deadline_of(&self, member: Key<Member>, ack_deadline: Duration) -> Option<Timestamp> {
        let job = &self.all[self.first_held_by(member)?];
        let State::Outstanding { since, .. } = job.state else {
            unreachable!("a member lists job {}, which is {:?}", job.offset, job.state)
        };
        Some(since.plus(ack_deadline))
    }

    /// The first job of a member, if it is past its deadline.
    pub(crate) fn first_late(&self, now: Timestamp, member: Key<Member>, ack_deadline: Duration) -> Option<Key<Job>> {
        let deadline = self.deadline_of(member, ack_deadline)?;
        self.first_held_by(member).filter(|_| deadline <= now)
    }

    /// The earliest deadline of all jobs that members and takers hold.
    pub(crate) fn first_deadline(&self, members: &Members, ack_deadline: Duration) -> Option<Timestamp> {
        let lease = self.first_leased().map(|(until, _)| members.lease_deadline(until));
        members.iter().filter_map(|(member, _)| self.deadline_of(member, ack_deadline)).chain(lease).min()
    }

    /// Gives the members the time back in which the coordinator did not run.
    pub(crate) fn postpone_deadlines(
        &mut self,
        now: Timestamp,
        pause: Pause,
        members: &Members,
        ack_deadline: Duration,
    ) {
        for (member, _) in members.iter() {
            if let Some(first) = self.first_held_by(member)
                && let State::Outstanding { since, .. } = &mut self.all[first].state
            {
                let end = since.plus(ack_deadline);
                *since = since.plus(pause.postpone(now, end, ack_deadline).since(end));
            }
        }
    }

    /// The blame of each of a member's jobs if the member dies now.
    pub(crate) fn blame_at_death(&self, member: Key<Member>, members: &Members) -> Blame {
        let Member { outstanding, hangs_on, .. } = members[member];
        let first = self.first_held_by(member).map(|key| (self.all[key].vbucket, self.all[key].offset));
        Blame::among(outstanding + usize::from(hangs_on.is_some() && hangs_on != first))
    }

    /// A job that keeps failing, in a group that would retry it for ever.
    pub(crate) fn failing(&self, max_attempts: u32) -> Option<&Job> {
        let job = &self.all[self.failing?];
        (max_attempts == 0 && job.failures >= FAILURES_REPORTED && !job.is_kept_dead).then_some(job)
    }

    /// Whether a member holds a suspect, or the next job is one.
    pub(crate) fn is_isolating(&self, members: &Members, max_attempts: u32) -> bool {
        let is_suspect_next = self.first_queued().is_some_and(|key| self.all[key].is_suspect(max_attempts));
        members.iter().any(|(_, member)| member.is_isolated || is_suspect_next)
    }

    #[inline]
    pub(super) fn count_delivery(&mut self, key: Key<Job>) {
        let job = &mut self.all[key];
        job.attempts = job.attempts.saturating_add(1);
        job.is_revived = false;
        job.is_inherited = false;
        self.prefers_fresh = job.failures > 1;
    }

    /// Records the end of a delivery that has not settled the job. Call this while the job still has its holder.
    pub(super) fn count_failure(&mut self, key: Key<Job>, blame: Blame, members: &Members) {
        self.ensure_partition(key, members);
        let job = &mut self.all[key];
        match blame {
            Blame::None => {}
            Blame::Suspect => job.suspicions = job.suspicions.saturating_add(1),
            Blame::Certain => job.failures = job.failures.saturating_add(1),
        }
        if job.failures >= FAILURES_REPORTED {
            self.failing = Some(key);
        }
        job.is_begun = false;
        job.lease = 0;
        job.last_holder = job.holder().map(|holder| members[holder].id);
        if !std::mem::replace(&mut job.is_retry, true)
            && let Some(partition) = job.partition
        {
            self.partitions.handle_failed(partition);
        }
    }
}
