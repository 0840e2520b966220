//! Finds the jobs that are past their time to live. An expired job takes no room in the backlog, and no member gets it.
//! A member skips or returns the jobs that expire before its application begins them.

use std::collections::BTreeSet;

use broky_proto::id::{Offset, VBucketId};

use super::lists::{ByTime, first_of};
use super::{Job, Jobs, State};
use crate::members::Members;
use crate::pool::Key;

#[derive(Default)]
pub(super) struct Expiries {
    /// The jobs with a time to live, by its end on the cluster clock.
    pending: ByTime<i64>,
    /// The expired jobs that a member may still claim from a new coordinator.
    unclaimed: BTreeSet<(VBucketId, Offset, Key<Job>)>,
}

impl Expiries {
    pub(super) fn len(&self) -> usize {
        self.pending.len() + self.unclaimed.len()
    }

    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.pending.into_iter().map(drop).chain(self.unclaimed.into_iter().map(drop))
    }

    /// Makes the next flush recall a claimed job that has expired.
    pub(super) fn handle_claimed(&mut self, key: Key<Job>, job: &Job) {
        if self.unclaimed.remove(&(job.vbucket, job.offset, key)) {
            self.pending.insert((job.expires_at, job.vbucket, job.offset, key));
        }
    }

    pub(super) fn remove(&mut self, key: Key<Job>, job: &Job) {
        if job.expires_at != i64::MAX {
            self.pending.remove(&(job.expires_at, job.vbucket, job.offset, key));
            self.unclaimed.remove(&(job.vbucket, job.offset, key));
        }
    }
}

impl Jobs {
    /// Sets when a job expires, on the cluster clock.
    pub(crate) fn set_expiry(&mut self, key: Key<Job>, cluster_ns: i64) {
        let job = &mut self.all[key];
        self.expiries.remove(key, job);
        job.expires_at = cluster_ns;
        self.expiries.pending.insert((cluster_ns, job.vbucket, job.offset, key));
    }

    pub(crate) fn has_expiries(&self) -> bool {
        !self.expiries.pending.is_empty()
    }

    /// Whether a job has expired that [`Jobs::expire_first`] has not handled yet.
    pub(crate) fn has_expired(&self, cluster_ns: i64) -> bool {
        first_of(&self.expiries.pending).is_some_and(|(at, _)| at < cluster_ns)
    }

    /// Handles the job that has expired first, and returns it if it can leave at once. Otherwise it leaves when it is released.
    pub(crate) fn expire_first(&mut self, members: &Members) -> Option<Key<Job>> {
        let (_, vbucket, offset, key) = self.expiries.pending.pop_first()?;
        match self.all[key].state {
            State::Scheduled { .. }
            | State::Queued { .. }
            | State::Suspected { .. }
            | State::Delayed { .. }
            | State::Dead
            | State::Memo => {
                return Some(key);
            }
            State::Outstanding { .. } => self.recall_from_holder(key, members),
            State::Unread => _ = self.expiries.unclaimed.insert((vbucket, offset, key)),
            State::Leased { .. } | State::DeadLetterDue | State::DeadLetterSent => {}
        }
        None
    }

    /// Returns the next expired job that waits for a claim, and ends that wait.
    pub(crate) fn next_expired_unclaimed(&mut self) -> Option<Key<Job>> {
        while let Some((_, _, key)) = self.expiries.unclaimed.pop_first() {
            if matches!(self.all[key].state, State::Unread) {
                return Some(key);
            }
        }
        None
    }
}
