//! The life of a job: its [`State`]s, the [`Transition`]s between them, and its [`Exit`]s from the group.
//!
//! A job begins as `Unread`. Only [`Jobs::apply`] makes a transition, and only [`Jobs::remove`] an exit.
//!
//! | state | transitions ([`State::allows`]) | exits ([`State::allows_exit`]) |
//! |---|---|---|
//! | `Unread` | `Read`, `Schedule`, `Claim`, `Fail`, `Return`, `Remember` | `Acked`, `Expired`, `Dropped`, `Deleted`, `Replaced`, `Seek`, `Lost`, `Forgotten` |
//! | `Scheduled` | `Due`, `Retry`, `Schedule` | `Expired`, `Dropped`, `Deleted`, `Replaced` |
//! | `Queued` | `Deliver`, `Claim`, `Lease` | `AckedLate`, `Expired`, `Dropped`, `Deleted`, `Replaced`, `Seek` |
//! | `Suspected` | as `Queued` | as `Queued` |
//! | `Outstanding` | `Fail`, `Return` | `Acked`, `AckedLate`, `Expired`, `Replaced` |
//! | `Leased` | `Fail`, `Return`, `RenewLease` | `Acked`, `AckedLate`, `Expired`, `Replaced`, `Seek` |
//! | `Delayed` | `Due`, `Retry` | `AckedLate`, `Expired`, `Dropped`, `Deleted`, `Replaced`, `Seek` |
//! | `Dead` | `Retry` | `AckedLate`, `Expired`, `Dropped`, `Deleted` |
//! | `Memo` | | `Expired`, `Replaced` |
//! | `DeadLetterDue` | `SendDeadLetter` | `Seek` |
//! | `DeadLetterSent` | | `DeadLetterCommitted`, `Seek` |
//!
//! `Read`, `Fail`, `Return`, `Due` and `Retry` *release* the job. Its next state is usually `Queued`, but depends on
//! its delay, failures and time to live ([`Job::state_after_release`]). Each other transition leads to one state.
//!
//! Every match on a state lists all states. So after you add a state here, the compiler shows each rule that needs a
//! decision.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::v1::JobState;

use super::lanes::Lane;
use super::{Blame, Job, Jobs, Naming, Wait};
use crate::clock::Clock;
use crate::members::{Company, Member, Members};
use crate::options::Options;
use crate::outbox::DeadReason;
use crate::pool::Key;

/// A new coordinator ends no lease before this time, because the taker could not settle or extend it meanwhile.
pub(super) const INHERITED_LEASE_MIN: Duration = Duration::from_secs(5);

/// The state of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) enum State {
    /// The job is not ready for delivery. Either the coordinator knows only its offset, from the stored progress or
    /// from a member. Or the coordinator waits for members to rejoin, which may hold the job.
    Unread,
    /// The job is not due before this time on the clock of its wait: see [`super::parked`].
    Scheduled { due_ns: i64, wait: Wait },
    /// The job waits for a member. In a fair group, it waits in a lane.
    Queued { lane: Option<Key<Lane>> },
    /// The job waits beside the common queue, until a member has room for this suspect.
    Suspected { company: Company },
    /// A member holds the job. Its deadline runs from `since` at the earliest: see [`super::attempts`].
    Outstanding { holder: Key<Member>, since: Timestamp, run: Run },
    /// A taker holds the job. `holder` is `None` without an identity, and at a new coordinator until the next extension.
    Leased { holder: Option<Key<Member>>, until: Timestamp, run: Run },
    /// A member has returned the job. The group redelivers it at the time `until`.
    Delayed { until: Timestamp },
    /// The job is a dead letter that stays with its group.
    Dead,
    /// The entry is no job, and only holds a name: see [`super::names`].
    Memo,
    /// The job has become a dead letter. The next flush asks the coordinator to push it.
    DeadLetterDue,
    /// The coordinator is pushing the dead letter. The group waits until the dead letter is committed.
    DeadLetterSent,
}

/// One delivery of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub(crate) stage: Stage,
    /// As at the delivery.
    pub(crate) company: Company,
}

/// The group's knowledge of a [`Run`]. It only advances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Stage {
    Sent,
    /// The holder has evidently begun to process the job.
    Begun,
}

