//! Decides when a member is late with a job, and when a failed job runs again. [`super::blame`] decides which
//! failures count towards `max_attempts`.
//!
//! **Deadlines.** A member can hold many jobs, and process them one after another. So the deadline of a job runs
//! from its delivery, or from the member's last settlement or extension of an earlier job, whichever is later. The
//! deadlines in a member's list ascend, and only the first one needs a timer.
//!
//! **Time limits.** A worker ends a run at the group's `time_limit_ms` itself, because only it knows when the run began. For
//! plain HTTP workers, the group does so a little later. It counts from the take, or from a member's first extension.
//!
//! **Back-off.** The first failure of a job may be an accident, so by default the group redelivers it at once. After
//! each further nack without a delay, the job waits twice as long as before. Jitter shortens each wait by up to a
//! quarter, so that jobs which have failed together do not return together. Such jobs also take turns with new ones.

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::{Blame, Job, Jobs, Naming, Stage, State, Transition};
use crate::clock::Pause;
use crate::members::{Member, Members, mix};
use crate::options::Options;
use crate::outbox::DeadReason;
use crate::pool::Key;

/// The group ends a run this long after its time limit.
pub(crate) const LIMIT_GRACE: Duration = Duration::from_secs(1);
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
    /// The group redelivers the message at once. Its delivery counts, but it has not failed.
    Repeat,
    /// The message becomes a dead letter.
    DeadLetter,
}

impl Job {
    /// Whether the job may fail again before it becomes a dead letter.
    pub(super) fn has_attempts_left(&self, max_attempts: u32) -> bool {
        max_attempts == 0 || self.failures < max_attempts
    }

    /// Whether the next certain failure makes the job a dead letter.
    pub(crate) fn is_last_attempt(&self, max_attempts: u32) -> bool {
        max_attempts > 0 && self.failures >= max_attempts - 1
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
    pub(crate) fn note_nack(&mut self, now: Timestamp, key: Key<Job>, nack: Nack, options: &Options) -> Transition {
        let end_of = |delay: Duration| (!delay.is_zero()).then(|| now.plus(delay));
        let job = &mut self.all[key];
        let until = match nack {
            Nack::Now => end_of(job.backoff(options)),
            Nack::After(delay) => end_of(delay),
            Nack::Postpone(delay) => {
                job.was_postponed = job.naming != Naming::None;
                return Transition::Return { until: end_of(delay) };
            }
            Nack::Repeat => return Transition::Fail { blame: Blame::None, until: None },
            Nack::DeadLetter => {
                job.dead = Some(DeadReason::Rejected);
                None
            }
        };
        // The member has survived the job, so the job is no suspect.
        job.suspicions = 0;
        Transition::Fail { blame: Blame::Certain, until }
    }

    /// Notes that the present run of a job has reached a stage.
    pub(crate) fn advance(&mut self, key: Key<Job>, stage: Stage) {
        if let State::Outstanding { run, .. } | State::Leased { run, .. } = &mut self.all[key].state {
            run.stage = run.stage.max(stage);
        }
    }

    /// Lets a job leave at the end of its present run.
    pub(crate) fn note_success(&mut self, key: Key<Job>) {
        self.all[key].has_succeeded = true;
    }

    /// When the group ends the present run of a job. The first call for a run starts its time.
    pub(crate) fn run_end(&mut self, now: Timestamp, key: Key<Job>, options: &Options) -> Option<Timestamp> {
        let limit = options.time_limit?;
        Some(self.run_starts.entry(key).or_insert(now).plus(limit + LIMIT_GRACE))
    }

    /// The deadline of a lease that begins or is extended now.
    pub(crate) fn lease_end(&mut self, now: Timestamp, key: Key<Job>, options: &Options) -> Timestamp {
        let deadline = now.plus(options.ack_deadline);
        self.run_end(now, key, options).map_or(deadline, |end| end.min(deadline))
    }

    #[inline]
    pub(crate) fn forget_start(&mut self, key: Key<Job>) {
        if !self.run_starts.is_empty() {
            self.run_starts.remove(&key);
        }
    }

    /// Records that the holder has worked on a job until `now`. The deadlines of this job and the holder's later ones
    /// begin anew.
    pub(crate) fn note_work(&mut self, now: Timestamp, key: Key<Job>) {
        let State::Outstanding { holder, since, .. } = &mut self.all[key].state else { return };
        *since = now.max(*since);
        let holder = *holder;
        if let Some(overtaken) = self.held_list(holder).previous(&self.all, key) {
            self.advance(overtaken, Stage::Begun);
        }
    }

    /// The earliest deadline of a member's jobs. `None` when it holds none.
    pub(crate) fn deadline_of(
        &self,
        member: Key<Member>,
        members: &Members,
        ack_deadline: Duration,
    ) -> Option<Timestamp> {
        let job = &self.all[self.first_held_by(member)?];
        if let State::Leased { until, .. } = job.state {
            return Some(members.lease_deadline(until));
        }
        let State::Outstanding { since, .. } = job.state else {
            unreachable!("a member lists job {}, which is {:?}", job.offset, job.state)
        };
        Some(since.plus(ack_deadline))
    }

    /// The first job of a member, if it is past its deadline.
    pub(crate) fn first_late(
        &self,
        now: Timestamp,
        member: Key<Member>,
        members: &Members,
        ack_deadline: Duration,
    ) -> Option<Key<Job>> {
        let deadline = self.deadline_of(member, members, ack_deadline)?;
        self.first_held_by(member).filter(|_| deadline <= now)
    }

    /// The earliest deadline of all jobs that members and takers hold.
    pub(crate) fn first_deadline(&self, members: &Members, ack_deadline: Duration) -> Option<Timestamp> {
        let lease = self.first_leased().map(|(until, _)| members.lease_deadline(until));
        members.iter().filter_map(|(member, _)| self.deadline_of(member, members, ack_deadline)).chain(lease).min()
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

    /// A job that keeps failing, in a group that would retry it for ever.
    pub(crate) fn failing(&self, max_attempts: u32) -> Option<&Job> {
        let job = &self.all[self.failing?];
        (max_attempts == 0 && job.failures >= FAILURES_REPORTED && !job.is_kept_dead).then_some(job)
    }

    /// Whether a member runs a job alone, or a suspect waits.
    pub(crate) fn is_isolating(&self, members: &Members) -> bool {
        members.iter().any(|(_, member)| member.is_isolated() || self.has_suspects())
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
        self.forget_start(key);
        let job = &mut self.all[key];
        job.count_blame(blame);
        if job.failures >= FAILURES_REPORTED {
            self.failing = Some(key);
        }
        job.lease = 0;
        job.last_holder = job.holder().map(|holder| members[holder].id);
        if !std::mem::replace(&mut job.is_retry, true)
            && let Some(partition) = job.partition
        {
            self.partitions.handle_failed(partition);
        }
    }
}
