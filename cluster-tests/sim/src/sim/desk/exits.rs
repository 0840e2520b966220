//! The ways in which a job may leave its group, and the order in which a full backlog drops jobs.
//!
//! The table is written from the promises to users. It shares no code with `node/group/src/jobs/life.rs`.

use broky_group::Glance;
use broky_proto::job::ENQUEUED;
use broky_proto::time::Timestamp;
use broky_proto::v1::JobState;

use super::ledger::Facts;
use crate::sim::checks::Broken;

/// The state of a job, as far as its exits depend on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The coordinator knows the job only by its offset.
    Unread,
    /// By the true time, the delay of the job has not passed.
    Scheduled,
    /// The job waits for a retry, or for the last moments of its delay.
    Delayed,
    Waiting,
    Running,
    Dead,
}

/// Why a job has left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Exit {
    Acked,
    /// A former holder has acknowledged the job.
    AckedLate,
    Deleted,
    /// A caller has replaced or cancelled the job.
    Replaced,
    /// The next run of the job's schedule has taken its place, or its room in a full backlog.
    NextRun,
    Dropped,
    /// A seek has skipped the job.
    Sought,
    /// A seek goes to the end, or lets the group read the job again. This also removes a job that waits for its retry.
    Restarted,
    /// Nothing explains the exit.
    Lost,
}

/// A job of a coordinator.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) glance: Glance,
    pub(super) facts: Facts,
    pub(super) stage: Stage,
}

/// A backlog after a flush that has dropped jobs.
pub(super) struct Backlog<'a> {
    pub(super) jobs: &'a [Job],
    /// The jobs that have arrived for this flush.
    pub(super) arrivals: &'a [Job],
    /// Whether the group has `drop_oldest`, and less room than one more job needs.
    pub(super) may_drop: bool,
    /// Whether the backlog had exceeded the limit that the group has without neighbours.
    pub(super) was_over_own_limit: bool,
}

impl Job {
    /// No time after `horizon` has come.
    pub(super) fn new(glance: Glance, facts: Facts, horizon: Timestamp) -> Self {
        let stage = match glance.state {
            _ if !glance.has_body => Stage::Unread,
            JobState::Dead => Stage::Dead,
            JobState::Running => Stage::Running,
            _ if horizon < facts.due => Stage::Scheduled,
            JobState::Delayed => Stage::Delayed,
            JobState::Waiting => Stage::Waiting,
            JobState::Done | JobState::Unspecified => unreachable!("{glance:?} is no job"),
        };
        Self { glance, facts, stage }
    }

    pub(super) fn check_exit(&self, exit: Exit) -> Result<(), Broken> {
        use Exit::{Acked, AckedLate, Deleted, Dropped, Lost, NextRun, Replaced, Restarted, Sought};
        let of_stage: &[Exit] = match self.stage {
            Stage::Unread => &[Acked, AckedLate, Deleted, Dropped, Sought, Restarted, Lost],
            Stage::Scheduled => &[Deleted, Replaced, Dropped],
            Stage::Delayed => &[AckedLate, Deleted, Replaced, Dropped, Restarted],
            Stage::Waiting => &[AckedLate, Deleted, Replaced, Dropped, Sought, Restarted],
            Stage::Running => &[Acked, AckedLate, Replaced, NextRun, Sought, Restarted],
            Stage::Dead => &[AckedLate, Deleted, NextRun, Dropped],
        };
        let is_enqueued = self.glance.vbucket == ENQUEUED;
        let is_protected = match exit {
            Dropped | Lost => is_enqueued,
            Sought | Restarted => self.facts.run.is_some(),
            Acked | AckedLate | Deleted | Replaced | NextRun => false,
        };
        if of_stage.contains(&exit) && !is_protected {
            return Ok(());
        }
        Err(("exits", format!("a job that is {:?} leaves as {exit:?}: {self:?}", self.stage)))
    }
}

impl Backlog<'_> {
    pub(super) fn check_dropped(&self, job: &Job) -> Result<(), Broken> {
        let broken = |words: String| Err(("drops", format!("{words}: {job:?}")));
        if !self.may_drop {
            return broken("a group with room, or with `reject`, drops a job".to_owned());
        }
        let goes_first = |other: &&Job| match other.stage {
            _ if other.glance.vbucket == ENQUEUED => false,
            // A new coordinator knows the order of its dead letters only after the wait for its members.
            Stage::Dead => job.stage != Stage::Dead && !other.glance.is_unread,
            Stage::Waiting | Stage::Delayed => job.stage == Stage::Scheduled && !other.facts.has_delay,
            Stage::Unread | Stage::Scheduled | Stage::Running => false,
        };
        if let Some(other) = self.jobs.iter().find(goes_first) {
            return broken(format!("the group keeps {other:?}, and drops"));
        }
        if job.stage != Stage::Scheduled {
            return Ok(());
        }
        if !self.arrivals.iter().any(|new| new.facts.has_delay) {
            return broken("a job without a delay displaces a scheduled one".to_owned());
        }
        if !self.was_over_own_limit && !self.arrivals.iter().any(|new| new.facts.id == job.facts.id) {
            return broken("the neighbours of a group below its own limit cost it a scheduled job".to_owned());
        }
        Ok(())
    }
}
