//! Chooses the jobs that a full backlog drops: dead letters first, then waiting jobs, and scheduled jobs last. It never drops
//! an enqueued job.
//!
//! A million jobs that must stay can precede the oldest victim. So each search remembers how far the backlog has no job of its
//! kind.

use super::{Exit, Job, Jobs};
use crate::pool::Key;

/// The jobs that one search finds. The kind of a job never changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A pushed job without a delay.
    Immediate,
    /// A pushed job with a delay, due or not.
    Scheduled,
}

/// For each kind: an arrival up to which the backlog has no such job.
#[derive(Default)]
pub(super) struct Passed {
    immediate: Option<Key<Job>>,
    scheduled: Option<Key<Job>>,
}

impl Passed {
    /// Call this when a job leaves the backlog. `previous` has arrived before it.
    #[inline]
    pub(super) fn handle_left(&mut self, key: Key<Job>, previous: impl Fn() -> Option<Key<Job>>) {
        for passed in [&mut self.immediate, &mut self.scheduled] {
            if *passed == Some(key) {
                *passed = previous();
            }
        }
    }

    fn of(&mut self, kind: Kind) -> &mut Option<Key<Job>> {
        match kind {
            Kind::Immediate => &mut self.immediate,
            Kind::Scheduled => &mut self.scheduled,
        }
    }
}

impl Job {
    /// `None` for an enqueued job.
    pub(crate) fn kind(&self) -> Option<Kind> {
        let is_scheduled = || self.terms().is_some_and(|(.., terms)| terms.is_scheduled());
        (!self.is_enqueued).then(|| if is_scheduled() { Kind::Scheduled } else { Kind::Immediate })
    }
}

impl Jobs {
    /// The oldest jobs of a kind that the group can drop, until they have `bytes`.
    pub(crate) fn oldest_victims(&mut self, kind: Kind, bytes: usize) -> Vec<Key<Job>> {
        let mut passed = *self.passed.of(kind);
        let mut next = passed.map_or(self.first_arrival(), |passed| self.next_arrival(passed));
        while let Some(key) = next.filter(|key| self.all[*key].kind() != Some(kind)) {
            passed = Some(key);
            next = self.next_arrival(key);
        }
        *self.passed.of(kind) = passed;
        self.victims(std::iter::successors(next, |key| self.next_arrival(*key)), Some(kind), bytes)
    }

    /// The oldest dead letters that the group can drop, until they have `bytes`.
    pub(crate) fn dead_victims(&self, bytes: usize) -> Vec<Key<Job>> {
        self.victims(self.pushed_dead(), None, bytes)
    }

    /// The first of these jobs that the group can drop, until they have `bytes`. `None` allows each kind.
    pub(crate) fn victims(
        &self,
        mut keys: impl Iterator<Item = Key<Job>>,
        kind: Option<Kind>,
        mut bytes: usize,
    ) -> Vec<Key<Job>> {
        let mut victims = Vec::new();
        while bytes > 0
            && let Some(key) = keys.next()
        {
            let job = &self.all[key];
            if job.state.allows_exit(Exit::Dropped) && (kind.is_none() || job.kind() == kind) {
                bytes = bytes.saturating_sub(job.cost());
                victims.push(key);
            }
        }
        victims
    }
}
