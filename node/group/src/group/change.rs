//! The calls of an operator: they update a group's options, move its position, and retry or delete jobs.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::wire::Fields;
use bytes::Bytes;
use thiserror::Error;

use super::Group;
use crate::handlers::{membership, removals, take_over};
use crate::jobs::State;
use crate::members::ANONYMOUS_NAME;
use crate::options::{Fair, Options};
use crate::subscriptions::Subscriptions;

/// The most comparisons of keys with patterns in one search for the jobs of earlier patterns. It takes some tens of milliseconds.
const COMPARISONS_MAX: usize = 200_000;

/// Why a group rejects an update. The group has not changed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum UpdateError {
    /// The members depend on the option. Retry when they have left.
    #[error("{change} while the group has members; stop them first: {}", members.join(", "))]
    InUse {
        /// The rejected change.
        change: &'static str,
        /// The names of the members.
        members: Vec<String>,
    },
    /// The update removes the dead letter key, but dead letters wait for their commit. Retry when they are committed.
    #[error("`dead_letter_key` cannot be removed while dead letters wait for their commit; set another key")]
    DeadLetters,
    /// The key_partitions select the vbuckets in which the group has positions. Create another group.
    #[error("the key_partitions of a group cannot change; create another group")]
    KeyPartitions,
}

/// The target of a seek.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seek {
    /// For each vbucket that the group reads: its lineage, and the offset at which the group continues to read.
    pub positions: BTreeMap<VBucketId, (Lineage, Offset)>,
    /// The group drops and skips the waiting messages from before this time, in Unix nanoseconds. `None` drops all waiting
    /// messages, and skips nothing.
    pub keeps_from: Option<i64>,
}

impl Group {
    /// Replaces the options. The group keeps its backlog, also the messages that new patterns do not match. When the
    /// patterns have changed, the caller must open its subscription again at [`Group::positions`].
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub fn update(&mut self, options: Options) -> Result<(), UpdateError> {
        // These changes depend on the states of the jobs, and an unread job does not show its due time or lease yet.
        if options.mode != self.options.mode || options.dead_letter_key != self.options.dead_letter_key {
            self.finish_queueing();
        }
        self.check_update(&options)?;
        if options.patterns != self.options.patterns {
            // The next coordinator would not find these messages in the log with the new patterns.
            self.jobs.save_soon();
            self.subscriptions = Subscriptions::default();
        }
        if options.idle != self.options.idle {
            self.subscriptions.give_up();
        }
        if options.fair != self.options.fair {
            self.jobs.change_fair(options.fair, &self.members);
        }
        if options.mode != self.options.mode {
            self.jobs.change_mode(options.mode, &mut self.members, |id, end| self.progress.jobs_before(id, end));
        }
        if options.rate != self.options.rate {
            self.pace.handle_update(self.clock.now, options.rate);
        }
        // Jobs that wait inside a member would begin out of turn, or beyond a new limit.
        if options.is_paused() || options.fair != self.options.fair && options.fair != Fair::Off {
            membership::recall_all(&self.members, &mut self.jobs);
        }
        self.options = options;
        self.progress.handle_update();
        Ok(())
    }

    /// The earlier patterns of `options` that match a job which their present patterns do not match. If the backlog is too large
    /// for a search, returns all of them.
    pub(crate) fn patterns_with_jobs(&self, options: &Options, matches: impl Fn(&[u8], &[u8]) -> bool) -> Vec<Bytes> {
        let Options { patterns, earlier_patterns, .. } = options;
        if earlier_patterns.is_empty() || self.jobs.len() * (patterns.len() + earlier_patterns.len()) > COMPARISONS_MAX
        {
            return earlier_patterns.clone();
        }
        // The group reads a job without a body only with the present patterns.
        let jobs = self.jobs.iter().filter(|(_, job)| !matches!(job.state, State::Memo));
        let encoded = jobs.filter_map(|(_, job)| job.encoded());
        let keys = encoded.filter_map(|message| Some(Fields::scan(message).ok()?.key.of(message)));
        let unmatched: Vec<_> = keys.filter(|key| !patterns.iter().any(|pattern| matches(pattern, key))).collect();
        earlier_patterns.iter().filter(|pattern| unmatched.iter().any(|key| matches(pattern, key))).cloned().collect()
    }

    /// Forgets the earlier patterns whose jobs are gone.
    pub(crate) fn forget_patterns(&mut self, matches: impl Fn(&[u8], &[u8]) -> bool) {
        let kept = self.patterns_with_jobs(&self.options, matches);
        if kept != self.options.earlier_patterns {
            self.options.earlier_patterns = kept;
            self.progress.store_roster_again();
        }
    }

    /// Moves the group's position. The backlog keeps the messages before the new positions that `keeps_from` allows.
    /// The group reads the later ones again. Scheduled jobs and dead letters stay. Returns the number of dropped jobs.
    ///
    /// The caller must end the members' calls, and open its subscription again at [`Group::positions`]. The group waits
    /// for its members as after a failover, so that an exclusive group keeps its member.
    pub fn seek(&mut self, Seek { positions, keeps_from }: Seek) -> u64 {
        let roster: Vec<_> = self.members.roster().map(|(id, name)| (id, name.clone())).collect();
        for (id, _) in &roster {
            self.dismiss(*id);
        }
        self.members.end_joins();
        self.finish_queueing();
        let dropped = removals::remove_for_seek(&mut self.life(), &positions, keeps_from);
        self.progress.seek(self.clock.unix_ns, positions, keeps_from);
        self.limit.handle_seek();
        self.members.await_rejoins(self.clock.now, roster);
        dropped
    }

    /// Lets a dead or delayed job run now. Returns false for any other job.
    pub fn retry_job(&mut self, vbucket: VBucketId, offset: Offset) -> bool {
        let Some(key) = self.progress.find_unsettled(vbucket, offset) else { return false };
        self.life().retry(key)
    }

    /// Deletes a job. Returns false when there is none, or when it runs.
    pub fn delete_job(&mut self, vbucket: VBucketId, offset: Offset) -> bool {
        let Some(key) = self.progress.find_unsettled(vbucket, offset) else { return false };
        self.life().delete(key)
    }

    fn finish_queueing(&mut self) {
        if self.members.is_queueing() {
            take_over::queue_unclaimed(&mut self.life(), usize::MAX);
        }
    }

    fn check_update(&self, options: &Options) -> Result<(), UpdateError> {
        if options.key_partitions != self.options.key_partitions {
            return Err(UpdateError::KeyPartitions);
        }
        let changes_mode = options.mode != self.options.mode;
        let removes_key = options.dead_letter_key.is_empty() && !self.options.dead_letter_key.is_empty();
        let mut members: Vec<_> = self.members.roster().map(|(_, name)| name.clone()).collect();
        members.extend(self.members.iter().filter(|(_, it)| it.is_taker()).map(|(_, taker)| taker.name.clone()));
        if members.is_empty() && self.jobs.leased().jobs > 0 {
            members.push(ANONYMOUS_NAME.to_owned());
        }
        if !members.is_empty() && (changes_mode || removes_key) {
            let change = if changes_mode { "`mode` cannot change" } else { "`dead_letter_key` cannot be removed" };
            return Err(UpdateError::InUse { change, members });
        }
        if removes_key && self.jobs.iter().any(|(_, job)| job.dead.is_some()) {
            return Err(UpdateError::DeadLetters);
        }
        Ok(())
    }
}
