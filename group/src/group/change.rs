//! Changes a running group: updates its options, or moves its position.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, VBucketId};
use thiserror::Error;

use crate::backlog::{Fill, Place};
use crate::group::Group;
use crate::leases::TAKERS_NAME;
use crate::message::{Message, State};
use crate::options::{Mode, Options};
use crate::take_over::TakeOver;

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
    /// The group drops and skips the messages that were stored before this time, in Unix nanoseconds. `None` drops the
    /// whole backlog, and skips nothing.
    pub keeps_from: Option<i64>,
}

impl Group {
    /// Replaces the options. The group keeps its backlog, also the messages that new patterns do not match. When the
    /// patterns have changed, the caller must open its subscription again at [`Group::positions`].
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub fn update(&mut self, options: Options) -> Result<(), UpdateError> {
        if options.key_partitions != self.options.key_partitions {
            return Err(UpdateError::KeyPartitions);
        }
        let changes_mode = options.mode != self.options.mode;
        let removes_key = options.dead_letter_key.is_empty() && !self.options.dead_letter_key.is_empty();
        let takers = (self.leases.member.is_some() || self.leases.load.messages > 0).then(|| TAKERS_NAME.to_owned());
        let members: Vec<_> = self.roster_members().map(|(_, name)| name.clone()).chain(takers).collect();
        if !members.is_empty() && (changes_mode || removes_key) {
            let change = if changes_mode { "`mode` cannot change" } else { "`dead_letter_key` cannot be removed" };
            return Err(UpdateError::InUse { change, members });
        }
        if removes_key && self.messages.iter().any(|(_, message)| message.dead.is_some()) {
            return Err(UpdateError::DeadLetters);
        }
        if options.patterns != self.options.patterns {
            // The next coordinator would not find these messages in the log with the new patterns.
            self.backlog.hasten();
        }
        self.options = options;
        if changes_mode {
            self.requeue();
        }
        self.timeline.updates += 1;
        self.records.is_roster_dirty = true;
        Ok(())
    }

    /// Moves the group's position. The backlog keeps the messages before the new positions that `keeps_from` allows. The
    /// group reads the later ones again.
    ///
    /// The caller must end the members' calls, and open its subscription again at [`Group::positions`]. The group waits
    /// for its members as after a failover, so that an exclusive group keeps its member.
    pub fn seek(&mut self, Seek { positions, keeps_from }: Seek) {
        let awaited: Vec<_> = self.roster_members().map(|(id, name)| (id, name.clone())).collect();
        awaited.iter().for_each(|(id, _)| self.leave_unstarted(*id, &[]));
        let dropped = self.messages.iter().filter(|(_, message)| {
            let is_before = positions.get(&message.vbucket).is_some_and(|(_, next)| message.offset < *next);
            let is_read = !matches!(message.place, Place::Log);
            !(is_before && is_read && keeps_from.is_some_and(|from| message.stored_at >= from))
        });
        for key in dropped.map(|(key, _)| key).collect::<Vec<_>>() {
            self.settle(key);
        }
        for (id, (lineage, next)) in positions {
            self.vbuckets.at(id).restart(lineage, next);
            self.mark_dirty(id);
        }
        self.timeline.seeks += 1;
        (self.timeline.started_at, self.timeline.skips_before) = (self.clock.unix_ns, keeps_from.unwrap_or_default());
        self.fill = Fill::default();
        self.take_over = TakeOver::new(self.clock.now, awaited);
        self.records.is_roster_dirty = true;
    }

    /// Sorts the messages into the queues of the present mode. No member may hold a message.
    fn requeue(&mut self) {
        let keys: Vec<_> = self.messages.iter().map(|(key, _)| key).collect();
        let arrivals = self.backlog.arrivals.iter(&self.messages);
        let states: Vec<_> = arrivals.map(|key| (key, self.messages[key].state)).collect();
        for key in keys {
            if !matches!(self.messages[key].state, State::Unread) {
                self.transition(key, State::Unread);
            }
            if let Some(partition) = self.messages[key].partition.take() {
                self.partitions.handle_settled(partition, &self.messages[key], &mut self.members);
            }
        }
        for (key, state) in states {
            let Message { priority, is_unordered, .. } = self.messages[key];
            if priority > 0 && !is_unordered && !state.is_parked() && self.options.mode == Mode::Exclusive {
                self.promote_predecessors(key);
            }
            if self.needs_partition(key) && !state.is_parked() {
                self.enter_partition(key);
            }
            self.transition(key, state);
        }
    }
}
