//! The members of a group, their credit, and whether they seem to work.
//!
//! [`Members`] knows how many jobs a member holds, but not which ones. [`join`] admits members, [`turns`] chooses the
//! member that gets a job, and [`isolation`] the one that gets a suspect. [`takers`] has the members that ask for their jobs.
//!
//! **Silent members.** A member that misses an ack deadline is *silent* until it settles a job or extends a deadline.
//! While other members are active, a silent member receives nothing. So a member that hangs cannot collect all jobs.
//! With key affinity, a member can also stall its key_partitions by granting no credit. If it holds no job and has no
//! credit for `ack_deadline`, it is silent too, until it grants credit.

mod isolation;
mod join;
mod takers;
mod turns;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Index;
use std::time::Duration;

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;

pub(crate) use self::isolation::Company;
use self::isolation::{Reservation, Suspects};
pub use self::join::{Held, Join, JoinError, REJOIN_MAX};
use self::takers::Taker;
pub use self::takers::{ANONYMOUS, Lease, Poll, PollId, Taken};
pub(crate) use self::takers::{ANONYMOUS_NAME, PAGE_BYTES};
pub(crate) use self::turns::mix;
use crate::clock::Pause;
use crate::pool::{Key, SmallPool};
use crate::stats::Stats;

/// The maximum number of members in a group.
pub const MEMBERS_MAX: usize = 1_024;
/// The highest weight that a member can have. The lowest weight is 1.
pub const WEIGHT_MAX: u32 = 10_000;
/// The maximum number of unsettled messages that one member can hold. A higher credit does not raise this limit.
pub const MEMBER_OUTSTANDING_MAX: usize = 16_384;

/// Identifies a member. The client chooses a random id before it joins, and keeps the id when it connects again. So the
/// member keeps its messages and key_partitions when the coordinator changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MemberId(pub u64);

/// Identifies the sender of an ack or a nack. Both are called *settlements*.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Session {
    /// The member that sends the settlement.
    pub member: MemberId,
    /// The epoch of the coordinator that the member joined ([`Group::epoch`](crate::Group::epoch)). The group ignores
    /// an ack or nack with another epoch, such as one that the member sent before a failover.
    pub epoch: Epoch,
}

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
enum Presence {
    Active,
    Silent,
    /// With key affinity: the member granted no credit by its `credit_deadline`, so its key_partitions move to other
    /// members. Its next grant makes it active again.
    OutOfCredit,
    /// The member is being removed. It gets no messages and no key_partitions.
    Leaving,
}

/// One member. Other components read the open fields, and only [`Members`] changes them.
pub(crate) struct Member {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    /// Whether the member announced in its latest join that it confirms gap notices. If not, the group treats a notice
    /// as confirmed as soon as it is sent.
    pub(crate) confirms_gaps: bool,
    /// Whether the member announced in its latest join that it answers recalls.
    pub(crate) takes_recalls: bool,
    /// The number of jobs that the member holds.
    pub(crate) outstanding: usize,
    /// When the member has last settled or extended a job, or has polled.
    pub(crate) heard_at: Timestamp,
    /// A job on which the member still works, although the group has taken it back. The next settlement clears it.
    pub(crate) hangs_on: Option<(VBucketId, Offset)>,
    /// Whether the member has lost jobs that may still block or kill it, and has not answered since.
    pub(crate) has_unknown_work: bool,
    taker: Option<Box<Taker>>,
    suspects: Suspects,
    /// Whether the member gets no job until it can run a suspect alone.
    is_reserved: bool,
    weight: u32,
    credit: u64,
    /// Whether the member wants no further job until it joins again.
    is_draining: bool,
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
    credit_deadline: Option<Timestamp>,
}

