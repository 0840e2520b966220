//! The consumer groups of a run and their memberships.
//!
//! A membership lasts from a member's join until it leaves. The checker keeps all memberships in memory, because they
//! are few. All records of a membership must come from one process, in order.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Epoch, Token};

use super::error::Fault;
use super::finding::Origin;
use super::names::{ClusterNo, FilterNo, GroupNo, MemberNo, Names};
use crate::history::{GroupJoin, GroupSeek, GroupStart, LeaveReason, Nanos};

/// The largest number of groups in a run, and the largest number of memberships.
const MEMBERSHIPS_MAX: usize = 1 << 24;
/// A group stores its progress under a key_partition that consists of this prefix and the group's name.
const RECORDS: &str = "!system/group/";

/// A consumer group in one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) name: String,
    pub(crate) cluster: ClusterNo,
    pub(crate) filter: FilterNo,
    pub(crate) start: GroupStart,
    pub(crate) ack_deadline: Duration,
    /// When the first member joined.
    pub(crate) since: Nanos,
    /// The hash of the key_partition under which the group stores its progress. It selects a vbucket, whose leader is
    /// the group's coordinator.
    pub(crate) records: Token,
    /// The time of each coordinator's first delivery to a member. The key is the coordinator's epoch.
    coordinators: BTreeMap<Epoch, Nanos>,
    /// When the group was drained: the first time that a member left because no more messages arrived. `None` if no
    /// member left for this reason.
    pub(crate) drained: Option<Nanos>,
    /// Whether any member stopped early: it died, got an error from the broker, or left before the group ran out of
    /// messages.
    pub(crate) has_lost_members: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership {
    pub(crate) group: GroupNo,
    pub(crate) ended: Option<(Nanos, LeaveReason)>,
    origin: Origin,
}

/// A confirmed seek: see [`GroupSeek`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seek {
    pub(crate) begun: Nanos,
    pub(crate) confirmed: Nanos,
    pub(crate) since: Option<Nanos>,
}

/// Every group and membership of a run.
#[derive(Default, Debug)]
pub(crate) struct Groups {
    groups: Vec<Group>,
    numbers: BTreeMap<(ClusterNo, String), GroupNo>,
    names: Names,
    memberships: Vec<Membership>,
    /// The seeks of each group name, in the order of their confirmations.
    seeks: BTreeMap<String, Vec<Seek>>,
}

impl Groups {
    pub(crate) fn join(
        &mut self,
        join: &GroupJoin,
        (cluster, filter): (ClusterNo, FilterNo),
        at: Nanos,
        origin: Origin,
    ) -> Result<(), Fault> {
        let next = GroupNo(u32::try_from(self.groups.len()).unwrap_or(u32::MAX));
        let group = *self.numbers.entry((cluster, join.group.clone())).or_insert(next);
        if group == next {
            self.groups.push(Group {
                name: join.group.clone(),
                cluster,
                filter,
                start: join.start,
                ack_deadline: Duration::from_millis(join.ack_deadline_ms),
                since: at,
                records: Token::of(format!("{RECORDS}{}", join.group).as_bytes(), b""),
                coordinators: BTreeMap::new(),
                drained: None,
                has_lost_members: false,
            });
        } else if let Some(group) = self.group_mut(group) {
            group.since = group.since.min(at);
        }
        if self.names.find(&join.member).is_some() {
            return Err(Fault::SecondJoin { member: join.member.clone() });
        }
        self.names.number(&join.member, MEMBERSHIPS_MAX).ok_or(Fault::TooManyNames(MEMBERSHIPS_MAX))?;
        self.memberships.push(Membership { group, ended: None, origin });
        Ok(())
    }

    /// Finds the membership of `member`, for the history record at `origin`. Fails unless the same process has recorded
    /// the member's join.
    pub(crate) fn of_record(&self, member: &str, origin: Origin) -> Result<(MemberNo, Membership), Fault> {
        let missing = || Fault::NoJoin { member: member.to_owned() };
        let number = self.names.find(member).map(MemberNo).ok_or_else(missing)?;
        let membership = self.membership(number).filter(|it| it.origin.source == origin.source);
        Ok((number, *membership.ok_or_else(missing)?))
    }

    pub(crate) fn leave(&mut self, member: MemberNo, at: Nanos, reason: LeaveReason) {
        let Some(membership) = usize::try_from(member.0).ok().and_then(|at| self.memberships.get_mut(at)) else {
            return;
        };
        membership.ended = Some((at, reason));
        let group = membership.group;
        let Some(group) = self.group_mut(group) else { return };
        match reason {
            LeaveReason::Done => group.drained = Some(group.drained.map_or(at, |drained| drained.min(at))),
            LeaveReason::Left | LeaveReason::Died | LeaveReason::Refused => group.has_lost_members = true,
        }
    }

    pub(crate) fn seek(&mut self, confirmed: Nanos, seek: &GroupSeek) {
        let seeks = self.seeks.entry(seek.group.clone()).or_default();
        let index = seeks.partition_point(|earlier| earlier.confirmed <= confirmed);
        seeks.insert(index, Seek { begun: seek.begun_ns, confirmed, since: seek.since_ns });
    }

    pub(crate) fn seeks_of(&self, group: &Group) -> &[Seek] {
        self.seeks.get(&group.name).map_or(&[], Vec::as_slice)
    }

    /// Notes that a member got a message at the time `at`, from the coordinator with the epoch `coordinator`.
    pub(crate) fn see_coordinator(&mut self, group: GroupNo, coordinator: Epoch, at: Nanos) {
        if let Some(group) = self.group_mut(group) {
            let first = group.coordinators.entry(coordinator).or_insert(at);
            *first = at.min(*first);
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (GroupNo, &Group)> {
        (0..).map(GroupNo).zip(&self.groups)
    }

    pub(crate) fn group(&self, group: GroupNo) -> Option<&Group> {
        self.groups.get(usize::try_from(group.0).ok()?)
    }

    pub(crate) fn membership(&self, member: MemberNo) -> Option<&Membership> {
        self.memberships.get(usize::try_from(member.0).ok()?)
    }

    pub(crate) fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    pub(crate) fn name(&self, member: MemberNo) -> &str {
        self.names.name(member.0)
    }

    fn group_mut(&mut self, group: GroupNo) -> Option<&mut Group> {
        self.groups.get_mut(usize::try_from(group.0).ok()?)
    }
}

impl Group {
    /// The time of the first delivery by the next coordinator after the epoch `coordinator`. `None` if no later
    /// coordinator delivered a message.
    pub(crate) fn next_coordinator(&self, coordinator: Epoch) -> Option<Nanos> {
        self.coordinators.range(coordinator..).find(|(epoch, _)| **epoch > coordinator).map(|(_, at)| *at)
    }
}
