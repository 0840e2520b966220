//! The scheduled jobs, by their due times. Each clock has its own list, so a step of the calendar clock moves no entry.

use super::Job;
use super::lists::{ByTime, first_of};
use crate::clock::Clock;
use crate::pool::Key;
use crate::schedule::CLOCK_BEHIND_MS_MAX;

/// The event for which a scheduled job waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wait {
    /// The end of a delay or an interval, on the cluster clock.
    Delay,
    /// A caller's due time, on the calendar clock.
    Date,
    /// A time of a cron expression, on the calendar clock.
    Cron,
    /// The end of a replaced run of the job's schedule. The due time is on the cluster clock, and has passed.
    EarlierRun,
}

#[derive(Default)]
pub(super) struct Timetable {
    cluster: ByTime<i64>,
    calendar: ByTime<i64>,
    blocked: ByTime<i64>,
    /// The jobs with [`Wait::Cron`] again, by the time at which the group has chosen their due time.
    planned: ByTime<i64>,
}

impl Wait {
    /// The due time of a job with this wait, on the cluster clock.
    pub(super) fn cluster_ns(self, due_ns: i64, clock: Clock) -> i64 {
        match self {
            Self::Delay | Self::EarlierRun => due_ns,
            Self::Date | Self::Cron => clock.cluster_ns_of(due_ns),
        }
    }
}

impl Timetable {
    pub(super) fn insert(&mut self, key: Key<Job>, job: &Job, wait: Wait, due_ns: i64) {
        self.list(wait).insert((due_ns, job.vbucket, job.offset, key));
        if wait == Wait::Cron {
            self.planned.insert((job.stored_at, job.vbucket, job.offset, key));
        }
    }

    pub(super) fn remove(&mut self, key: Key<Job>, job: &Job, wait: Wait, due_ns: i64) {
        self.list(wait).remove(&(due_ns, job.vbucket, job.offset, key));
        if wait == Wait::Cron {
            self.planned.remove(&(job.stored_at, job.vbucket, job.offset, key));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.cluster.len() + self.calendar.len() + self.blocked.len()
    }

    /// The next job that becomes due, and its time on the cluster clock.
    pub(super) fn first(&self, clock: Clock) -> Option<(i64, Key<Job>)> {
        let dated = first_of(&self.calendar).map(|(due_ns, key)| (clock.cluster_ns_of(due_ns), key));
        first_of(&self.cluster).into_iter().chain(dated).min()
    }

    /// See [`Jobs::misplanned_run`](super::Jobs::misplanned_run).
    pub(super) fn misplanned(&self, clock: Clock) -> Option<Key<Job>> {
        let (planned_ns, _, _, key) = self.planned.last()?;
        (planned_ns.saturating_sub(clock.calendar_ns) / 1_000_000 > CLOCK_BEHIND_MS_MAX).then_some(*key)
    }

    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        [self.cluster, self.calendar, self.blocked, self.planned].into_iter().flatten().map(drop)
    }

    fn list(&mut self, wait: Wait) -> &mut ByTime<i64> {
        match wait {
            Wait::Delay => &mut self.cluster,
            Wait::Date | Wait::Cron => &mut self.calendar,
            Wait::EarlierRun => &mut self.blocked,
        }
    }
}
