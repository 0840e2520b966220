//! Handles members that join and leave a consumer group.

use std::collections::BTreeSet;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use thiserror::Error;

use crate::attempts::Blame;
use crate::group::Group;
use crate::members::{MEMBERS_MAX, Member, MemberId, Presence, WEIGHT_MAX};
use crate::message::Message;
use crate::options::{Mode, OptionError, Stated};
use crate::pool::Key;

/// The request of a client to become a member, or of a member to connect again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Join {
    /// The member's id.
    pub id: MemberId,
    /// The member's name, for people.
    pub name: String,
    /// The member's share of the messages, relative to the other members: 1 to [`WEIGHT_MAX`].
    pub weight: u32,
    /// The number of messages that the group may send to the member, in addition to those in `held`.
    pub credit: u64,
    /// The options that the member expects the group to have.
    pub options: Stated,
    /// The messages that the member has received and not settled.
    pub held: Vec<Held>,
    /// Whether the member confirms gap notices ([`Group::confirm_gap`]). If not, the group sends each notice only once.
    pub confirms_gaps: bool,
}

/// A message that a member still holds when it joins again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Held {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// The token (hash) of the message's `key_partition`.
    pub token: Token,
    /// How often members have received the message.
    pub attempt: u32,
}

/// Why a client cannot join a group. The failed call has not changed the group.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum JoinError {
    /// The group has other options than this client. Join again with the group's options.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The member's weight is out of range. Join with a weight from 1 to [`WEIGHT_MAX`].
    #[error("a member's weight is 1 to {WEIGHT_MAX}, not {0}")]
    Weight(u32),
    /// The group accepts only one member, and already has one. Retry when that member has left.
    #[error("in use by `{holder}`")]
    InUse {
        /// The name of the current member.
        holder: String,
    },
    /// The group is full. Retry when a member has left.
    #[error("the group has {MEMBERS_MAX} members, which is the limit")]
    Full,
}