/// An event that changes the state of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Transition {
    /// The coordinator has the job's body, and awaits no member. With `was_passed`, a member may have received the job
    /// before.
    Read { was_passed: bool },
    /// The job's terms delay it.
    Schedule { due_ns: i64, wait: Wait },
    /// The group sends the job to a member.
    Deliver { holder: Key<Member>, now: Timestamp },
    /// A rejoining member keeps a job from the previous coordinator.
    Claim { holder: Key<Member>, now: Timestamp },
    /// The group gives the job to a taker.
    Lease { holder: Option<Key<Member>>, number: u32, until: Timestamp },
    /// The job's lease gets a new deadline.
    RenewLease { holder: Option<Key<Member>>, until: Timestamp },
    /// The group takes the job back after a nack, a missed deadline or the loss of a member. The job waits until
    /// `until`.
    Fail { blame: Blame, until: Option<Timestamp> },
    /// Like `Fail`, but the holder has not begun the job or has postponed it. The delivery does not count.
    Return { until: Option<Timestamp> },
    /// The job's delay is over.
    Due,
    /// An operator lets the job run now.
    Retry,
    /// The group asks the coordinator to push the dead letter.
    SendDeadLetter,
    /// The entry turns out to be a memo.
    Remember,
}

/// A way in which a job leaves its group. The job is then *settled*.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Exit {
    /// The member or taker that holds the job has acknowledged it, or its run has ended after an earlier success.
    Acked,
    /// A former holder has acknowledged the job after the group had taken it back.
    AckedLate,
    /// The job's dead letter is committed.
    DeadLetterCommitted,
    /// The job is past its time to live. A held job expires only when its holder gives it back: see [`super::expiry`].
    Expired,
    /// The backlog is full: see [`super::victims`]. The group reports a gap.
    Dropped,
    /// An operator has deleted the job.
    Deleted,
    /// A later job has taken the name, or a caller has cancelled the job. A held job leaves only when its holder gives it back.
    Replaced,
    /// An operator has moved the group's position. The group reads the message again if it is after the new position.
    Seek,
    /// The coordinator lacks the job's body, and has read past its offset. The group reports a gap.
    Lost,
    /// Only a member's claim has shown the job, and the member no longer holds it. If the message exists, the
    /// coordinator reads it later as a new one.
    Forgotten,
}

impl State {
    /// The state that a job enters to wait. [`Jobs::set_state`] chooses the lane.
    pub(super) const QUEUED: Self = Self::Queued { lane: None };

    /// Whether a job in this state can make a transition.
    pub(crate) fn allows(self, transition: Transition) -> bool {
        use Transition::{
            Claim, Deliver, Due, Fail, Lease, Read, Remember, RenewLease, Retry, Return, Schedule, SendDeadLetter,
        };
        match self {
            // An unread job can have a lease from the previous coordinator, so a taker can settle it.
            Self::Unread => {
                matches!(
                    transition,
                    Read { .. } | Schedule { .. } | Claim { .. } | Fail { .. } | Return { .. } | Remember
                )
            }
            Self::Scheduled { .. } => matches!(transition, Due | Retry | Schedule { .. }),
            Self::Queued { .. } | Self::Suspected { .. } => {
                matches!(transition, Deliver { .. } | Claim { .. } | Lease { .. })
            }
            Self::Outstanding { .. } => matches!(transition, Fail { .. } | Return { .. }),
            Self::Leased { .. } => matches!(transition, Fail { .. } | Return { .. } | RenewLease { .. }),
            Self::Delayed { .. } => matches!(transition, Due | Retry),
            Self::Dead => matches!(transition, Retry),
            Self::DeadLetterDue => matches!(transition, SendDeadLetter),
            Self::DeadLetterSent | Self::Memo => false,
        }
    }

