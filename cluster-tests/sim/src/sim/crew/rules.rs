//! Compares the jobs of a coordinator before and after each step with the true events in the workers.
//!
//! A group cannot know every cause. It may blame a healthy job that is alone in a paused worker, whose extensions are lost, or
//! whose worker has no identity. So the rule for neighbours applies when a worker *halts* (dies or freezes), and the coordinator
//! has known the bad job there, or several running jobs. It applies until the coordinator hears that worker again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_group::{Glance, Group, MemberId, Step};
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{JobState, SettleKind};
use broky_ring::map::ClusterMap;

use super::coverage::{Case, CrewCoverage};
use super::fair::Turns;
use super::{Nature, Terms, name_of};
use crate::sim::checks::Broken;

/// A new job waits at most this long beside a free handler.
const WAIT_MAX: Duration = Duration::from_millis(300);
/// Further runs of one job are no progress.
const RUNS_MAX: u32 = 30;

pub(in crate::sim) struct Rules {
    terms: Terms,
    /// The vbucket with the records.
    pub(super) vbucket: VBucketId,
    jobs: BTreeMap<Offset, Facts>,
    /// The latest coordinator of each node.
    views: BTreeMap<usize, View>,
}

/// A job under all coordinators.
#[derive(Debug)]
struct Facts {
    nature: Nature,
    /// How often a coordinator has taken the job back.
    lost_runs: u32,
    has_succeeded: bool,
    /// Whether a taker has got the confirmation of its ack.
    is_confirmed: bool,
    /// Whether the group has lost records since the job came.
    may_return: bool,
}

/// The group at one coordinator, after its latest step.
#[derive(Default)]
struct View {
    epoch: Epoch,
    /// Sorted by their offsets.
    jobs: Vec<Glance>,
    heard_at: BTreeMap<MemberId, Timestamp>,
    /// The halted workers whose healthy jobs must use no attempt.
    halted: BTreeSet<MemberId>,
    /// The worker from which the coordinator has last taken each job back.
    last_runners: BTreeMap<Offset, Option<MemberId>>,
    /// Since when a new job waits beside a free handler.
    stalled_since: Option<Timestamp>,
    turns: Turns,
}

/// One step of one coordinator.
struct Judge<'a> {
    terms: Terms,
    facts: &'a mut BTreeMap<Offset, Facts>,
    view: &'a mut View,
    /// The time on the node's own clock.
    now: Timestamp,
    group: &'a Group,
    coverage: &'a mut CrewCoverage,
}

impl Rules {
    pub(super) fn new(terms: Terms, vbucket: VBucketId) -> Self {
        Self { terms, vbucket, jobs: BTreeMap::new(), views: BTreeMap::new() }
    }

    /// Checks a step of the coordinator at a node, whose own clock shows `now`.
    pub(in crate::sim) fn observe(
        &mut self,
        (node, now): (usize, Timestamp),
        map: &ClusterMap,
        step: &Step<'_>,
        group: &Group,
        coverage: &mut CrewCoverage,
    ) -> Result<(), Broken> {
        let view = self.views.entry(node).or_default();
        if let Step::Started(_) = step {
            *view = View { epoch: group.epoch(), ..View::default() };
        }
        let mut judge = Judge { terms: self.terms, facts: &mut self.jobs, view, now, group, coverage };
        judge.follow(step)?;
        let is_current = map.vbucket(self.vbucket).is_some_and(|it| it.epoch == group.epoch());
        if is_current && matches!(step, Step::Flushed(_)) { judge.check_confirmed() } else { Ok(()) }
    }

    /// Notes that a vbucket has lost all its copies.
    pub(in crate::sim) fn lose(&mut self, vbucket: VBucketId) {
        self.jobs.values_mut().for_each(|job| job.may_return |= vbucket == self.vbucket);
    }

    /// Grows while jobs approach their ends.
    pub(in crate::sim) fn progress(&self) -> u64 {
        self.jobs.values().map(|job| u64::from(job.lost_runs.min(RUNS_MAX)) + u64::from(job.has_succeeded)).sum()
    }

    /// One job that is neither done nor dead.
    pub(in crate::sim) fn unrest(&self, map: &ClusterMap) -> Option<Broken> {
        let epoch = map.vbucket(self.vbucket).filter(|_| !self.jobs.is_empty())?.epoch;
        let Some(view) = self.views.values().find(|view| view.epoch == epoch) else {
            return Some(("all jobs end", "the group of the crew does not run".to_owned()));
        };
        let job = view.jobs.iter().find(|job| job.state != JobState::Dead)?;
        Some(("all jobs end", format!("the crew still has {job:?}: {:?}", self.jobs.get(&job.offset))))
    }

