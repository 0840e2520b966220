//! Handles members that join and leave a consumer group. When the coordinator changes, the members rejoin, and tell the
//! new coordinator which messages they hold.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use thiserror::Error;

use crate::group::Group;
use crate::members::{MEMBERS_MAX, Member, MemberId, Presence, WEIGHT_MAX};
use crate::message::{Message, State};
use crate::options::{Mode, OptionError, Options};
use crate::pool::Key;
use crate::vbucket::Known;

/// A new coordinator waits at most this long until the members of the previous one have joined again. Then it
/// redelivers the messages of the missing members.
pub const REJOIN_MAX: Duration = Duration::from_secs(3);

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
    pub options: Options,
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

/// The period in which a new coordinator waits for the group's members to rejoin. A member that rejoins in this period
/// keeps its messages.
pub(crate) struct TakeOver {
    /// Id and name of the members that the group still waits for.
    pub(crate) awaited: Vec<(MemberId, String)>,
    pub(crate) until: Timestamp,
}

impl TakeOver {
    /// Starts the wait. Returns `None` when there is no member to wait for.
    pub(crate) fn new(now: Timestamp, awaited: Vec<(MemberId, String)>) -> Option<Self> {
        (!awaited.is_empty()).then(|| Self { awaited, until: now.plus(REJOIN_MAX) })
    }
}

impl Group {
    /// Adds a member, or connects a member again. A member that joins again keeps the messages that it lists in
    /// [`Join::held`]. The member lost its other messages with the old connection, so the group redelivers them.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub fn join(&mut self, now: Timestamp, join: Join) -> Result<(), JoinError> {
        self.check_join(&join)?;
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
        self.gaps.handle_connection(id);
        self.partitions.handle_joined(key, &mut self.members);
        if self.take_over.is_some() {
            held.into_iter().for_each(|held| self.claim(now, key, held));
        }
        self.no_longer_await(id);
        self.records.is_roster_dirty = true;
        Ok(())
    }

    /// Removes a member that leaves or is dead. The group redelivers the messages that this member held.
    pub fn leave(&mut self, id: MemberId) {
        self.no_longer_await(id);
        let Some(key) = self.members.find(id) else { return };
        self.members.set_presence(key, Presence::Leaving);
        self.held_by(key).into_iter().for_each(|message| self.fail(message, None));
        self.partitions.handle_left(key, &mut self.members);
        self.members.remove(key);
        self.gaps.handle_connection(id);
        self.records.is_roster_dirty = true;
    }

    /// Removes a member that leaves on purpose, and has settled all messages that it began to process. Its remaining
    /// messages were only queued or in transit, so their latest delivery does not count towards `max_attempts`.
    pub fn leave_unstarted(&mut self, id: MemberId) {
        for key in self.members.find(id).map(|member| self.held_by(member)).unwrap_or_default() {
            self.messages[key].attempts -= 1;
        }
        self.leave(id);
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
        self.options.check_same(&join.options)?;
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

    /// Id and name of all members, including those that have yet to rejoin after a change of the coordinator.
    pub(crate) fn roster_members(&self) -> impl Iterator<Item = (MemberId, &String)> {
        let present = self.members.all.iter().map(|(_, member)| (member.id, &member.name));
        let awaited = self.take_over.iter().flat_map(|take_over| &take_over.awaited).map(|(id, name)| (*id, name));
        present.chain(awaited)
    }

    fn no_longer_await(&mut self, id: MemberId) {
        if let Some(take_over) = &mut self.take_over {
            let before = take_over.awaited.len();
            take_over.awaited.retain(|(awaited, _)| *awaited != id);
            self.records.is_roster_dirty |= take_over.awaited.len() < before;
        }
        self.take_over.take_if(|take_over| take_over.awaited.is_empty());
    }

    /// Takes all messages of a member back, except the messages that the member lists in `held`.
    fn keep_held(&mut self, member: Key<Member>, held: &[Held]) {
        let held: BTreeSet<_> = held.iter().map(|held| (held.vbucket, held.offset)).collect();
        for key in self.held_by(member) {
            if !held.contains(&(self.messages[key].vbucket, self.messages[key].offset)) {
                self.fail(key, None);
            }
        }
    }

    /// Lets a member keep a message that it received from the previous coordinator. Ignores the claim when the message
    /// is settled, or when another member holds the message or its `key_partition`. Also ignores it when the group
    /// would exceed `MESSAGES_HELD_MAX`.
    fn claim(&mut self, now: Timestamp, member: Key<Member>, held: Held) {
        let Held { vbucket: id, offset, token, attempt } = held;
        let has_affinity = self.options.mode == Mode::KeyAffinity;
        if has_affinity && !self.partitions.may_hold(token, member) {
            return;
        }
        let vbucket = self.vbuckets.at(id);
        let is_returning = vbucket.is_returning(token, offset);
        let key = match vbucket.find(offset) {
            Known::Settled if !is_returning => return,
            Known::Unsettled(key) => key,
            Known::Settled | Known::Ahead if self.messages.len() >= crate::MESSAGES_HELD_MAX => return,
            Known::Settled | Known::Ahead => {
                let key = self.messages.insert(Message::new(id, offset, 0));
                vbucket.expect(offset, key);
                vbucket.claimed = vbucket.claimed.max(Offset(offset.0.saturating_add(1)));
                key
            }
        };
        let message = &mut self.messages[key];
        if !matches!(message.state, State::Unread | State::Queued) {
            return;
        }
        message.attempts = message.attempts.max(attempt).max(1);
        if has_affinity && message.partition.is_none() {
            message.partition = Some(self.partitions.admit(token, message.is_retry, now));
        }
        let deadline = now.plus(self.options.ack_deadline);
        self.transition(key, State::Outstanding { holder: member, deadline });
    }
}
