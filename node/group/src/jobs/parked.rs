//! *Parked* jobs: scheduled ones that are not due, and dead letters that stay with their group.
//!
//! They are part of the backlog, so they survive a failover, and count towards its limit. But they are no lag,
//! and they block no key_partition. When a job is no longer parked, it queues behind the waiting ones.
//!
//! A due time follows from the stored message. So a scheduled job needs no state in the records, and a failover does not
//! change its due time. A delay follows the cluster clock, and a time of day the calendar clock.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::v1::Restored;
use broky_proto::wire::{Fields, Terms};

use super::{Job, Jobs, Naming, State, Storage, Transition, Wait};
use crate::clock::Clock;
use crate::failure::Failure;
use crate::members::Members;
use crate::pool::Key;

/// Wall clocks that differ from the cluster clock by more than this are wrong: 1 s.
const CLOCK_ERROR_NS_MAX: i64 = 1_000_000_000;

impl Jobs {
    /// Applies the terms of a job that the coordinator has read. Returns the job's transition, if the job must be
    /// scheduled.
    #[cold]
    pub(crate) fn apply_terms(&mut self, key: Key<Job>, clock: Clock) -> Option<Transition> {
        let job = &mut self.all[key];
        // A claimed job with a key_partition must keep its priority.
        if job.partition.is_some() {
            return None;
        }
        let (encoded, fields, terms) = job.terms()?;
        let restored = terms.restored(encoded);
        job.priority = terms.priority;
        job.is_unordered = terms.is_scheduled();
        if terms.priority > 0 {
            self.recalls.watch_priorities();
        }
        if job.is_released || job.attempts > 0 {
            return None;
        }
        let (wait, mut due_ns) = job.wait(&fields, &terms);
        if wait == Wait::Delay {
            if Bug::DueByWallClock.is_planted() {
                due_ns = job.due_unix_ns() - clock.unix_ns + clock.cluster_ns;
            }
            due_ns = job.confirm_due(due_ns, clock);
        }
        if terms.is_scheduled() && clock.cluster_ns < wait.cluster_ns(due_ns, clock) {
            return Some(Transition::Schedule { due_ns, wait });
        }
        if self.has_earlier_run(key) && !restored.as_ref().is_some_and(|it| it.is_dead) {
            return Some(Transition::Schedule { due_ns: clock.cluster_ns, wait: Wait::EarlierRun });
        }
        if let Some(restored) = restored.filter(|it| it.attempts > 0 || it.is_dead || it.delay_ms > 0) {
            self.apply_restored(clock.now, key, &restored);
        }
        None
    }

    /// When the next scheduled job is due.
    pub(crate) fn first_due(&self, clock: Clock) -> Option<Timestamp> {
        if self.misplanned_run(clock).is_some() {
            return Some(clock.now);
        }
        self.timetable().first(clock).map(|(due_ns, _)| clock.now.plus(clock.time_until(due_ns)))
    }

    /// A run whose cron time the group has chosen while the calendar clock was far ahead of its present time.
    pub(crate) fn misplanned_run(&self, clock: Clock) -> Option<Key<Job>> {
        self.timetable().misplanned(clock)
    }

    /// The next scheduled job that has reached its time, and its transition. The wall clock can delay the job a little
    /// more.
    pub(crate) fn next_due(&self, clock: Clock) -> Option<(Key<Job>, Transition)> {
        let (due_ns, key) = self.timetable().first(clock).filter(|(due_ns, _)| *due_ns <= clock.cluster_ns)?;
        if self.has_earlier_run(key) {
            return Some((key, Transition::Schedule { due_ns, wait: Wait::EarlierRun }));
        }
        let job = &self.all[key];
        let State::Scheduled { wait: wait @ Wait::Delay, .. } = job.state else { return Some((key, Transition::Due)) };
        let due_ns = job.confirm_due(due_ns, clock);
        Some((key, if due_ns <= clock.cluster_ns { Transition::Due } else { Transition::Schedule { due_ns, wait } }))
    }