/// The members of one group.
#[derive(Default)]
pub(crate) struct Members {
    /// The leader epoch of the vbucket that stores the group's progress. The leader of that vbucket is the group's
    /// coordinator, so each new coordinator has a higher epoch.
    epoch: Epoch,
    all: SmallPool<Member>,
    by_id: BTreeMap<MemberId, Key<Member>>,
    /// The last [`MEMBERS_MAX`] members that have left.
    former: VecDeque<MemberId>,
    /// After a failover or a seek: id and name of the members that have yet to rejoin.
    awaited: Vec<(MemberId, String)>,
    /// When the wait for `awaited` ends.
    rejoin_until: Timestamp,
    /// Whether that wait is over, and the group has not queued all unclaimed jobs yet.
    is_queueing: bool,
    takers: Vec<Key<Member>>,
    /// After a pause of the coordinator, no lease ends before this time.
    leases_last_until: Timestamp,
    reservation: Reservation,
    /// The number of members in the state [`Presence::Active`].
    active: usize,
    /// The scheduler's current virtual time: the highest [`Member::pass`] at which a member has received a job.
    pass: u128,
    /// The number of deliveries to all members together.
    served: u64,
    /// When the next member in turn is busy, members with lower weights wait for it until this time at most.
    waits_until: Option<Timestamp>,
}

impl Index<Key<Member>> for Members {
    type Output = Member;

    fn index(&self, key: Key<Member>) -> &Member {
        &self.all[key]
    }
}

impl Members {
    pub(crate) fn new(epoch: Epoch) -> Self {
        Self { epoch, ..Self::default() }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key<Member>, &Member)> {
        self.all.iter()
    }

    /// The member with a key. `None` when it has left, and no other member has got the key.
    pub(crate) fn try_index(&self, key: Key<Member>) -> Option<&Member> {
        self.all.try_index(key)
    }

    pub(crate) fn find(&self, id: MemberId) -> Option<Key<Member>> {
        self.by_id.get(&id).copied()
    }

    /// The member of a session, if it has joined this coordinator.
    pub(crate) fn find_session(&self, session: Session) -> Option<Key<Member>> {
        self.find(session.member).filter(|_| session.epoch == self.epoch)
    }

    /// Like [`Members::find_session`], and counts the settlement of another sender as late or foreign.
    pub(crate) fn sender(&self, from: Session, stats: &mut Stats) -> Option<Key<Member>> {
        if from.epoch != self.epoch {
            stats.late_acks += 1;
            return None;
        }
        let member = self.find(from.member);
        stats.foreign_acks += u64::from(member.is_none());
        member
    }

    /// Counts a job that a member holds from now on.
    pub(crate) fn add_outstanding(&mut self, key: Key<Member>, company: Company) {
        let member = &mut self.all[key];
        member.outstanding += 1;
        member.suspects.add(company);
    }

    /// Counts a job that a member no longer holds.
    pub(crate) fn remove_outstanding(&mut self, key: Key<Member>, company: Company) {
        let member = &mut self.all[key];
        member.outstanding -= 1;
        member.suspects.remove(company);
    }

    pub(crate) fn hear(&mut self, now: Timestamp, key: Key<Member>) {
        self.all[key].heard_at = now;
    }

    /// Marks a member as active, because its ack or nack shows that it does not hang. Returns whether that is a change.
    pub(crate) fn mark_active(&mut self, key: Key<Member>) -> bool {
        !self.all[key].is_draining && self.set_presence(key, Presence::Active)
    }

    /// Marks a member that has missed an ack deadline. Returns whether that is a change.
    pub(crate) fn mark_silent(&mut self, key: Key<Member>) -> bool {
        self.set_presence(key, Presence::Silent)
    }

    /// Notes that a member works on a job that it does not hold.
    pub(crate) fn start_hanging(&mut self, key: Key<Member>, job: (VBucketId, Offset)) {
        self.all[key].hangs_on.get_or_insert(job);
    }

    /// Notes that a member has sent a settlement for a job.
    pub(crate) fn end_hanging(&mut self, key: Key<Member>, job: (VBucketId, Offset)) {
        self.all[key].hangs_on.take_if(|hangs_on| *hangs_on == job);
    }

