//! Compares the jobs of a coordinator before and after each step, and judges each change by its cause.

use std::collections::BTreeMap;

use broky_group::{Glance, Group, GroupName, Held, MemberId, REJOIN_MAX, Seek, Step};
use broky_proto::id::Epoch;
use broky_proto::job::ENQUEUED;
use broky_proto::time::Timestamp;
use broky_proto::v1::{JobState, SettleKind};
use broky_ring::map::ClusterMap;

use super::coverage::{Case, DeskCoverage};
use super::exits::{Backlog, Exit, Job, Stage};
use super::ledger::{Facts, Owed};
use super::operator::JOB_BYTES_MAX;
use super::queue::{NAMES, Queue};
use super::{Desk, Place, Purpose, number_in};
use crate::sim::checks::Broken;
use crate::sim::worker::WorkerId;

/// The surroundings of a step.
pub(in crate::sim) struct Scene<'a> {
    pub(in crate::sim) at: WorkerId,
    /// The time of the simulation, and the time on the node's own clock.
    pub(in crate::sim) time: Timestamp,
    pub(in crate::sim) node_time: Timestamp,
    /// No node may treat a later time as passed.
    pub(in crate::sim) horizon: Timestamp,
    pub(in crate::sim) map: &'a ClusterMap,
    pub(in crate::sim) coverage: &'a mut DeskCoverage,
}

/// A group at one coordinator, after its latest step.
#[derive(Default)]
pub(super) struct View {
    pub(super) epoch: Epoch,
    /// Sorted by their places.
    pub(super) jobs: Vec<Glance>,
    pub(super) is_paused: bool,
    /// Whether the backlog exceeds its limit by a quarter.
    pub(super) is_overfull: bool,
    pub(super) has_sent_late: bool,
    /// The members whose calls were cut, each with the time of that.
    pub(super) cuts: BTreeMap<MemberId, Timestamp>,
    backlog_bytes: usize,
    /// The jobs that have come since the last flush.
    arrivals: Vec<Job>,
    /// The newly saved jobs, each with the number of its batch.
    saving: Vec<(u64, Place)>,
    has_outlived_idle: bool,
}

/// One step of one coordinator.
struct Judge<'a, 'b> {
    queue: &'a mut Queue,
    view: &'a mut View,
    scene: &'a mut Scene<'b>,
    step: &'a Step<'a>,
    group: &'a Group,
    /// Whether an open call at this coordinator may take a name from its holder.
    has_order_for: &'a dyn Fn(&str) -> bool,
}

impl Desk {
    /// Checks a step of one of the groups.
    pub(in crate::sim) fn observe(
        &mut self,
        scene: &mut Scene<'_>,
        name: &GroupName,
        step: &Step<'_>,
        group: &Group,
    ) -> Result<(), Broken> {
        let number = number_in(name.as_str().as_bytes());
        let queue = &mut self.queues[number];
        match step {
            Step::Message(new)
                if new.stored_at < group.timeline().skips_before && !group.is_unsettled(new.vbucket, new.offset) =>
            {
                queue.ledger.lose_from_log(|place| place == (new.vbucket, new.offset));
                return Ok(());
            }
            // The end of the history is a part of the flush.
            Step::Message(_) | Step::Cursor(..) | Step::HistoryEnded => return Ok(()),
            _ => {}
        }
        let at = scene.at;
        let has_order_for = |name: &str| {
            let mut here = self.calls.iter().filter(|call| call.to.0 == at && call.queue == number);
            here.any(|call| matches!(call.purpose, Purpose::Order(_, Some(taken)) if taken == name))
        };
        let known = queue.views.remove(&at.node).filter(|_| !matches!(step, Step::Started(_)));
        let mut view = known.unwrap_or_else(|| View { epoch: group.epoch(), ..View::default() });
        let mut judge = Judge { queue, view: &mut view, scene, step, group, has_order_for: &has_order_for };
        let mut sound = judge.follow();
        if number == NAMES && matches!(step, Step::Started(_) | Step::Flushed(_)) && judge.is_current() {
            sound = sound.and_then(|()| self.schedules.iter().try_for_each(|it| it.check_alive(queue, &view)));
        }
        queue.views.insert(at.node, view);
        sound.map_err(|(rule, words)| (rule, format!("group {name} at {at}: {words}")))
    }
}