    /// Completes the change of a job to a dead letter that stays. The later jobs of its key_partition continue.
    #[cold]
    pub(super) fn keep_dead(&mut self, key: Key<Job>, members: &mut Members) {
        if self.all[key].naming == Naming::Replaced {
            self.end_replaced(key, members);
        }
        let job = &mut self.all[key];
        job.dead = None;
        job.is_kept_dead = true;
        if job.naming == Naming::Replaced {
            job.naming = Naming::Former;
        }
        // Only a chunk can store the error.
        if job.failure.is_some() && matches!(job.storage, Storage::Unsaved { .. }) {
            self.save_soon();
        }
        self.leave_partition(key, members);
    }

    /// Whether a job is parked, or will be when the coordinator has admitted it.
    pub(crate) fn is_parked(&self, key: Key<Job>, clock: Clock) -> bool {
        let job = &self.all[key];
        if !matches!(job.state, State::Unread) {
            return job.state.is_parked();
        }
        let is_ahead = |(_, fields, terms): (_, Fields, Terms)| {
            let (wait, due_ns) = job.wait(&fields, &terms);
            terms.is_scheduled() && clock.cluster_ns < wait.cluster_ns(due_ns, clock)
        };
        job.is_kept_dead || !job.is_released && job.terms().is_some_and(is_ahead)
    }

    /// Whether a job waits for the end of a postponement, or for its retry.
    pub(crate) fn is_delayed(&self, key: Key<Job>) -> bool {
        matches!(self.all[key].state, State::Delayed { .. })
            || self.all[key].lease == 0 && self.unread_delay(key).is_some()
    }

    /// Gives a job that stays through a seek a stored mark, unless its terms show that it may stay.
    pub(crate) fn mark_kept(&mut self, key: Key<Job>) {
        self.all[key].is_released |= self.is_delayed(key);
    }

    /// If a job is parked, prepares it to queue like a new one.
    pub(super) fn unpark(&mut self, key: Key<Job>) {
        let job = &mut self.all[key];
        if !job.state.is_parked() {
            return;
        }
        job.is_kept_dead = false;
        job.is_unordered = true;
        job.is_retry = false;
        job.failures = 0;
        job.suspicions = 0;
        self.enter_partition_if_needed(key);
    }

    /// Gives a job from a backup the state that it had there.
    fn apply_restored(&mut self, now: Timestamp, key: Key<Job>, restored: &Restored) {
        let job = &mut self.all[key];
        job.attempts = restored.attempts;
        job.failures = restored.failures;
        job.is_kept_dead = restored.is_dead;
        job.is_released = true;
        let failure = Failure::new(&restored.error, &restored.failed_by, restored.failed_at_ms);
        self.set_failure(key, failure.map(Into::into));
        if restored.delay_ms > 0 {
            self.set_unread_delay(key, now.plus(Duration::from_millis(restored.delay_ms.into())));
        }
    }
}

impl Job {
    /// When the message was stored or became due, in Unix nanoseconds.
    pub(crate) fn due_unix_ns(&self) -> i64 {
        self.stored_at.saturating_add(self.terms().map_or(0, |(.., terms)| terms.delay_ns(self.stored_at)))
    }

    /// The wait that a job's terms ask for, and its end.
    fn wait(&self, fields: &Fields, terms: &Terms) -> (Wait, i64) {
        if terms.due_ms > 0 {
            // The delay from the Unix epoch on is the due time itself.
            return (Wait::Date, terms.delay_ns(0));
        }
        match (self.naming == Naming::Holder).then(|| self.label().cron_due_ms).flatten() {
            Some(due_ms) => (Wait::Cron, due_ms.saturating_mul(1_000_000)),
            None => (Wait::Delay, fields.ts_cluster.saturating_add(terms.delay_ns(fields.ts_broker))),
        }
    }

    /// Moves a due time a little, if the wall clocks put it later. A leader's cluster clock can lag by the delay of a
    /// reading, so that clock alone could make a job early.
    fn confirm_due(&self, due_ns: i64, clock: Clock) -> i64 {
        let by_wall = self.due_unix_ns().saturating_sub(clock.unix_ns).saturating_add(clock.cluster_ns);
        if (0..=CLOCK_ERROR_NS_MAX).contains(&by_wall.saturating_sub(due_ns)) { by_wall } else { due_ns }
    }
}