    /// Whether a job in this state can leave its group in this way.
    pub(crate) fn allows_exit(self, exit: Exit) -> bool {
        use Exit::{Acked, AckedLate, DeadLetterCommitted, Deleted, Dropped, Expired, Forgotten, Lost, Replaced, Seek};
        match self {
            Self::Unread => matches!(exit, Acked | Expired | Dropped | Deleted | Replaced | Seek | Lost | Forgotten),
            Self::Scheduled { .. } => matches!(exit, Expired | Dropped | Deleted | Replaced) || is_planted_seek(exit),
            Self::Queued { .. } | Self::Suspected { .. } => {
                matches!(exit, AckedLate | Expired | Dropped | Deleted | Replaced | Seek)
            }
            // A seek first removes the members.
            Self::Outstanding { .. } => matches!(exit, Acked | AckedLate | Expired | Replaced),
            Self::Leased { .. } => matches!(exit, Acked | AckedLate | Expired | Replaced | Seek),
            Self::Delayed { .. } => matches!(exit, AckedLate | Expired | Dropped | Deleted | Replaced | Seek),
            Self::Dead => matches!(exit, AckedLate | Expired | Dropped | Deleted) || is_planted_seek(exit),
            Self::Memo => matches!(exit, Expired | Replaced),
            Self::DeadLetterDue => matches!(exit, Seek),
            Self::DeadLetterSent => matches!(exit, DeadLetterCommitted | Seek),
        }
    }

    /// The present delivery, while a member or a taker holds the job.
    #[inline]
    pub(crate) fn run(self) -> Option<Run> {
        if let Self::Outstanding { run, .. } | Self::Leased { run, .. } = self { Some(run) } else { None }
    }

    /// The state that users see.
    pub(crate) fn shown(self) -> JobState {
        match self {
            Self::Unread | Self::Queued { .. } | Self::Suspected { .. } => JobState::Waiting,
            Self::Scheduled { .. } | Self::Delayed { .. } => JobState::Delayed,
            Self::Outstanding { .. } | Self::Leased { .. } | Self::DeadLetterDue | Self::DeadLetterSent => {
                JobState::Running
            }
            Self::Dead => JobState::Dead,
            Self::Memo => JobState::Done,
        }
    }

    /// Whether the job is no lag, and belongs to no key_partition: see [`super::parked`].
    pub(super) fn is_parked(self) -> bool {
        match self {
            Self::Scheduled { .. } | Self::Dead | Self::Memo => true,
            Self::Unread
            | Self::Queued { .. }
            | Self::Suspected { .. }
            | Self::Outstanding { .. }
            | Self::Leased { .. }
            | Self::Delayed { .. }
            | Self::DeadLetterDue
            | Self::DeadLetterSent => false,
        }
    }

    /// Whether the job stops all deliveries of its key_partition.
    pub(super) fn suspends_partition(self) -> bool {
        match self {
            Self::Leased { .. } | Self::Delayed { .. } | Self::DeadLetterDue | Self::DeadLetterSent => true,
            Self::Unread
            | Self::Scheduled { .. }
            | Self::Queued { .. }
            | Self::Suspected { .. }
            | Self::Outstanding { .. }
            | Self::Dead
            | Self::Memo => false,
        }
    }
}

impl Jobs {
    /// Makes a transition, and returns the job's new state.
    ///
    /// # Errors
    /// The job must leave instead. The caller must then call [`Jobs::remove`].
    #[inline(always)]
    pub(crate) fn apply(
        &mut self,
        key: Key<Job>,
        transition: Transition,
        members: &mut Members,
        options: &Options,
        clock: &Clock,
    ) -> Result<State, Exit> {
        let from = self.all[key].state;
        debug_assert!(from.allows(transition), "job {} is {from:?}, and cannot {transition:?}", self.all[key].offset);
        let to = match transition {
            Transition::Read { was_passed } => {
                let until = self.unread_delay(key);
                self.enter_order(key, was_passed, until.is_some());
                return self.release(key, until, members, options, clock);
            }
            Transition::Schedule { due_ns, wait } => State::Scheduled { due_ns, wait },
            Transition::Deliver { holder, now } => {
                self.count_delivery(key);
                State::Outstanding { holder, since: now, run: self.all[key].new_run(options) }
            }
            Transition::Claim { holder, now } => {
                State::Outstanding { holder, since: now, run: self.all[key].new_run(options) }
            }
            Transition::Lease { holder, number, until } => {
                self.count_delivery(key);
                self.all[key].lease = number;
                State::Leased { holder, until, run: self.all[key].new_run(options) }
            }
            Transition::RenewLease { holder, until } => {
                let Some(run) = from.run() else { unreachable!("a job that is {from:?} has no lease") };
                State::Leased { holder, until, run }
            }
            Transition::Fail { .. } | Transition::Return { .. } if self.all[key].has_succeeded => {
                return Err(Exit::Acked);
            }
            Transition::Fail { blame, until } => {
                self.count_failure(key, blame, members);
                return self.release(key, until, members, options, clock);
            }
            Transition::Return { until } => {
                self.all[key].attempts = self.all[key].attempts.saturating_sub(1);
                self.count_failure(key, Blame::None, members);
                return self.release(key, until, members, options, clock);
            }
            Transition::Due => {
                self.unpark(key);
                return self.release(key, None, members, options, clock);
            }
            Transition::Retry => {
                self.all[key].is_released = true;
                self.all[key].is_revived = true;
                self.unpark(key);
                return self.release(key, None, members, options, clock);
            }
            Transition::SendDeadLetter => State::DeadLetterSent,
            Transition::Remember => State::Memo,
        };
        self.set_state(key, to, members);
        Ok(to)
    }

