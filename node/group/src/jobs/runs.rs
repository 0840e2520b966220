//! The facts about schedules that no single job has: their replaced runs, and their time zones.
//!
//! **Invariant:** a run is not due while a worker may have a replaced run with its name. Both jobs are stored, so the next
//! coordinator finds that relation again.

use std::collections::BTreeMap;

use super::{Job, Jobs, Naming, State, Wait};
use crate::members::Members;
use crate::pool::Key;
use crate::schedule::Zones;

#[derive(Default)]
pub(super) struct Runs {
    /// The names of the replaced runs.
    replaced: Counts,
    /// The zones of the runs that hold a name.
    pub(super) used_zones: Counts,
    zones: Zones,
}

/// How often each text occurs.
#[derive(Default)]
pub(super) struct Counts(BTreeMap<Vec<u8>, usize>);

impl Jobs {
    pub(crate) fn zones(&self) -> &Zones {
        &self.runs.zones
    }

    pub(crate) fn set_zones(&mut self, zones: Zones) {
        self.runs.zones = zones;
    }

    /// The zone of a schedule that this node does not know.
    pub(crate) fn missing_zone(&self) -> Option<&str> {
        self.runs.used_zones.0.keys().flat_map(|zone| str::from_utf8(zone)).find(|zone| !self.zones().contains(zone))
    }

    /// Call this once for each job with [`Naming::Replaced`].
    pub(crate) fn note_replaced(&mut self, key: Key<Job>) {
        if let Some(name) = self.all[key].schedule_name() {
            self.runs.replaced.add(name);
        }
    }

    /// Call this when a replaced job leaves or dies. The next run of its schedule can then become due.
    pub(super) fn end_replaced(&mut self, key: Key<Job>, members: &mut Members) {
        let Some(name) = self.all[key].schedule_name() else { return };
        self.runs.replaced.subtract(name);
        if let Some(next) = self.holder_of(name)
            && let State::Scheduled { due_ns, wait: Wait::EarlierRun } = self.all[next].state
        {
            self.set_state(next, State::Scheduled { due_ns, wait: Wait::Delay }, members);
        }
    }

    /// Whether a job is a run that must wait for a replaced one.
    pub(crate) fn has_earlier_run(&self, key: Key<Job>) -> bool {
        let job = &self.all[key];
        let replaced = &self.runs.replaced.0;
        !replaced.is_empty()
            && job.naming == Naming::Holder
            && job.schedule_name().is_some_and(|name| replaced.contains_key(name))
    }

    pub(super) fn check_runs(&self) {
        let replaced = self.all.iter().filter(|(_, job)| job.naming == Naming::Replaced && job.label().has_schedule);
        assert_eq!(replaced.count(), self.runs.replaced.0.values().sum::<usize>(), "each replaced run is counted");
        for (key, job) in self.all.iter() {
            let is_blocked = matches!(job.state, State::Scheduled { wait: Wait::EarlierRun, .. });
            assert!(!is_blocked || self.has_earlier_run(key), "job {} waits for no run", job.offset);
        }
    }
}

impl Job {
    fn schedule_name(&self) -> Option<&[u8]> {
        let label = self.label();
        label.name.filter(|_| label.has_schedule)
    }
}

impl Counts {
    pub(super) fn add(&mut self, text: &[u8]) {
        *self.0.entry(text.to_vec()).or_default() += 1;
    }

    pub(super) fn subtract(&mut self, text: &[u8]) {
        match self.0.get_mut(text) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.0.remove(text)),
        }
    }
}
