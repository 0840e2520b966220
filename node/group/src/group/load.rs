//! Builds a group from its records in steps, and frees the memory of an ended one in steps.
//!
//! A million jobs take about a second to load. The worker serves its other clients between the steps. The group gets no input
//! before the last step, so the size of the steps has no effect on the result.

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::job::ENQUEUED;

use super::Group;
use crate::clock::Clock;
use crate::handlers::{names, take_over};
use crate::jobs::Job;
use crate::members::MemberId;
use crate::pace::Pace;
use crate::pool::Key;
use crate::progress::{ProgressStore, SavedJobs};
use crate::record::{BacklogRecord, Progress, RecordError, Roster};

/// A group that is not complete yet.
pub(crate) struct GroupLoad {
    group: Group,
    members: Vec<(MemberId, String)>,
    saved: SavedJobs,
    /// Reads the end of a time to live from a job's body.
    expires_at: fn(&[u8]) -> Option<i64>,
    stage: Stage,
}

/// The next work of a load.
#[derive(Clone, Copy)]
enum Stage {
    Jobs,
    /// Gives the enqueued jobs from this offset on their names.
    Names(Offset),
    /// Lets the jobs wait, because the group has no members that could claim them.
    Queues,
    /// Reads the times to live from this arrival on.
    Expiries(Option<Key<Job>>),
}

/// The jobs of an ended group, whose memory is not free yet.
pub(crate) struct EndedJobs {
    /// Each item frees one entry of a table.
    entries: Box<dyn Iterator<Item = ()> + Send + Sync>,
    /// The node's budget counts these bytes until the last entry is free.
    pub(crate) heap_bytes: usize,
}

impl GroupLoad {
    /// [`Group::take_over`] describes the arguments.
    pub(crate) fn new(
        clock: Clock,
        epoch: Epoch,
        roster: Roster,
        progress: impl IntoIterator<Item = (VBucketId, Progress)>,
        backlog: &[BacklogRecord],
        expires_at: fn(&[u8]) -> Option<i64>,
    ) -> Self {
        let mut group = Group::new(clock, epoch, roster.options);
        group.subscriptions = roster.subscriptions;
        group.progress = ProgressStore::restore(clock, roster.timeline, progress, &mut group.jobs, &mut group.stats);
        let saved = SavedJobs::new(backlog, &mut group.progress);
        Self { group, members: roster.members, saved, expires_at, stage: Stage::Jobs }
    }

    /// Visits about `visits_max` jobs, or one chunk. Returns whether the group is complete.
    pub(crate) fn step(&mut self, clock: Clock, visits_max: usize) -> Result<bool, RecordError> {
        self.group.clock = Clock { unix_ns: self.group.clock.unix_ns_at(clock.now), ..clock };
        let mut left = visits_max;
        while left > 0 {
            let Some(visits) = self.advance()? else { return Ok(true) };
            left = left.saturating_sub(visits);
        }
        Ok(false)
    }

    /// Returns the complete group. The time for its members to rejoin begins now.
    pub(crate) fn finish(self) -> Group {
        let Self { mut group, members, .. } = self;
        group.pace = Pace::inherited(group.clock.now, group.options.rate);
        group.members.await_rejoins(group.clock.now, members);
        group
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.group.heap_bytes() + self.saved.heap_bytes()
    }

    /// Ends the load, and returns the jobs that it has built so far.
    pub(crate) fn abandon(self) -> EndedJobs {
        let heap_bytes = self.heap_bytes();
        EndedJobs { entries: Box::new(self.group.jobs.into_drops().chain(self.saved.into_drops())), heap_bytes }
    }

    /// Handles one job or chunk, or begins the next stage. Returns the number of visited jobs, or `None` at the end.
    fn advance(&mut self) -> Result<Option<usize>, RecordError> {
        let group = &mut self.group;
        self.stage = match self.stage {
            Stage::Jobs => match self.saved.advance(&mut group.progress, &mut group.jobs)? {
                Some(visits) => return Ok(Some(visits)),
                None => Stage::Names(Offset::ZERO),
            },
            Stage::Names(from) => {
                let next = group.progress.jobs_from(ENQUEUED, from).next();
                match next.filter(|_| !group.progress.is_log(ENQUEUED)) {
                    Some(key) => {
                        let offset = group.jobs[key].offset;
                        names::restore(&mut group.life(), key);
                        Stage::Names(offset.plus(1))
                    }
                    None if self.members.is_empty() => Stage::Queues,
                    None => Stage::Expiries(group.jobs.first_arrival()),
                }
            }
            Stage::Queues => {
                take_over::queue_unclaimed(&mut group.life(), 1);
                if group.members.is_queueing() { Stage::Queues } else { Stage::Expiries(group.jobs.first_arrival()) }
            }
            Stage::Expiries(Some(key)) => {
                if let Some(cluster_ns) = group.jobs[key].body.as_deref().and_then(self.expires_at) {
                    group.jobs.set_expiry(key, cluster_ns);
                }
                Stage::Expiries(group.jobs.next_arrival(key))
            }
            Stage::Expiries(None) => return Ok(None),
        };
        Ok(Some(1))
    }
}

impl Group {
    /// Takes the jobs out of an ended group, unless one step can free them. The caller must drop the group next.
    pub(crate) fn take_ended_jobs(&mut self) -> Option<EndedJobs> {
        if self.jobs.len() <= self.jobs.step_visits() {
            return None;
        }
        let heap_bytes = self.heap_bytes();
        Some(EndedJobs { entries: Box::new(std::mem::take(&mut self.jobs).into_drops()), heap_bytes })
    }
}

impl EndedJobs {
    /// Frees up to `entries_max` entries. Returns whether all are free.
    pub(crate) fn free(&mut self, entries_max: usize) -> bool {
        self.entries.by_ref().take(entries_max).count() < entries_max
    }
}