impl View {
    pub(super) fn find(&self, place: Place) -> Option<&Glance> {
        find(&self.jobs, place)
    }
}

impl Judge<'_, '_> {
    fn follow(&mut self) -> Result<(), Broken> {
        self.note_commits()?;
        if !self.group.glances().eq(self.view.jobs.iter().copied()) {
            let before = std::mem::replace(&mut self.view.jobs, self.group.glances().collect());
            self.note_present(&before)?;
            self.check_exits(&before)?;
            self.check_names()?;
        }
        self.view.backlog_bytes = self.group.backlog_bytes();
        self.view.is_paused = !self.group.wants_more();
        self.view.is_overfull = self.view.backlog_bytes >= self.group.backlog_bytes_max().saturating_mul(5) / 4;
        match self.step {
            Step::Started(records) => return self.check_start(records.iter().any(|record| record.name == "roster")),
            Step::Ended => return Err(("jobs stay", "a group without `idle_ms` ends".to_owned())),
            Step::Gap(vbucket, range) => {
                self.queue.ledger.lose_from_log(|(id, offset)| id == *vbucket && range.contains(&offset))
            }
            Step::Sought(seek) => {
                let is_passed = |(id, offset): Place| seek.positions.get(&id).is_some_and(|(_, next)| offset < *next);
                self.queue.ledger.lose_from_log(|place| is_passed(place) && self.view.find(place).is_none());
                self.note_rewound(seek);
                self.count_parked(Case::KeptBySeek);
            }
            Step::Joined(member, _) => {
                let has_jobs = self.view.jobs.iter().any(|job| job.holder == Some(*member));
                self.scene.coverage.count_if(Case::KeptAfterCut, self.view.cuts.remove(member).is_some() && has_jobs);
            }
            Step::Flushed(_) => {
                self.view.arrivals.clear();
                let is_overdue =
                    self.group.idle_for(self.scene.node_time).is_some_and(|idle| idle > 2 * self.queue.idle_max);
                let was_overdue = std::mem::replace(&mut self.view.has_outlived_idle, is_overdue);
                self.scene.coverage.count_if(Case::IdleStay, is_overdue && !was_overdue);
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether the newest map names this coordinator.
    fn is_current(&self) -> bool {
        self.scene.map.vbucket(self.queue.vbucket).is_some_and(|vbucket| vbucket.epoch == self.view.epoch)
    }

    fn job(&self, glance: &Glance) -> Job {
        Job::new(
            *glance,
            self.queue.ledger.facts.get(&place_of(glance)).copied().unwrap_or_default(),
            self.scene.horizon,
        )
    }

    fn jobs(&self) -> Vec<Job> {
        self.view.jobs.iter().map(|glance| self.job(glance)).collect()
    }

    fn count_parked(&mut self, case: Case) {
        for job in self.jobs() {
            self.scene.coverage.count_if(case, matches!(job.stage, Stage::Scheduled | Stage::Dead));
        }
    }

    /// Lets the group owe the jobs whose chunks are committed.
    fn note_commits(&mut self) -> Result<(), Broken> {
        let committed = self.group.batches().1;
        let saved: Vec<_> = self.view.saving.extract_if(.., |(batch, _)| *batch <= committed).collect();
        for (_, place) in saved {
            if self.is_current()
                && self.view.find(place).is_some_and(|job| job.is_saved && !job.is_replaced && !job.has_succeeded)
            {
                self.queue.ledger.check_saved(place)?;
            }
        }
        Ok(())
    }

    /// Handles the jobs that a seek has kept for their state, and that the group will pass in the log. A failover before the seek's
    /// batch is complete can undo that state. The next coordinator then reads the job from the log.
    fn note_rewound(&mut self, seek: &Seek) {
        for place @ (id, offset) in self.view.jobs.iter().map(place_of) {
            let ledger = &mut self.queue.ledger;
            let is_ahead = seek.positions.get(&id).is_some_and(|(_, next)| offset >= *next);
            if is_ahead && ledger.owed.get(&place) == Some(&Owed::Records) && !ledger.facts[&place].has_delay {
                ledger.owed.insert(place, Owed::Log);
                self.view.saving.push((self.group.batches().0 + 1, place));
            }
        }
    }

    /// Handles the jobs that are new or have changed.
    fn note_present(&mut self, before: &[Glance]) -> Result<(), Broken> {
        for index in 0..self.view.jobs.len() {
            let new = self.view.jobs[index];
            let place = place_of(&new);
            let old = find(before, place);
            if old == Some(&new) {
                continue;
            }
            let ledger = &mut self.queue.ledger;
            if new.vbucket == ENQUEUED && !ledger.facts.contains_key(&place) {
                let message = self.group.enqueued_job(new.offset).and_then(|job| job.message).unwrap();
                ledger.facts.insert(place, Facts::of(&message));
                ledger.owed.insert(place, Owed::Offered);
            }
            ledger.facts.entry(place).and_modify(|facts| facts.was_dead |= new.state == JobState::Dead);
            if new.is_replaced || new.has_succeeded {
                ledger.owed.remove(&place);
            }
            let job = self.job(&new);
            if new.has_body && old.is_none_or(|old| !old.has_body) {
                self.view.arrivals.push(job);
            }
            if new.has_body && new.is_saved && old.is_none_or(|old| !old.is_saved) {
                let batch = self.group.batches().0 + u64::from(self.group.is_preparing());
                // Until a coordinator has committed a batch, an uncommitted removal of its predecessor can still win.
                self.view.saving.push((batch.max(1), place));
            }
            if new.is_replaced && old.is_some_and(|old| !old.is_replaced) && !self.is_ordered(&job) {
                return Err(("exits", format!("no request has replaced {job:?}")));
            }
            if new.has_succeeded && old.is_some_and(|old| !old.has_succeeded) && self.acked_by(place).is_none() {
                return Err(("exits", format!("no worker has acknowledged {job:?}")));
            }
            if old.is_none_or(|old| old.state == JobState::Delayed) && !matches!(self.step, Step::Started(_)) {
                self.check_overlap(&job)?;
            }
            if let Some(member) = old.and_then(|old| old.holder).filter(|member| new.holder != Some(*member)) {
                self.check_taken_back(member, &job)?;
            }
        }
        Ok(())
    }

    /// Checks that no run becomes due while a worker has a replaced run of its schedule. An operator may retry a dead one.
    fn check_overlap(&self, job: &Job) -> Result<(), Broken> {
        let is_due = !job.glance.is_unread && matches!(job.glance.state, JobState::Waiting | JobState::Running);
        if job.facts.run.is_none() || job.facts.was_dead || !is_due {
            return Ok(());
        }
        let mut held = self.view.jobs.iter().filter(|it| it.is_replaced && it.state == JobState::Running);
        let earlier = held.find(|it| it.offset < job.glance.offset && self.job(it).facts.name == job.facts.name);
        earlier.map_or(Ok(()), |earlier| Err(("schedule", format!("{job:?} overlaps with {earlier:?}"))))
    }

    /// Checks that a member loses a job only by its own doing, by a seek, or after its time to return.
    fn check_taken_back(&self, member: MemberId, job: &Job) -> Result<(), Broken> {
        let place = place_of(&job.glance);
        // The monotonic clock of a node can be fast by 2 %.
        let is_late = |cut: &Timestamp| self.scene.time.since(*cut).mul_f64(1.03) >= REJOIN_MAX;
        let is_allowed = match self.step {
            Step::Settled(from, _, vbucket, offset) => (from.member, (*vbucket, *offset)) == (member, place),
            Step::Returned(id, vbucket, offset) => (*id, (*vbucket, *offset)) == (member, place),
            Step::Joined(id, held) => *id == member && !held.iter().any(|it: &Held| (it.vbucket, it.offset) == place),
            Step::Left(id, begun) => {
                *id == member
                    && self.view.cuts.get(id).map_or(begun.is_some(), |cut| is_late(cut) || !self.queue.is_patient)
            }
            Step::TimedOut => !self.queue.is_patient,
            Step::Sought(_) => true,
            _ => false,
        };
        if is_allowed {
            Ok(())
        } else {
            Err(("member keeps its jobs", format!("{member:?} loses {job:?} at {:?}", self.step)))
        }
    }

    fn check_exits(&mut self, before: &[Glance]) -> Result<(), Broken> {
        let gone: Vec<_> =
            before.iter().filter(|old| self.view.find(place_of(old)).is_none()).map(|old| self.job(old)).collect();
        for job in gone {
            let exit = self.exit_of(&job);
            job.check_exit(exit)?;
            match exit {
                Exit::Acked => self.scene.coverage.count(Case::Acked),
                Exit::AckedLate => self.check_late_exit(&job)?,
                Exit::Deleted if job.facts.deletion == Some(true) => self.scene.coverage.count(Case::DeletedFromWorker),
                Exit::Deleted => self.scene.coverage.count(Case::Deleted),
                Exit::Replaced | Exit::NextRun => self.scene.coverage.count(Case::Replaced),
                Exit::Sought | Exit::Restarted => self.scene.coverage.count(Case::Sought),
                Exit::Dropped => self.check_dropped(&job)?,
                // Only a gap excuses the job.
                Exit::Lost => continue,
            }
            self.queue.ledger.owed.remove(&place_of(&job.glance));
        }
        Ok(())
    }

    /// Checks that a late ack waits for the present run, if a successor must not overlap with that run.
    fn check_late_exit(&self, job: &Job) -> Result<(), Broken> {
        let holder = job.glance.holder.filter(|_| self.queue.is_ordered || job.facts.run.is_some());
        holder.map_or(Ok(()), |holder| self.check_taken_back(holder, job))
    }

    /// The member that acknowledges a job in this step.
    fn acked_by(&self, place: Place) -> Option<MemberId> {
        match self.step {
            Step::Settled(from, SettleKind::Ack, vbucket, offset) if (*vbucket, *offset) == place => Some(from.member),
            _ => None,
        }
    }

    fn exit_of(&self, job: &Job) -> Exit {
        let place = place_of(&job.glance);
        let acked_by = self.acked_by(place);
        match self.step {
            _ if acked_by.is_some() && acked_by == job.glance.holder => Exit::Acked,
            _ if acked_by.is_some() || job.glance.has_succeeded => Exit::AckedLate,
            _ if job.glance.is_replaced => Exit::Replaced,
            Step::Sought(seek) => match seek.keeps_from {
                Some(from) if job.facts.stored_at < from => Exit::Sought,
                // No log has an enqueued job.
                Some(_) if place.0 == ENQUEUED => Exit::Lost,
                Some(_) | None => Exit::Restarted,
            },
            Step::Flushed(_) if job.facts.deletion.is_some() => Exit::Deleted,
            _ if self.has_given_way(job) => Exit::NextRun,
            _ if self.is_ordered(job) || self.has_earlier_successor(job) => Exit::Replaced,
            Step::Flushed(_) => Exit::Dropped,
            _ => Exit::Lost,
        }
    }

    fn is_ordered(&self, job: &Job) -> bool {
        job.facts.name.is_some_and(self.has_order_for)
    }

    fn has_given_way(&self, job: &Job) -> bool {
        let is_next = |other: &Glance| other.offset > job.glance.offset && self.job(other).facts.name == job.facts.name;
        let has_cause = job.stage == Stage::Running || job.stage == Stage::Dead && self.is_full();
        job.facts.run.is_some() && has_cause && self.view.jobs.iter().any(is_next)
    }

    /// Whether a run with the same content has an earlier due time: that of a returned run, or after a step of the clocks.
    fn has_earlier_successor(&self, job: &Job) -> bool {
        let Some((content, due_ms)) = job.facts.run else { return false };
        let is_earlier = |other: &Glance| self.job(other).facts.run.is_some_and(|it| it.0 == content && it.1 < due_ms);
        self.view.jobs.iter().filter(|other| other.offset > job.glance.offset).any(is_earlier)
    }

    fn is_full(&self) -> bool {
        self.group.backlog_bytes() + JOB_BYTES_MAX > self.group.backlog_bytes_max()
    }

    fn check_dropped(&mut self, job: &Job) -> Result<(), Broken> {
        let jobs = self.jobs();
        let was_over_own_limit = self.view.backlog_bytes > self.queue.own_limit_bytes;
        let coverage = &mut *self.scene.coverage;
        coverage.count(match job.stage {
            Stage::Dead => Case::DroppedDead,
            Stage::Scheduled => Case::DroppedScheduled,
            Stage::Unread | Stage::Delayed | Stage::Waiting | Stage::Running => Case::DroppedWaiting,
        });
        coverage.count_if(
            Case::SparedByNeighbours,
            !was_over_own_limit && jobs.iter().any(|it| it.stage == Stage::Scheduled),
        );
        let may_drop = self.queue.drops && self.is_full();
        Backlog { jobs: &jobs, arrivals: &self.view.arrivals, may_drop, was_over_own_limit }.check_dropped(job)
    }

    /// Checks that no name has two waiting jobs. A dead letter has given up its name, also when an operator retries it.
    fn check_names(&self) -> Result<(), Broken> {
        let is_waiting = |job: &&Glance| {
            let may_have_worker = job.is_unread && job.is_replaced;
            job.vbucket == ENQUEUED && matches!(job.state, JobState::Waiting | JobState::Delayed) && !may_have_worker
        };
        let mut waiting = BTreeMap::new();
        for job in self.view.jobs.iter().filter(is_waiting).map(|job| self.job(job)).filter(|job| !job.facts.was_dead) {
            if let Some(other) = job.facts.name.and_then(|name| waiting.insert(name, job)) {
                return Err(("one job a name", format!("{other:?} and {job:?} wait")));
            }
        }
        Ok(())
    }

    /// Checks that a new coordinator has each job that the records owe.
    fn check_start(&mut self, has_roster: bool) -> Result<(), Broken> {
        self.queue.epoch = self.queue.epoch.max(self.view.epoch);
        if !has_roster {
            self.queue.ledger.lose_from_log(|_| true);
        }
        if !self.is_current() {
            return Ok(());
        }
        if self.group.timeline().skips_before > 0 {
            self.count_parked(Case::KeptInReplay);
        }
        let ledger = &mut self.queue.ledger;
        // A dead letter frees its name. When a failover undoes the death, the next request for that name replaces the job.
        let may_be_replaced = |facts: &Facts| facts.name.is_some() && facts.was_dead;
        ledger.owed.retain(|place, _| self.view.find(*place).is_some() || !may_be_replaced(&ledger.facts[place]));
        let missing =
            ledger.owed.iter().find(|(place, owed)| **owed == Owed::Records && self.view.find(**place).is_none());
        missing.map_or(Ok(()), |(place, _)| {
            Err(("jobs stay", format!("the new coordinator lacks {place:?}: {:?}", ledger.facts[place])))
        })
    }
}

fn place_of(job: &Glance) -> Place {
    (job.vbucket, job.offset)
}

fn find(jobs: &[Glance], place: Place) -> Option<&Glance> {
    jobs.binary_search_by_key(&place, place_of).ok().map(|index| &jobs[index])
}