    /// Removes a job from the group. The caller must update the stored progress.
    #[inline]
    pub(crate) fn remove(&mut self, key: Key<Job>, exit: Exit, members: &mut Members) {
        let from = self.all[key].state;
        debug_assert!(from.allows_exit(exit), "job {} is {from:?}, and cannot leave as {exit:?}", self.all[key].offset);
        if from.run().is_some_and(|run| run.company != Company::Any)
            && let Some(holder) = self.all[key].runner()
        {
            members.count_finished_suspect(holder);
        }
        self.forget_start(key);
        // An unread job is in no list of a state.
        self.set_state(key, State::Unread, members);
        self.leave_backlog(key);
        if self.all[key].naming != Naming::None {
            self.handle_named_exit(key, exit, members);
        }
        self.set_failure(key, None);
        self.failing.take_if(|failing| *failing == key);
        let job = &self.all[key];
        self.expiries.remove(key, job);
        if let Some(partition) = job.partition {
            self.partitions.remove_job(partition, job, members);
        }
        self.all.remove(key);
    }

    /// Puts a job that no member or taker of this coordinator keeps into its next state.
    #[inline(always)]
    fn release(
        &mut self,
        key: Key<Job>,
        until: Option<Timestamp>,
        members: &mut Members,
        options: &Options,
        clock: &Clock,
    ) -> Result<State, Exit> {
        let job = &mut self.all[key];
        if !job.has_attempts_left(options.max_attempts) && job.lease == 0 {
            job.dead.get_or_insert(DeadReason::Attempts);
        }
        let to = job.state_after_release(until, options, clock)?;
        self.set_state(key, to, members);
        if let (State::Unread, Some(until)) = (to, until) {
            self.set_unread_delay(key, until);
        }
        if let State::Dead = to {
            self.keep_dead(key, members);
        }
        Ok(to)
    }
}

impl Job {
    #[inline]
    fn new_run(&self, options: &Options) -> Run {
        Run { stage: Stage::Sent, company: self.company(options.max_attempts) }
    }

    /// The state of a released job, or its exit. `until` is the end of its delay, or of its inherited lease.
    #[inline]
    fn state_after_release(&self, until: Option<Timestamp>, options: &Options, clock: &Clock) -> Result<State, Exit> {
        if self.body.is_none() {
            return Ok(State::Unread);
        }
        if self.lease != 0 {
            let until = inherited_lease_end(until, clock.now, options.ack_deadline);
            return Ok(State::Leased { holder: None, until, run: self.new_run(options) });
        }
        let stays_dead = self.is_kept_dead || self.dead.is_some() && options.dead_letter_key.is_empty();
        if self.dead.is_some() && !stays_dead {
            return Ok(State::DeadLetterDue);
        }
        if self.expires_at < clock.cluster_ns {
            return Err(Exit::Expired);
        }
        if stays_dead {
            return Ok(State::Dead);
        }
        if self.naming == Naming::Replaced {
            return Err(Exit::Replaced);
        }
        Ok(until.map_or(State::QUEUED, |until| State::Delayed { until }))
    }
}

fn is_planted_seek(exit: Exit) -> bool {
    matches!(exit, Exit::Seek) && Bug::SeekDropsParked.is_planted()
}

/// The end of a lease at a new coordinator. `stored` is its end in the records.
fn inherited_lease_end(stored: Option<Timestamp>, now: Timestamp, ack_deadline: Duration) -> Timestamp {
    let whole = now.plus(ack_deadline);
    stored.unwrap_or(whole).max(now.plus(INHERITED_LEASE_MIN)).min(whole)
}
