//! The queues of jobs that wait for a member.

use broky_proto::limits::PRIORITY_MAX;

use super::Job;
use crate::pool::{Key, List, Pool};

/// Jobs that wait for a member. Jobs that a member received before and did not settle come first.
#[derive(Default)]
pub(super) struct Queue {
    /// Jobs that a member received before and did not settle.
    again: List<Job>,
    /// Jobs that no member has received, in the order in which the coordinator read them.
    fresh: List<Job>,
    /// Whether `again` has all jobs, so that a redelivery overtakes none.
    is_single: bool,
}

/// One list or queue for each priority.
#[derive(Default)]
pub(super) struct ByPriority<T> {
    levels: [T; PRIORITY_MAX as usize + 1],
    /// The highest priority that was ever used. So a group without priorities searches one level.
    top: u8,
}

impl Queue {
    /// A queue in which redeliveries have no priority.
    pub(super) fn single() -> Self {
        Self { is_single: true, ..Self::default() }
    }

    pub(super) fn first_again(&self) -> Option<Key<Job>> {
        self.again.first()
    }

    pub(super) fn first(&self) -> Option<Key<Job>> {
        self.again.first().or(self.fresh.first())
    }

    pub(super) fn first_fresh(&self) -> Option<Key<Job>> {
        self.fresh.first()
    }

    /// Whether a job waits that no member has received.
    pub(super) fn has_fresh(&self) -> bool {
        self.fresh.first().is_some()
    }

    pub(super) fn push(&mut self, jobs: &mut Pool<Job>, key: Key<Job>) {
        let list = self.list_of(&jobs[key]);
        list.push_back(jobs, key);
    }

    /// Adds a job to the queue of one key_partition. Jobs to redeliver come first. Both lists are sorted by offset,
    /// except for new jobs that are unordered.
    /// Pushed and enqueued jobs have different vbuckets, and each kind keeps its own order.
    pub(super) fn push_in_order(&mut self, jobs: &mut Pool<Job>, key: Key<Job>) {
        if jobs[key].is_unordered && !jobs[key].is_retry {
            return self.push(jobs, key);
        }
        let list = self.list_of(&jobs[key]);
        let Job { vbucket, offset, is_retry, is_inherited, .. } = jobs[key];
        let is_later = |other: &Key<Job>| jobs[*other].vbucket == vbucket && jobs[*other].offset > offset;
        let first = list.first().filter(is_later);
        if first.is_some() {
            return list.insert_before(jobs, first, key);
        }
        // Search from the end, because jobs mostly arrive and fail in the order of their offsets. A new job has no later one.
        let is_passed =
            |other: &Key<Job>| is_later(other) || jobs[*other].vbucket != vbucket && (is_retry || is_inherited);
        let next = std::iter::successors(list.last(), |later| list.previous(jobs, *later))
            .take_while(is_passed)
            .filter(is_later)
            .last();
        list.insert_before(jobs, next, key);
    }

    pub(super) fn remove(&mut self, jobs: &mut Pool<Job>, key: Key<Job>) {
        let list = self.list_of(&jobs[key]);
        list.remove(jobs, key);
    }

    fn list_of(&mut self, job: &Job) -> &mut List<Job> {
        if job.is_retry || self.is_single && !job.is_unordered { &mut self.again } else { &mut self.fresh }
    }
}

#[expect(clippy::indexing_slicing, reason = "the scan of a message checks its priority")]
impl<T> ByPriority<T> {
    pub(super) fn at(&mut self, priority: u8) -> &mut T {
        self.top = self.top.max(priority);
        &mut self.levels[usize::from(priority)]
    }

    /// The first result of `first`, from the highest priority down.
    #[inline]
    pub(super) fn find<R>(&self, first: impl FnMut(&T) -> Option<R>) -> Option<R> {
        if self.top == 0 {
            self.levels.first().and_then(first)
        } else {
            self.levels[..=usize::from(self.top)].iter().rev().find_map(first)
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.levels.iter()
    }
}
