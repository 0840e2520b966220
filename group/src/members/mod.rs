//! The members of a group, their credit, and the choice of the member that gets a message.
//!
//! **Round robin** uses stride scheduling (Waldspurger and Weihl, 1995). Each member has a counter, its *pass*. A
//! delivery raises the pass by an amount that is inversely proportional to the member's weight. The member with the
//! lowest pass is next, so shares are exact to one message. A member that returns after a pause does not make up for
//! its missed turns.
//!
//! When the member with the highest weight runs out of credit, members with lower weights wait instead of taking its
//! turns. Otherwise, under load, a canary with 5% of the total weight would get far more than 5% of the messages. The
//! wait has a limit, in case the awaited member hangs: twice as long as its previous stall.
//!
//! **Key affinity** uses weighted rendezvous hashing. Each member has a score for each key_partition, and the member
//! with the highest score owns it. The score depends only on the key_partition's token, the member's id and its weight.
//! So the next coordinator chooses the same owner. A key_partition moves only when its owner leaves or seems to hang,
//! or another member gets a higher score.
//!
//! **Silent members.** A member that misses an ack deadline is *silent* until it settles a message or extends a
//! deadline. While other members are active, a silent member receives nothing. So a member that hangs cannot collect
//! all messages. With key affinity, a member can also stall its key_partitions by granting no credit. If it holds no
//! message and has no credit for `ack_deadline`, it is silent too, until it grants credit.
//!
//! Each choice of a member scans all members. Up to about a hundred members, that is faster than a heap.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use crate::message::Message;
use crate::partitions::Partition;
use crate::pool::{Key, List, Pool};
use crate::priority::Ranked;

/// The maximum number of members in a group.
pub const MEMBERS_MAX: usize = 1_024;
/// The highest weight that a member can have. The lowest weight is 1.
pub const WEIGHT_MAX: u32 = 10_000;
/// The maximum number of unsettled messages that one member can hold. A higher credit does not raise this limit.
pub const MEMBER_OUTSTANDING_MAX: usize = 16_384;
/// When the member with the highest weight is out of credit, the others wait so that they do not take its share. These
/// two constants bound the wait.
pub(crate) const PATIENCE_MIN: Duration = Duration::from_millis(100);
const PATIENCE_MAX: Duration = Duration::from_secs(30);

/// Identifies a member. The client chooses a random id before it joins, and keeps the id when it connects again. So the
/// member keeps its messages and key_partitions when the coordinator changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MemberId(pub u64);

/// The state of one member, for reports to users.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The member's id.
    pub id: MemberId,
    /// The member's name.
    pub name: String,
    /// The member's weight.
    pub weight: u32,
    /// How many more messages the group may send to the member.
    pub credit: u64,
    /// The number of messages that the member holds.
    pub outstanding: usize,
    /// Whether the group suspects that the member hangs. There are two causes:
    /// - The member missed an ack deadline. Since then, it has not settled a message, extended a deadline or rejoined.
    /// - The group uses key affinity, and the member had neither credit nor messages for as long as an ack deadline.
    pub is_silent: bool,
    /// The vbucket and offset of a message on which the member still works, although the group has taken it back.
    pub hangs_on: Option<(VBucketId, Offset)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Presence {
    Active,
    Silent,
    /// With key affinity: the member granted no credit by its `credit_deadline`, so its key_partitions move to other
    /// members. Its next grant makes it active again.
    OutOfCredit,
    /// The member is being removed. It gets no messages and no key_partitions.
    Leaving,
}

pub(crate) struct Member {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    pub(crate) weight: u32,
    pub(crate) credit: u64,
    /// Whether the member announced in its latest join that it confirms gap notices. If not, the group treats a notice
    /// as confirmed as soon as it is sent.
    pub(crate) confirms_gaps: bool,
    /// Whether the member announced in its latest join that it answers recalls.
    pub(crate) takes_recalls: bool,
    /// Whether the member wants no further message until it joins again.
    pub(crate) is_draining: bool,
    /// The number of messages whose recall the member has not answered.
    pub(crate) recalled: usize,
    /// The number of messages that the member holds.
    pub(crate) outstanding: usize,
    /// The messages that the member holds, in the order of their delivery.
    pub(crate) held: List<Message>,
    /// Whether the member holds a suspect message, and so must get no other one.
    pub(crate) is_isolated: bool,
    /// A message on which the member still works, although the group has taken it back. The next settlement clears it.
    pub(crate) hangs_on: Option<(VBucketId, Offset)>,
    /// Those key_partitions of this member that have a message to deliver.
    pub(crate) ready: Ranked<List<Partition>>,
    presence: Presence,
    /// The virtual time of this member's next turn. The member with the lowest pass receives the next message.
    ///
    /// A value below [`Members::pass`] counts as equal to it. Otherwise a member that has paused would have by far the
    /// lowest pass, and would get all messages for a while.
    pass: u128,
    /// The group's delivery count ([`Members::served`]) at the latest delivery to this member. It breaks ties: of
    /// members with equal `pass`, the one that has waited longest is next.
    served: u64,
    /// When the member became *busy*: it ran out of credit, or holds as many messages as it may. `None` when the member
    /// is not busy.
    busy_since: Option<Timestamp>,
    /// How long members with lower weights wait for this member while it is busy (see `busy_since`). The wait keeps
    /// them from taking this member's share. Used only for the active members with the highest weight.
    patience: Duration,
    /// The time by which the member must grant credit, or else become [`Presence::OutOfCredit`]. Set only with key
    /// affinity, while the member has no credit and holds no message.
    pub(crate) credit_deadline: Option<Timestamp>,
}

