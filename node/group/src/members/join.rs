//! Admits and removes members, and waits for those of the previous coordinator.
//!
//! The *roster* is the list of members that the group stores. After a failover or a seek, the members of the roster are
//! *awaited*: they count as members until they rejoin or leave, or [`REJOIN_MAX`] has passed.

use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use thiserror::Error;

use super::turns::PATIENCE_MIN;
use super::{MEMBERS_MAX, Member, MemberId, Members, Presence, Suspects, WEIGHT_MAX};
use crate::options::{Mode, OptionError, Options, Stated};
use crate::pool::Key;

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
    pub options: Stated,
    /// The messages that the member has received and not settled.
    pub held: Vec<Held>,
    /// Whether the member confirms gap notices ([`Group::confirm_gap`](crate::Group::confirm_gap)).
    /// If not, the group sends each notice only once.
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
    /// The group accepts only one member, and already has one. Or a member of the other kind has this id. Retry when that member has left.
    #[error("in use by `{holder}`")]
    InUse {
        /// The name of the current member.
        holder: String,
    },
    /// The group is full. Retry when a member has left.
    #[error("the group has {MEMBERS_MAX} members, which is the limit")]
    Full,
}

impl Members {
    /// Checks whether a client may join. `was_updated` says whether the group's options have ever changed.
    pub(crate) fn check_join(&self, join: &Join, options: &Options, was_updated: bool) -> Result<(), JoinError> {
        if join.weight == 0 || join.weight > WEIGHT_MAX {
            return Err(JoinError::Weight(join.weight));
        }
        if let Some(taker) = self.find_taker(join.id) {
            return Err(JoinError::InUse { holder: self.all[taker].name.clone() });
        }
        // A member that connects again may state the options from before an update.
        let is_known = || self.former.contains(&join.id) || self.roster().any(|(id, _)| id == join.id);
        if !was_updated || !is_known() {
            options.check_same(&join.options)?;
        }
        let mut others = self.roster().filter(|(id, _)| *id != join.id);
        if options.mode == Mode::Exclusive
            && let Some((_, holder)) = others.next()
        {
            return Err(JoinError::InUse { holder: holder.clone() });
        }
        if others.count() >= MEMBERS_MAX {
            return Err(JoinError::Full);
        }
        Ok(())
    }

    /// Adds a member, or applies the new join of a present one.
    pub(crate) fn connect(&mut self, join: &Join) -> Key<Member> {
        let key = self.find(join.id).unwrap_or_else(|| self.insert(join.id));
        let member = &mut self.all[key];
        member.name.clone_from(&join.name);
        member.weight = join.weight;
        member.credit = join.credit;
        member.confirms_gaps = join.confirms_gaps;
        member.takes_recalls = false;
        member.is_draining = false;
        self.set_presence(key, Presence::Active);
        key
    }

    /// Adds an active member without name and credit.
    pub(super) fn insert(&mut self, id: MemberId) -> Key<Member> {
        let key = self.all.insert(Member {
            id,
            name: String::new(),
            confirms_gaps: false,
            takes_recalls: false,
            outstanding: 0,
            heard_at: Timestamp::default(),
            taker: None,
            suspects: Suspects::default(),
            is_reserved: false,
            hangs_on: None,
            has_unknown_work: false,
            weight: 1,
            credit: 0,
            is_draining: false,
            presence: Presence::Active,
            pass: 0,
            served: self.served,
            busy_since: None,
            patience: PATIENCE_MIN,
            credit_deadline: None,
        });
        self.by_id.insert(id, key);
        self.active += 1;
        key
    }

    /// Keeps a member from getting jobs and key_partitions. Call this before the group takes its jobs back.
    pub(crate) fn mark_leaving(&mut self, key: Key<Member>) {
        self.set_presence(key, Presence::Leaving);
    }

    /// Removes a member. It must hold no messages and own no key_partitions.
    pub(crate) fn remove(&mut self, key: Key<Member>) {
        self.set_presence(key, Presence::Leaving);
        if self.all[key].is_reserved {
            self.end_reservation();
        }
        self.takers.retain(|taker| *taker != key);
        let member = self.all.remove(key);
        assert_eq!(member.outstanding, 0, "member {:?} leaves with messages", member.id);
        self.by_id.remove(&member.id);
        self.former.truncate(MEMBERS_MAX - 1);
        self.former.push_front(member.id);
    }

    /// Id and name of all members but the takers, including the awaited ones.
    pub(crate) fn roster(&self) -> impl Iterator<Item = (MemberId, &String)> {
        let present = self.all.iter().filter(|(_, member)| !member.is_taker());
        let awaited = self.awaited.iter().map(|(id, name)| (*id, name));
        present.map(|(_, member)| (member.id, &member.name)).chain(awaited)
    }

    /// Starts the wait for the members of a roster. An empty roster starts no wait.
    pub(crate) fn await_rejoins(&mut self, now: Timestamp, roster: Vec<(MemberId, String)>) {
        self.awaited = roster;
        self.rejoin_until = now.plus(REJOIN_MAX);
    }

    /// Whether the group waits for members to rejoin, or still queues the unclaimed jobs. It delivers nothing meanwhile.
    pub(crate) fn is_awaiting(&self) -> bool {
        self.accepts_claims() || self.is_queueing
    }

    pub(crate) fn accepts_claims(&self) -> bool {
        !self.awaited.is_empty()
    }

    pub(crate) fn is_queueing(&self) -> bool {
        self.is_queueing
    }

    pub(crate) fn set_queueing(&mut self, is_queueing: bool) {
        self.is_queueing = is_queueing;
    }

    pub(crate) fn rejoin_deadline(&self) -> Option<Timestamp> {
        self.accepts_claims().then_some(self.rejoin_until)
    }

    /// Stops waiting for one member. Returns whether the member was awaited.
    pub(crate) fn stop_awaiting(&mut self, id: MemberId) -> bool {
        let before = self.awaited.len();
        self.awaited.retain(|(awaited, _)| *awaited != id);
        self.awaited.len() < before
    }

    pub(crate) fn stop_awaiting_all(&mut self) {
        self.awaited = Vec::new();
    }
}
