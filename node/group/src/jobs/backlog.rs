//! The backlog: all jobs that a group has read, in the order of their arrival.
//!
//! The log evicts messages whether or not a group needs them. So the coordinator reads each matching message at once,
//! and keeps it. When a job stays unsettled, the group *saves* it among its records ([`crate::progress`]). A group that
//! keeps up saves nothing.
//!
//! **Invariant:** the group saves jobs in the order of their arrival, so the saved jobs precede the unsaved ones.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::time::Timestamp;
use bytes::Bytes;

use super::{Job, Jobs, Load};
use crate::pool::{Key, List};

/// The group saves a message that stays unsettled for between one and two of these periods.
pub const SAVE_PERIOD: Duration = Duration::from_millis(200);

/// Where the next coordinator finds a job.
#[derive(Clone, Copy)]
pub(crate) enum Storage {
    /// In the log. This coordinator has not read the offset yet, so the job is not in the backlog.
    Log,
    /// In the log, until it is evicted. The job entered the backlog in this period ([`Backlog::period`]).
    Unsaved { period: u32 },
    /// In a chunk. Only [`crate::progress`] knows the type of a chunk.
    Saved { chunk: Key<()>, index: u16 },
}

#[derive(Default)]
pub(super) struct Backlog {
    /// The saved jobs, and then the unsaved ones.
    arrivals: List<Job, 1>,
    first_unsaved: Option<Key<Job>>,
    /// The arrivals whose message only a member may have.
    without_body: BTreeSet<Key<Job>>,
    unsaved: Load,
    saved: Load,
    /// The number of the current [`SAVE_PERIOD`].
    period: u32,
    /// When the current period ends. `None` while no job waits to be saved.
    period_end: Option<Timestamp>,
}

impl Jobs {
    /// Adds a job that the coordinator has read, or has passed in a gap.
    #[inline]
    pub(crate) fn enter_backlog(&mut self, key: Key<Job>) {
        let backlog = &mut self.backlog;
        self.all[key].storage = Storage::Unsaved { period: backlog.period };
        backlog.unsaved.add(&self.all[key]);
        backlog.first_unsaved.get_or_insert(key);
        self.add_arrival(key);
    }

    /// Adds a saved job at a new coordinator. The caller must also call [`Jobs::set_chunk`].
    pub(crate) fn enter_backlog_saved(&mut self, key: Key<Job>) {
        self.backlog.saved.add(&self.all[key]);
        self.add_arrival(key);
    }

    #[inline]
    fn add_arrival(&mut self, key: Key<Job>) {
        if self.all[key].body.is_none() {
            self.backlog.without_body.insert(key);
        }
        self.backlog.arrivals.push_back(&mut self.all, key);
    }

    pub(super) fn leave_backlog(&mut self, key: Key<Job>) {
        let backlog = &mut self.backlog;
        match self.all[key].storage {
            Storage::Log => return,
            Storage::Unsaved { .. } => backlog.unsaved.subtract(&self.all[key]),
            Storage::Saved { .. } => backlog.saved.subtract(&self.all[key]),
        }
        if backlog.first_unsaved == Some(key) {
            backlog.first_unsaved = backlog.arrivals.next(&self.all, key);
        }
        if self.all[key].body.is_none() {
            backlog.without_body.remove(&key);
        }
        if self.queued_to == Some(key) {
            self.queued_to = backlog.arrivals.previous(&self.all, key);
        }
        self.passed.handle_left(key, || backlog.arrivals.previous(&self.all, key));
        backlog.arrivals.remove(&mut self.all, key);
    }

    pub(crate) fn arrivals(&self) -> impl Iterator<Item = Key<Job>> {
        self.backlog.arrivals.iter(&self.all)
    }

    pub(crate) fn arrivals_without_body(&self) -> impl Iterator<Item = Key<Job>> {
        self.backlog.without_body.iter().copied()
    }

    pub(crate) fn first_arrival(&self) -> Option<Key<Job>> {
        self.backlog.arrivals.first()
    }

    /// The job that has arrived after this one.
    pub(crate) fn next_arrival(&self, key: Key<Job>) -> Option<Key<Job>> {
        self.backlog.arrivals.next(&self.all, key)
    }

    pub(crate) fn saved(&self) -> Load {
        self.backlog.saved
    }

    pub(crate) fn unsaved(&self) -> Load {
        self.backlog.unsaved
    }

    /// The saved and the unsaved jobs together.
    pub(crate) fn backlog(&self) -> Load {
        self.saved().plus(self.unsaved())
    }

    /// The size of the backlog, as its limit counts it.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog().cost()
    }

    /// Starts or ends a [`SAVE_PERIOD`].
    pub(crate) fn advance_save_period(&mut self, now: Timestamp) {
        let backlog = &mut self.backlog;
        if backlog.period_end.take_if(|end| *end <= now).is_some() {
            backlog.period = backlog.period.wrapping_add(1);
        }
        if backlog.first_unsaved.is_some() {
            backlog.period_end.get_or_insert(now.plus(SAVE_PERIOD));
        }
    }

    pub(crate) fn save_period_end(&self) -> Option<Timestamp> {
        self.backlog.period_end
    }

    /// Makes all unsaved jobs due to be saved.
    pub(crate) fn save_soon(&mut self) {
        self.backlog.period = self.backlog.period.wrapping_add(2);
    }

    /// The oldest unsaved job, if it has waited long enough to be saved. With `takes_young`, its age does not matter.
    pub(crate) fn next_to_save(&self, takes_young: bool) -> Option<Key<Job>> {
        let is_old = |key: Key<Job>| match self.all[key].storage {
            Storage::Unsaved { period } => self.backlog.period.wrapping_sub(period) >= 2,
            Storage::Log | Storage::Saved { .. } => false,
        };
        self.backlog.first_unsaved.filter(|key| takes_young || is_old(*key))
    }

    /// Counts the job from [`Jobs::next_to_save`] as saved. The caller must also call [`Jobs::set_chunk`].
    pub(crate) fn count_as_saved(&mut self, key: Key<Job>) {
        let backlog = &mut self.backlog;
        backlog.unsaved.subtract(&self.all[key]);
        backlog.saved.add(&self.all[key]);
        backlog.first_unsaved = backlog.arrivals.next(&self.all, key);
    }

    /// Notes the chunk of a saved job, and its index there.
    pub(crate) fn set_chunk(&mut self, key: Key<Job>, chunk: Key<()>, index: u16) {
        self.all[key].storage = Storage::Saved { chunk, index };
    }

    /// Replaces the body of a job by an equal one, so that both share their memory.
    pub(crate) fn share_body(&mut self, key: Key<Job>, body: Bytes) {
        let job = &mut self.all[key];
        // A client can overwrite a record, so compare the content.
        if job.body.as_ref() == Some(&body) {
            job.body = Some(body);
        }
    }

    pub(super) fn check_backlog(&self) {
        let mut saved = Load::default();
        let mut unsaved = Load::default();
        for key in self.arrivals() {
            let job = &self.all[key];
            match job.storage {
                Storage::Log => panic!("job {} is in the backlog, and not read", job.offset),
                Storage::Unsaved { .. } => {
                    assert_eq!(unsaved.jobs == 0, self.backlog.first_unsaved == Some(key), "the first unsaved job");
                    unsaved.add(job);
                }
                Storage::Saved { .. } => {
                    assert_eq!(unsaved.jobs, 0, "saved jobs come first");
                    saved.add(job);
                }
            }
        }
        assert_eq!((saved, unsaved), (self.saved(), self.unsaved()), "each job is counted");
    }
}