    /// Has no effect on a member that cannot answer while a handler hangs. Its hanging job would never fail for certain.
    pub(crate) fn set_unknown_work(&mut self, key: Key<Member>, has_unknown_work: bool) {
        let member = &mut self.all[key];
        member.has_unknown_work = has_unknown_work && (member.takes_recalls || member.is_taker());
    }

    pub(crate) fn allow_recalls(&mut self, key: Key<Member>) {
        self.all[key].takes_recalls = true;
    }

    /// Adds credit to a member. Returns true if this changes the member from [`Presence::OutOfCredit`] to active.
    pub(crate) fn grant(&mut self, key: Key<Member>, messages: u64) -> bool {
        let member = &mut self.all[key];
        member.credit = member.credit.saturating_add(messages);
        messages > 0 && member.presence == Presence::OutOfCredit && self.set_presence(key, Presence::Active)
    }

    /// Stops the deliveries to a member until it joins again. A taker's credit ends with its polls instead.
    pub(crate) fn withdraw_credit(&mut self, id: MemberId) {
        if let Some(key) = self.find(id).filter(|key| !self.all[*key].is_taker()) {
            self.all[key].credit = 0;
        }
    }

    /// Like [`Members::withdraw_credit`], and the member's settlements no longer make it active.
    pub(crate) fn drain(&mut self, key: Key<Member>) {
        self.all[key].credit = 0;
        self.all[key].is_draining = true;
        self.set_presence(key, Presence::OutOfCredit);
    }

    /// Starts a timeout for each active member that holds no message and has no credit. Unless the member sends new
    /// credit by `deadline`, its key_partitions can move to other members. A running timeout keeps its earlier
    /// deadline.
    pub(crate) fn await_credit(&mut self, deadline: Timestamp) {
        for (_, member) in self.all.iter_mut() {
            member.credit_deadline = member.must_grant().then(|| member.credit_deadline.unwrap_or(deadline));
        }
    }

    /// Marks the next member that has granted no credit by its deadline, and returns it.
    pub(crate) fn time_out_credit(&mut self, now: Timestamp) -> Option<Key<Member>> {
        let (_, key) = self.first_credit_deadline().filter(|(deadline, _)| *deadline <= now)?;
        self.set_presence(key, Presence::OutOfCredit);
        Some(key)
    }

    /// The earliest end of a wait for credit, or for members that have yet to rejoin.
    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        let credit = self.first_credit_deadline().map(|(deadline, _)| deadline);
        [credit, self.rejoin_deadline()].into_iter().flatten().min()
    }

    /// When the deliveries stop waiting for a member with a higher weight.
    pub(crate) fn waits_until(&self) -> Option<Timestamp> {
        self.waits_until
    }

    /// Gives the members and the takers the time back in which the coordinator did not run.
    pub(crate) fn postpone_deadlines(&mut self, now: Timestamp, pause: Pause, ack_deadline: Duration) {
        self.leases_last_until = self.leases_last_until.max(pause.postpone(now, now, ack_deadline));
        for (_, member) in self.all.iter_mut() {
            member.credit_deadline = member.credit_deadline.map(|end| pause.postpone(now, end, ack_deadline));
        }
        self.rejoin_until = pause.postpone(now, self.rejoin_until, REJOIN_MAX);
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

    /// Among the members that must send new credit, finds the one with the earliest deadline. Returns that deadline and
    /// the member.
    fn first_credit_deadline(&self) -> Option<(Timestamp, Key<Member>)> {
        let awaited = self.all.iter().filter(|(_, member)| member.must_grant());
        awaited.filter_map(|(key, member)| Some((member.credit_deadline?, key))).min_by_key(|(deadline, _)| *deadline)
    }

    /// Sets the member's [`Presence`]. Returns whether the value changed.
    fn set_presence(&mut self, key: Key<Member>, presence: Presence) -> bool {
        let before = std::mem::replace(&mut self.all[key].presence, presence);
        self.all[key].hangs_on.take_if(|_| presence == Presence::Active);
        self.all[key].has_unknown_work &= presence != Presence::Active;
        self.active += usize::from(presence == Presence::Active);
        self.active -= usize::from(before == Presence::Active);
        before != presence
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
}
