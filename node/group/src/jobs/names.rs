//! The names of enqueued jobs.
//!
//! **Invariant:** the latest job with a name *holds* that name, and no earlier one waits. An earlier job that a worker has is
//! *replaced*: it leaves when the worker gives it back. An earlier dead letter stays, without the name.
//!
//! A *memo* is an entry that holds a name until its time to live ends, and that no member gets. It continues the window of a
//! finished job, or has the response to the latest request of a caller. A memo is stored and counted like a job.

use std::collections::{BTreeMap, VecDeque};

use broky_proto::id::Offset;
use broky_proto::v1::JobOutcome;

use super::holders::Holders;
use super::{Exit, Job, Jobs};
use crate::clock::Clock;
use crate::members::Members;
use crate::pool::Key;

/// The memory of an entry of the index, besides its name.
const ENTRY_BYTES: usize = 64;
/// The name of a caller's memo begins with this byte. The name of a job is UTF-8, and cannot.
pub(crate) const CALLER_PREFIX: u8 = 0xff;

/// The relation of a job to its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Naming {
    /// The job has no name.
    None,
    Holder,
    /// The job is replaced or cancelled, and a worker may still have it.
    Replaced,
    /// The job is or was a dead letter, and has lost its name.
    Former,
}

#[derive(Default)]
pub(super) struct Names {
    holders: Holders,
    bytes: usize,
    /// The size of the callers' memos, as the limit of a backlog counts it.
    answer_bytes: usize,
    /// For the runs of schedules: the time of the latest delivery.
    begun: BTreeMap<Key<Job>, Clock>,
    /// The runs that have become dead letters, each with the number of the batch that stores that.
    dead_runs: VecDeque<(u64, Offset)>,
    /// The cancelled jobs for which a caller waits, each with its outcome once it has left.
    cancelled: BTreeMap<Offset, Option<JobOutcome>>,
}

impl Names {
    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.holders.into_drops()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes
    }
}

impl Job {
    /// The outcome of a cancellation that removes this job.
    pub(crate) fn outcome_of_cancel(&self) -> JobOutcome {
        if self.attempts == 0 && !self.was_postponed { JobOutcome::Cancelled } else { JobOutcome::Stopped }
    }
}

impl Jobs {
    /// The job or memo that holds a name.
    pub(crate) fn holder_of(&self, name: &[u8]) -> Option<Key<Job>> {
        self.names.holders.get(name)
    }

    pub(crate) fn answer_bytes(&self) -> usize {
        self.names.answer_bytes
    }

    /// Lets a job hold a name that is free.
    pub(crate) fn give_name(&mut self, key: Key<Job>, name: &[u8]) {
        self.all[key].naming = Naming::Holder;
        self.names.bytes += name.len() + ENTRY_BYTES;
        if name.first() == Some(&CALLER_PREFIX) {
            self.names.answer_bytes += self.all[key].cost();
        }
        if self.all[key].has_terms
            && let Some(zone) = self.all[key].label().zone
        {
            self.runs.used_zones.add(zone);
        }
        let earlier = self.names.holders.insert(name, key);
        assert!(earlier.is_none(), "job {} takes a name that is in use", self.all[key].offset);
    }

    pub(crate) fn mark_only_name(&mut self, key: Key<Job>) {
        self.all[key].has_only_name = true;
    }

    /// Changes the naming of a job. If it holds a name, that name becomes free.
    pub(crate) fn take_name(&mut self, key: Key<Job>, naming: Naming) {
        let job = &mut self.all[key];
        if std::mem::replace(&mut job.naming, naming) != Naming::Holder {
            return;
        }
        let label = job.label();
        let Some(name) = label.name else { unreachable!("job {} holds no name", job.offset) };
        if let Some(zone) = label.zone {
            self.runs.used_zones.subtract(zone);
        }
        self.names.holders.remove(name);
        self.names.begun.remove(&key);
        self.names.bytes -= name.len() + ENTRY_BYTES;
        if name.first() == Some(&CALLER_PREFIX) {
            self.names.answer_bytes -= job.cost();
        }
    }

    /// Notes the delivery of a job that holds a name.
    pub(crate) fn note_begun(&mut self, key: Key<Job>, clock: Clock) {
        // Only a schedule needs the time, and each of its runs has a delay.
        if self.all[key].is_unordered {
            self.names.begun.insert(key, clock);
        }
    }

    /// When this coordinator has last delivered the run of a schedule.
    pub(crate) fn begun(&self, key: Key<Job>) -> Option<Clock> {
        self.names.begun.get(&key).copied()
    }

    /// Notes that a batch will store the dead letter of a run.
    pub(crate) fn note_dead_run(&mut self, offset: Offset, batch: u64) {
        self.names.dead_runs.push_back((batch, offset));
    }

    /// The next run whose dead letter is among the first `committed` batches.
    pub(crate) fn take_dead_run(&mut self, committed: u64) -> Option<Offset> {
        self.names.dead_runs.pop_front_if(|(batch, _)| *batch <= committed).map(|(_, offset)| offset)
    }

    /// Makes the group remember how a cancelled job leaves, until [`Jobs::take_cancelled`].
    pub(crate) fn watch_cancelled(&mut self, offset: Offset) {
        self.names.cancelled.insert(offset, None);
    }

    /// Ends the watch of a job. `None` when the job has not left.
    pub(crate) fn take_cancelled(&mut self, offset: Offset) -> Option<JobOutcome> {
        self.names.cancelled.remove(&offset)?
    }

    /// Call this when a job with a naming leaves.
    pub(super) fn handle_named_exit(&mut self, key: Key<Job>, exit: Exit, members: &mut Members) {
        let job = &self.all[key];
        if let Some(outcome) = self.names.cancelled.get_mut(&job.offset) {
            let is_given_back = matches!(exit, Exit::Replaced | Exit::Expired);
            *outcome = Some(if is_given_back { job.outcome_of_cancel() } else { JobOutcome::Running });
        }
        if job.naming == Naming::Replaced {
            self.end_replaced(key, members);
        }
        self.take_name(key, Naming::None);
    }

    pub(super) fn check_names(&self) {
        let holders = self.all.iter().filter(|(_, job)| job.naming == Naming::Holder);
        assert_eq!(holders.count(), self.names.holders.len(), "each holder is in the index");
        for (name, key) in self.names.holders.iter() {
            assert_eq!(self.all[key].label().name, Some(name), "the holder has the name");
        }
    }
}