/// Each delivery adds `STRIDE / weight` to the receiver's [`Member::pass`]. `STRIDE` is large to keep the rounding
/// error of this division small. A pass can overflow only after 2^64 deliveries.
const STRIDE: u128 = 1 << 64;

/// The members of one group.
#[derive(Default)]
pub(crate) struct Members {
    pub(crate) all: Pool<Member>,
    by_id: BTreeMap<MemberId, Key<Member>>,
    /// The last [`MEMBERS_MAX`] members that have left.
    former: VecDeque<MemberId>,
    /// The number of members in the state [`Presence::Active`].
    active: usize,
    /// The scheduler's current virtual time: the highest [`Member::pass`] at which a member has received a message.
    pass: u128,
    /// The number of deliveries to all members together.
    served: u64,
    /// When the next member in turn is busy, members with lower weights wait for it until this time at most.
    pub(crate) waits_until: Option<Timestamp>,
}

impl Members {
    pub(crate) fn find(&self, id: MemberId) -> Option<Key<Member>> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn insert(&mut self, id: MemberId, name: String, weight: u32, credit: u64) -> Key<Member> {
        let key = self.all.insert(Member {
            id,
            name,
            weight,
            credit,
            confirms_gaps: false,
            takes_recalls: false,
            is_draining: false,
            recalled: 0,
            outstanding: 0,
            held: List::default(),
            is_isolated: false,
            hangs_on: None,
            ready: Ranked::default(),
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

    /// Removes a member. It must hold no messages and own no key_partitions.
    pub(crate) fn remove(&mut self, key: Key<Member>) {
        self.set_presence(key, Presence::Leaving);
        let member = self.all.remove(key);
        assert_eq!(member.outstanding, 0, "member {:?} leaves with messages", member.id);
        self.by_id.remove(&member.id);
        self.former.truncate(MEMBERS_MAX - 1);
        self.former.push_front(member.id);
    }

    /// Whether a member with this id has recently left.
    pub(crate) fn was_member(&self, id: MemberId) -> bool {
        self.former.contains(&id)
    }

    /// Sets the member's [`Presence`]. Returns whether the value changed.
    pub(crate) fn set_presence(&mut self, key: Key<Member>, presence: Presence) -> bool {
        let before = std::mem::replace(&mut self.all[key].presence, presence);
        self.all[key].hangs_on.take_if(|_| presence == Presence::Active);
        self.active += usize::from(presence == Presence::Active);
        self.active -= usize::from(before == Presence::Active);
        before != presence
    }

    /// Whether the group may hand a message to this member now.
    fn may_receive(&self, member: &Member) -> bool {
        let is_heard = match member.presence {
            Presence::Active => true,
            Presence::Silent => self.active == 0,
            Presence::OutOfCredit | Presence::Leaving => false,
        };
        is_heard && !member.is_isolated && member.credit > 0 && member.outstanding < MEMBER_OUTSTANDING_MAX
    }

    /// The member that gets the next message, by weighted round robin. `None` when no member can take a message.
    ///
    /// Also `None` when a member with the highest weight has its turn, but cannot take a message yet. Members with
    /// lower weights must then wait, so that they do not take its share. This call sets `waits_until` to the end of
    /// that wait.
    pub(crate) fn next_in_turn(&mut self, now: Timestamp) -> Option<Key<Member>> {
        let active = || self.all.iter().map(|(_, member)| member).filter(|member| member.presence == Presence::Active);
        let heaviest = active().map(|member| member.weight).max().unwrap_or_default();
        let busy = active().filter(|member| member.weight == heaviest && !self.may_receive(member));
        let awaited = busy.filter_map(|member| Some((self.turn(member), member.busy_since?.plus(member.patience))));
        let awaited = awaited.filter(|(_, until)| *until > now).min();
        let is_earlier = |member: &Member| awaited.is_none_or(|(turn, _)| self.turn(member) < turn);
        let next =
            self.first_in_turn(|member| self.may_receive(member) && (member.weight >= heaviest || is_earlier(member)));
        self.waits_until = awaited.filter(|_| next.is_none()).map(|(_, until)| until);
        next
    }

    /// The member that gets a suspect message: the next one in the round robin that holds no message.
    pub(crate) fn next_idle(&self) -> Option<Key<Member>> {
        self.first_in_turn(|member| self.may_receive(member) && member.outstanding == 0)
    }

    /// The member that gets a returned message: the one that holds the fewest.
    pub(crate) fn least_busy(&self) -> Option<Key<Member>> {
        let ready = self.all.iter().filter(|(_, member)| self.may_receive(member));
        ready.min_by_key(|(_, member)| (member.load(), self.turn(member))).map(|(key, _)| key)
    }

    /// The number of the idle members, and their credit. `None` when there is none. Also `None` when weights differ, because
    /// the shares come first then.
    pub(crate) fn idle_peers(&self) -> Option<(usize, usize)> {
        let members = || self.all.iter().map(|(_, member)| member);
        let is_idle = |it: &&Member| it.presence == Presence::Active && it.load() == 0 && self.may_receive(it);
        let (idle, credit) =
            members().filter(is_idle).fold((0, 0), |(idle, credit), it| (idle + 1, credit + it.capacity()));
        let weight = members().next()?.weight;
        (idle > 0 && members().all(|member| member.weight == weight)).then_some((idle, credit))
    }

    /// Whether a key_partition has a message for a member.
    pub(crate) fn has_ready_partition(&self) -> bool {
        self.all.iter().any(|(_, member)| member.ready.find(List::first).is_some())
    }

    /// Chooses the member that gets a gap notice: the next one in the round robin, even if it has no credit. Skips
    /// inactive members, unless no member is active.
    pub(crate) fn next_to_notify(&self) -> Option<MemberId> {
        let key = self.first_in_turn(|member| member.presence == Presence::Active || self.active == 0)?;
        Some(self.all[key].id)
    }

    /// The member after `previous` in the order of ids, wrapping around. The group resends an unconfirmed gap notice to
    /// this member.
    pub(crate) fn next_after(&self, previous: MemberId) -> Option<MemberId> {
        self.all.iter().map(|(_, member)| member.id).min_by_key(|id| (*id <= previous, *id))
    }

    fn first_in_turn(&self, may: impl Fn(&Member) -> bool) -> Option<Key<Member>> {
        let waiting = self.all.iter().filter(|(_, member)| may(member));
        waiting.min_by_key(|(_, member)| self.turn(member)).map(|(key, _)| key)
    }

    /// The sort key for weighted round robin. The member with the lowest key gets the next message.
    fn turn(&self, member: &Member) -> (u128, u64) {
        (member.pass.max(self.pass), member.served)
    }

    /// Finds a member that may receive a message, and a `key_partition` of this member that has a message to deliver.
    /// When `is_suspect` returns true for that key_partition, the member must hold no other message.
    pub(crate) fn next_with_partition(
        &self,
        is_suspect: impl Fn(Key<Partition>) -> bool,
    ) -> Option<(Key<Member>, Key<Partition>)> {
        let mut ready =
            self.all.iter().filter_map(|(key, member)| Some((key, member, member.ready.find(List::first)?)));
        let may = |member: &Member, partition| {
            self.may_receive(member) && (member.outstanding == 0 || !is_suspect(partition))
        };
        ready.find(|(_, member, partition)| may(member, *partition)).map(|(key, _, partition)| (key, partition))
    }

    /// Records a delivery to a member: takes one credit, and schedules the member's next turn. The higher the weight,
    /// the sooner that turn comes.
    pub(crate) fn handle_delivered(&mut self, now: Timestamp, key: Key<Member>) {
        let member = &mut self.all[key];
        self.pass = self.pass.max(member.pass);
        self.served += 1;
        member.pass = self.pass + STRIDE / u128::from(member.weight);
        member.served = self.served;
        member.credit -= 1;
        let is_busy = member.credit == 0 || member.outstanding + 1 >= MEMBER_OUTSTANDING_MAX;
        member.busy_since = is_busy.then_some(now);
    }

    /// Finds the members that were busy, for example out of credit, and can take messages again. For each, sets how
    /// long members with lower weights may wait for it next time. That is twice the busy period that just ended,
    /// clamped between [`PATIENCE_MIN`] and [`PATIENCE_MAX`].
    pub(crate) fn note_ready(&mut self, now: Timestamp) {
        for (_, member) in self.all.iter_mut() {
            if member.credit > 0
                && member.outstanding < MEMBER_OUTSTANDING_MAX
                && let Some(since) = member.busy_since.take()
            {
                member.patience = (now.since(since) * 2).clamp(PATIENCE_MIN, PATIENCE_MAX);
            }
        }
    }

    /// Adds credit to a member. Returns true if this changes the member from [`Presence::OutOfCredit`] to active.
    pub(crate) fn grant(&mut self, key: Key<Member>, messages: u64) -> bool {
        let member = &mut self.all[key];
        member.credit = member.credit.saturating_add(messages);
        messages > 0 && member.presence == Presence::OutOfCredit && self.set_presence(key, Presence::Active)
    }

    /// Starts a timeout for each active member that holds no message and has no credit. Unless the member sends new
    /// credit by `deadline`, its key_partitions can move to other members. A running timeout keeps its earlier
    /// deadline.
    pub(crate) fn await_credit(&mut self, deadline: Timestamp) {
        for (_, member) in self.all.iter_mut() {
            member.credit_deadline = member.must_grant().then(|| member.credit_deadline.unwrap_or(deadline));
        }
    }

    /// Among the members that must send new credit, finds the one with the earliest deadline. Returns that deadline and
    /// the member.
    pub(crate) fn first_credit_deadline(&self) -> Option<(Timestamp, Key<Member>)> {
        let awaited = self.all.iter().filter(|(_, member)| member.must_grant());
        awaited.filter_map(|(key, member)| Some((member.credit_deadline?, key))).min_by_key(|(deadline, _)| *deadline)
    }

    /// The member that owns the `key_partition` with this token (hash), by weighted rendezvous hashing.
    pub(crate) fn owner_of(&self, token: Token) -> Option<Key<Member>> {
        let present = self.all.iter().filter(|(_, member)| member.presence != Presence::Leaving);
        present.max_by_key(|(_, member)| member.rank(token)).map(|(key, _)| key)
    }

    /// Whether rendezvous hashing prefers member `one` to `other` for the `key_partition` with this token (hash).
    pub(crate) fn outranks(&self, one: Key<Member>, other: Key<Member>, token: Token) -> bool {
        self.all[one].rank(token) > self.all[other].rank(token)
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = MemberStatus> {
        self.all.iter().map(|(_, member)| MemberStatus {
            id: member.id,
            name: member.name.clone(),
            weight: member.weight,
            credit: member.credit,
            outstanding: member.outstanding,
            is_silent: matches!(member.presence, Presence::Silent | Presence::OutOfCredit),
            hangs_on: member.hangs_on,
        })
    }
}

impl Member {
    /// The number of messages that occupy the member.
    pub(crate) fn load(&self) -> usize {
        self.outstanding + usize::from(self.hangs_on.is_some())
    }

    /// How many messages the member can hold in total: its current messages plus its remaining credit, at most
    /// `MEMBER_OUTSTANDING_MAX`.
    pub(crate) fn capacity(&self) -> usize {
        let credit = usize::try_from(self.credit).unwrap_or(usize::MAX);
        credit.saturating_add(self.outstanding).min(MEMBER_OUTSTANDING_MAX)
    }

    /// Whether the member must send new credit to show that it does not hang. True for an active member that holds no
    /// message and has no credit. Such a member has nothing to acknowledge, so ack deadlines cannot reveal a hang.
    fn must_grant(&self) -> bool {
        self.presence == Presence::Active && self.credit == 0 && self.outstanding == 0
    }

    /// The rank of this member for the `key_partition` with this token (hash). The member with the highest rank owns
    /// the key_partition.
    fn rank(&self, token: Token) -> (bool, bool, u64, MemberId) {
        let hash = mix(mix(self.id.0) ^ u64::from(token.0));
        // Scale the top 53 bits of the hash to a number between 0 and 1; an `f64` has 53 bits of precision. Adding 0.5
        // avoids 0, whose logarithm is infinite.
        let uniform = ((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
        let score = f64::from(self.weight) / -uniform.ln();
        // Use the bits of `score`, because `f64` is not `Ord`. The bits of positive floats sort like the floats.
        (self.presence == Presence::Active, self.presence == Presence::Silent, score.to_bits(), self.id)
    }
}

/// The finalizer of SplitMix64, by Sebastiano Vigna: each bit of the input affects each bit of the result.
pub(crate) fn mix(mut bits: u64) -> u64 {
    bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