impl Group {
    /// Adds a member, or connects a member again. A member that joins again keeps the messages that it lists in
    /// [`Join::held`]. The member lost its other messages with the old connection, so the group redelivers them.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub fn join(&mut self, now: Timestamp, join: Join) -> Result<(), JoinError> {
        self.check_join(&join)?;
        if self.options.idle.is_some() {
            self.options.idle = self.options.with(&join.options)?.idle;
        }
        let Join { id, name, weight, credit, held, confirms_gaps, .. } = join;
        let key = match self.members.find(id) {
            Some(key) => {
                self.keep_held(key, &held);
                let member = &mut self.members.all[key];
                (member.name, member.weight, member.credit) = (name, weight, credit);
                self.members.set_presence(key, Presence::Active);
                // The weight decides which key_partitions a member owns, and the member may have a new weight. So
                // choose the owners of its key_partitions again.
                self.partitions.handle_left(key, &mut self.members);
                key
            }
            None => self.members.insert(id, name, weight, credit),
        };
        self.members.all[key].confirms_gaps = confirms_gaps;
        self.members.all[key].takes_recalls = false;
        self.members.all[key].is_draining = false;
        self.gaps.handle_connection(id);
        self.partitions.handle_joined(key, &mut self.members);
        if self.take_over.is_some() {
            held.into_iter().for_each(|held| self.claim(now, key, held));
        }
        self.no_longer_await(id);
        self.records.is_roster_dirty = true;
        Ok(())
    }

    /// Removes a member that is dead, or has lost its connection. The group redelivers the messages that this member held.
    pub fn leave(&mut self, id: MemberId) {
        let blame = self.members.find(id).map_or(Blame::None, |member| self.blame_at_death(&self.members.all[member]));
        self.remove_member(id, |_| blame);
    }

    /// Whether the death of a member would make its message a dead letter.
    pub(crate) fn is_on_last_attempt(&self, id: MemberId) -> bool {
        let Some(member) = self.members.find(id).map(|key| &self.members.all[key]) else { return false };
        let is_last = |key| (1..=self.messages[key].failures.saturating_add(1)).contains(&self.options.max_attempts);
        self.blame_at_death(member) == Blame::Certain && member.held.first().is_some_and(is_last)
    }

    /// Stops the deliveries to a member until it joins again.
    pub(crate) fn withdraw_credit(&mut self, id: MemberId) {
        self.members.find(id).into_iter().for_each(|key| self.members.all[key].credit = 0);
    }

    /// Stops the deliveries to a member, and recalls its messages. It keeps those that it has begun.
    pub fn drain(&mut self, id: MemberId) {
        let Some(member) = self.members.find(id) else { return };
        self.withdraw_credit(id);
        self.members.all[member].is_draining = true;
        self.members.set_presence(member, Presence::OutOfCredit);
        self.partitions.handle_left(member, &mut self.members);
        self.members.all[member]
            .held
            .iter(&self.messages)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|key| self.recall_from_holder(key));
    }

    /// The first deadline of a member's messages. `None` when it holds none.
    pub(crate) fn deadline_for(&self, id: MemberId) -> Option<Timestamp> {
        self.deadline_of(&self.members.all[self.members.find(id)?])
    }

    fn blame_at_death(&self, member: &Member) -> Blame {
        let first = member.held.first().map(|key| (self.messages[key].vbucket, self.messages[key].offset));
        Blame::among(member.outstanding + usize::from(member.hangs_on.is_some() && member.hangs_on != first))
    }

    /// Removes a member whose node stops. The member has not failed, so its messages are not to blame.
    pub fn disconnect(&mut self, id: MemberId) {
        self.remove_member(id, |_| Blame::None);
    }

    /// Removes a member that leaves on purpose. `begun` lists the unsettled messages that it may have begun to process. Its
    /// other messages were only queued or in transit, so their latest delivery does not count.
    pub fn leave_unstarted(&mut self, id: MemberId, begun: &[(VBucketId, Offset)]) {
        let begun: BTreeSet<_> = begun.iter().copied().collect();
        let blame = Blame::among(begun.len());
        self.remove_member(id, |message| {
            if begun.contains(&(message.vbucket, message.offset)) {
                return blame;
            }
            message.attempts -= 1;
            Blame::None
        });
    }

    fn remove_member(&mut self, id: MemberId, blame: impl Fn(&mut Message) -> Blame) {
        self.no_longer_await(id);
        let Some(key) = self.members.find(id) else { return };
        self.members.set_presence(key, Presence::Leaving);
        while let Some(message) = self.members.all[key].held.first() {
            let blame = blame(&mut self.messages[message]);
            self.fail(message, blame, None);
        }
        self.partitions.handle_left(key, &mut self.members);
        self.members.remove(key);
        self.gaps.handle_connection(id);
        self.records.is_roster_dirty = true;
    }

    /// Allows a member to receive `messages` more messages. Ignores unknown members.
    pub fn grant(&mut self, id: MemberId, messages: u64) {
        if let Some(key) = self.members.find(id)
            && self.members.grant(key, messages)
        {
            self.partitions.handle_joined(key, &mut self.members);
        }
    }

    fn check_join(&self, join: &Join) -> Result<(), JoinError> {
        if join.weight == 0 || join.weight > WEIGHT_MAX {
            return Err(JoinError::Weight(join.weight));
        }
        // A member that connects again may state the options from before an update.
        let is_known = || self.members.was_member(join.id) || self.roster_members().any(|(id, _)| id == join.id);
        if self.timeline.updates == 0 || !is_known() {
            self.options.check_same(&join.options)?;
        }
        let mut others = self.roster_members().filter(|(id, _)| *id != join.id);
        if self.options.mode == Mode::Exclusive
            && let Some((_, holder)) = others.next()
        {
            return Err(JoinError::InUse { holder: holder.clone() });
        }
        if others.count() >= MEMBERS_MAX {
            return Err(JoinError::Full);
        }
        Ok(())
    }

    /// Id and name of all members but the takers, including those that have yet to rejoin after a change of the coordinator.
    pub(crate) fn roster_members(&self) -> impl Iterator<Item = (MemberId, &String)> {
        let present = self
            .members
            .all
            .iter()
            .filter(|(key, _)| self.leases.member != Some(*key))
            .map(|(_, member)| (member.id, &member.name));
        let awaited = self.take_over.iter().flat_map(|take_over| &take_over.awaited).map(|(id, name)| (*id, name));
        present.chain(awaited)
    }

    /// Takes all messages of a member back, except the messages that the member lists in `held`.
    fn keep_held(&mut self, member: Key<Member>, held: &[Held]) {
        let held: BTreeSet<_> = held.iter().map(|held| (held.vbucket, held.offset)).collect();
        for key in self.members.all[member].held.iter(&self.messages).collect::<Vec<_>>() {
            if !held.contains(&(self.messages[key].vbucket, self.messages[key].offset)) {
                self.fail(key, Blame::None, None);
            }
        }
    }
}
