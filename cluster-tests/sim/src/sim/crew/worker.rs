//! One process of the crew. Its handlers share an event loop, so a job that kills or blocks the process stops all of them.

use std::time::Duration;

use broky_group::MemberId;
use broky_proto::id::Offset;
use broky_proto::time::Timestamp;
use broky_proto::v1::SettleKind;

use super::coverage::Case;
use super::link::{Handle, Link, Protocol};
use super::{Crew, Nature, Terms};
use crate::sim::rng::Rng;
use crate::sim::world::World;

/// The mean times for a job, and for the restart of a process.
const WORK: Duration = Duration::from_millis(300);
const RESTART: Duration = Duration::from_millis(300);

pub(super) struct Worker {
    pub(super) id: MemberId,
    pub(super) link: Link,
    pub(super) handlers: u32,
    pub(super) runs: Vec<Run>,
    pub(super) extend_at: Timestamp,
    /// Whether the worker takes no further job, and leaves after its present ones.
    pub(super) is_stopping: bool,
    /// A plain HTTP worker leaves the time limit to the group.
    knows_time_limit: bool,
    /// The process does nothing before this time. Its calls stay open.
    frozen_until: Timestamp,
}

pub(super) struct Run {
    pub(super) job: Offset,
    pub(super) handle: Handle,
    pub(super) nature: Nature,
    /// When the nature takes effect.
    end: Timestamp,
}

impl Worker {
    pub(super) fn new(protocol: Protocol, terms: Terms, rng: &mut Rng) -> Self {
        let id = MemberId(rng.next().max(1));
        let handlers = rng.pick(if terms.is_fair { &[2, 3, 8] } else { &[6, 16, 100] }).unwrap();
        Self {
            id,
            link: Link::new(protocol, terms, id, handlers),
            handlers,
            runs: Vec::new(),
            extend_at: Timestamp::default(),
            is_stopping: false,
            knows_time_limit: rng.chance(500),
            frozen_until: Timestamp::default(),
        }
    }

    pub(super) fn free_handlers(&self) -> u32 {
        if self.is_stopping { 0 } else { self.handlers.saturating_sub(u32::try_from(self.runs.len()).unwrap()) }
    }

    fn is_stuck(&self) -> bool {
        self.free_handlers() == 0 && self.runs.iter().all(|run| run.end == Timestamp(u64::MAX))
    }
}

impl World {
    pub(super) fn step_crew_worker(&mut self, at: usize) {
        if self.is_frozen(at) {
            return;
        }
        self.read_crew_responses(at);
        self.finish_runs(at);
        if self.is_frozen(at) {
            return;
        }
        self.extend_runs(at);
        self.send_crew_requests(at);
        let this = &mut self.crew.workers[at];
        // An operator restarts a plain worker whose handlers all hang for ever. It may be the only worker.
        this.is_stopping |= self.nemesis.is_calm && this.link.protocol == Protocol::Stream && this.is_stuck();
        if self.nemesis.is_calm || !self.crew.has_accidents {
            return;
        }
        match self.crew.rng.below(1_000) {
            0..4 => self.kill_crew_worker(at, None),
            4..8 => self.freeze(at, None),
            8..12 => self.crew.workers[at].is_stopping = true,
            _ => {}
        }
    }

    pub(super) fn begin_run(&mut self, at: usize, job: Offset, nature: Nature, handle: Handle) {
        let now = self.now();
        let Crew { workers, terms, rng, .. } = &mut self.crew;
        let this = &mut workers[at];
        let end = match terms.time_limit {
            Some(limit) if nature == Nature::Hangs && this.knows_time_limit => now.plus(limit),
            Some(_) if nature == Nature::Hangs => Timestamp(u64::MAX),
            None if rng.chance(50) => now.plus(rng.around(terms.deadline)),
            Some(_) | None => now.plus(rng.around(WORK)),
        };
        self.output.trace.say(now, || format!("{:?} of the crew begins {job}: {nature:?}", this.id));
        this.runs.push(Run { job, handle, nature, end });
    }

    /// Replaces a process. Its calls end.
    pub(super) fn restart_crew_worker(&mut self, at: usize) {
        let now = self.now();
        let Crew { workers, calls, terms, rng, .. } = &mut self.crew;
        let this = &mut workers[at];
        calls.iter_mut().for_each(|call| _ = call.owner.take_if(|owner| *owner == this.id));
        *this = Worker { frozen_until: now.plus(rng.around(RESTART)), ..Worker::new(this.link.protocol, *terms, rng) };
    }

    fn is_frozen(&self, at: usize) -> bool {
        self.now() < self.crew.workers[at].frozen_until
    }

    fn finish_runs(&mut self, at: usize) {
        let now = self.now();
        let instant = self.crew.instant(now);
        let this = &mut self.crew.workers[at];
        while let Some(index) = this.runs.iter().position(|run| run.end <= now) {
            let job = this.runs[index].job;
            let kind = match this.runs[index].nature {
                Nature::Healthy => {
                    self.crew.rules.note_success(job);
                    SettleKind::Ack
                }
                Nature::Fails | Nature::Hangs => SettleKind::Nack,
                Nature::Kills => return self.kill_crew_worker(at, Some(job)),
                Nature::Blocks => {
                    this.runs[index].nature = Nature::Healthy;
                    return self.freeze(at, Some(job));
                }
            };
            this.link.settle(&this.runs.remove(index), kind, instant);
        }
    }

    fn extend_runs(&mut self, at: usize) {
        let now = self.now();
        let instant = self.crew.instant(now);
        let this = &mut self.crew.workers[at];
        if this.extend_at <= now {
            this.extend_at = now.plus(self.crew.terms.deadline / 3);
            this.runs.iter().for_each(|run| this.link.settle(run, SettleKind::Extend, instant));
        }
    }

    fn kill_crew_worker(&mut self, at: usize, cause: Option<Offset>) {
        self.note_halt(at, Case::Kill, cause);
        self.restart_crew_worker(at);
    }

    fn freeze(&mut self, at: usize, cause: Option<Offset>) {
        self.note_halt(at, Case::Freeze, cause);
        let deadline = self.crew.terms.deadline;
        self.crew.workers[at].frozen_until = self.now().plus(self.crew.rng.within(deadline, 3 * deadline));
    }

    fn note_halt(&mut self, at: usize, case: Case, cause: Option<Offset>) {
        let Worker { id, runs, .. } = &self.crew.workers[at];
        self.output.trace.say(self.schedule.now(), || format!("{id:?} of the crew: {case:?} by {cause:?}"));
        self.checks.coverage.crew.count(case);
        self.crew.rules.note_halt(*id, cause, &runs.iter().map(|run| run.job).collect::<Vec<_>>());
    }
}