    pub(super) fn note_success(&mut self, job: Offset) {
        self.jobs.get_mut(&job).unwrap().has_succeeded = true;
    }

    pub(super) fn note_confirmed(&mut self, job: Offset) {
        self.jobs.get_mut(&job).unwrap().is_confirmed = true;
    }

    /// Notes that a worker dies or freezes while it runs some jobs.
    pub(super) fn note_halt(&mut self, worker: MemberId, cause: Option<Offset>, running: &[Offset]) {
        for view in self.views.values_mut() {
            let is_known = |job: Offset| find(&view.jobs, job).is_some_and(|job| job.runner == Some(worker));
            let known: BTreeSet<_> = running.iter().filter(|job| is_known(**job)).collect();
            if cause.is_some_and(is_known) || known.len() > 1 {
                view.halted.insert(worker);
            }
        }
    }
}

impl Judge<'_> {
    fn follow(&mut self, step: &Step<'_>) -> Result<(), Broken> {
        let before = std::mem::replace(&mut self.view.jobs, self.group.glances().filter(|it| it.has_body).collect());
        match step {
            Step::Settled(from, kind, _, job) if from.epoch == self.view.epoch => {
                self.hear(from.member);
                let was_runner = find(&before, *job).is_some_and(|job| job.runner == Some(from.member))
                    || self.view.last_runners.get(job) == Some(&Some(from.member));
                if *kind == SettleKind::Ack && was_runner {
                    self.check_acked(*job)?;
                }
            }
            Step::Receipt(taker, SettleKind::Ack, lease) => {
                let runs_again = find(&self.view.jobs, lease.offset).is_some_and(|job| job.state == JobState::Running);
                if *taker != broky_group::ANONYMOUS || !runs_again {
                    self.check_acked(lease.offset)?;
                }
            }
            Step::TakerHeard(member) | Step::Joined(member, _) => self.hear(*member),
            _ => {}
        }
        if before != self.view.jobs {
            self.note_new_jobs();
            before.iter().try_for_each(|old| self.check_change(old, step))?;
        }
        if self.terms.is_fair {
            self.check_turns(&before, step)?;
        }
        if matches!(step, Step::Flushed(_)) && !self.terms.is_ordered { self.check_free_handlers() } else { Ok(()) }
    }

    fn check_turns(&mut self, before: &[Glance], step: &Step<'_>) -> Result<(), Broken> {
        let may_be_suspect = |job: &Glance| self.facts.get(&job.offset).is_some_and(|facts| facts.lost_runs > 1);
        if matches!(step, Step::Started(_) | Step::Updated) {
            self.view.turns.read_option(self.group, may_be_suspect);
        }
        let before_flush = matches!(step, Step::Flushed(_)).then_some(before);
        self.view.turns.follow(before_flush, &self.view.jobs, may_be_suspect, self.coverage)
    }

    fn hear(&mut self, member: MemberId) {
        self.view.heard_at.insert(member, self.now);
        self.view.halted.remove(&member);
    }

    fn note_new_jobs(&mut self) {
        for job in &self.view.jobs {
            self.facts.entry(job.offset).or_insert_with(|| {
                let nature = Nature::of(&self.group.enqueued_job(job.offset).unwrap().message.unwrap().payload);
                Facts { nature, lost_runs: 0, has_succeeded: false, is_confirmed: false, may_return: false }
            });
        }
    }

    fn check_change(&mut self, old: &Glance, step: &Step<'_>) -> Result<(), Broken> {
        let new = find(&self.view.jobs, old.offset).copied();
        if new == Some(*old) {
            return Ok(());
        }
        let facts = self.facts.get_mut(&old.offset).unwrap();
        let Some(new) = new else {
            self.coverage.count(Case::Done);
            self.coverage.count_if(Case::LateSuccess, old.state != JobState::Running);
            self.coverage.count_if(Case::DeferredSuccess, old.has_succeeded);
            return require(facts.has_succeeded, "all jobs end", || format!("{old:?} leaves without a success"));
        };
        if old.state != JobState::Running || new.state == JobState::Running {
            return Ok(());
        }
        facts.lost_runs += 1;
        self.view.last_runners.insert(old.offset, old.runner);
        require(!old.has_succeeded, "success ends a job", || format!("{old:?} becomes {new:?}"))?;
        if facts.nature == Nature::Healthy {
            self.check_neighbour(old, &new, step)?;
        }
        if new.state == JobState::Dead { self.check_dead_letter(old, step) } else { Ok(()) }
    }

    /// Checks a healthy job that the coordinator has taken back.
    fn check_neighbour(&mut self, old: &Glance, new: &Glance, step: &Step<'_>) -> Result<(), Broken> {
        let Some(worker) = old.runner.filter(|worker| self.view.halted.contains(worker)) else { return Ok(()) };
        // Such a job was overdue before the halt.
        let silence = self.now.since(self.view.heard_at.get(&worker).copied().unwrap_or_default());
        let is_over_limit = self.group.enqueued_job(old.offset).unwrap().error.contains("time limit");
        let limit = self.terms.time_limit.filter(|_| is_over_limit);
        let silence_min = limit.unwrap_or(Duration::MAX).min(self.terms.deadline) / 2;
        if matches!(step, Step::TimedOut) && silence < silence_min {
            return Ok(());
        }
        self.coverage.count(if old.holder.is_some() { Case::SparedInStream } else { Case::SparedInTaker });
        require(new.failures <= old.failures && new.state != JobState::Dead, "neighbours", || {
            format!("the healthy job {} uses an attempt of {worker:?} at {step:?}, after {silence:?}", old.offset)
        })
    }

    fn check_dead_letter(&mut self, old: &Glance, step: &Step<'_>) -> Result<(), Broken> {
        let nature = self.facts[&old.offset].nature;
        self.coverage.count_if(Case::DeadKiller, nature == Nature::Kills);
        self.coverage.count_if(Case::DeadByTimeLimit, nature == Nature::Hangs);
        let job = self.group.enqueued_job(old.offset).unwrap();
        // The nacks of a stream have no reason here, so they keep an earlier failure.
        let worker = old.runner.filter(|_| !matches!(step, Step::Settled(_, SettleKind::Nack, ..)));
        let has_worker = worker.map_or(!job.failed_by.is_empty(), |worker| job.failed_by == name_of(worker));
        require(has_worker && !job.error.is_empty() && job.failed_at_ms > 0, "cause of death", || {
            format!("{old:?} becomes {job:?}")
        })
    }

    /// Checks a job after the ack of a worker that has run it. In an ordered or fair group, a later run must end first.
    fn check_acked(&self, job: Offset) -> Result<(), Broken> {
        let Some(job) = find(&self.view.jobs, job) else { return Ok(()) };
        let may_stay = job.is_unread
            || self.facts[&job.offset].may_return
            || (self.terms.is_ordered || self.terms.is_fair) && job.has_succeeded;
        require(may_stay, "success ends a job", || format!("{job:?} stays after its ack"))
    }

    fn check_confirmed(&self) -> Result<(), Broken> {
        let mut confirmed = self.view.jobs.iter().filter(|job| self.facts[&job.offset].is_confirmed);
        confirmed.try_for_each(|job| self.check_acked(job.offset))
    }

    /// Checks that no new job waits beside a member with credit. Only a job in its last steps of isolation may keep a member
    /// from other work. While such a job waits, the group may also reserve one member.
    fn check_free_handlers(&mut self) -> Result<(), Broken> {
        let jobs = &self.view.jobs;
        let lost_runs = |job: &Glance| self.facts[&job.offset].lost_runs;
        let may_run_alone =
            |job: &&Glance| lost_runs(job) >= if job.failures > 0 { 3 } else { (self.terms.max_attempts + 1).min(4) };
        let alone: Vec<_> = jobs.iter().filter(may_run_alone).collect();
        let reserved = usize::from(alone.iter().any(|job| job.state == JobState::Waiting));
        let ready = self.group.members().filter(|it| it.credit > 0 && !it.is_silent);
        let free = ready.filter(|it| alone.iter().all(|job| job.runner != Some(it.id))).nth(reserved);
        let waiting = || jobs.iter().filter(|job| job.state == JobState::Waiting);
        self.coverage.count_if(Case::BesideSuspects, free.is_some() && waiting().any(|job| lost_runs(job) > 1));
        let new =
            waiting().find(|job| lost_runs(job) == 0 && !job.is_unread && self.view.turns.has_free_place(job.token));
        let Some((free, new)) = free.zip(new) else {
            self.view.stalled_since = None;
            return Ok(());
        };
        let wait = self.now.since(*self.view.stalled_since.get_or_insert(self.now));
        require(wait <= WAIT_MAX, "free handlers work", || format!("job {} waits beside {free:?}", new.offset))
    }
}

pub(super) fn find(jobs: &[Glance], offset: Offset) -> Option<&Glance> {
    jobs.binary_search_by_key(&offset, |job| job.offset).ok().map(|index| &jobs[index])
}

pub(super) fn require(holds: bool, rule: &'static str, words: impl FnOnce() -> String) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err((rule, words())) }
}
