//! The checker's first pass over the records that consumer group members wrote.

use super::{Intake, Refusal, check_range};
use crate::check::compact::{GroupStep, GroupStepKind, Sighting, Spot};
use crate::check::error::Fault;
use crate::check::filter::Filter;
use crate::check::finding::Origin;
use crate::check::memberships::Group;
use crate::history::{GroupDeliver, GroupGap, GroupJoin, GroupLeave, GroupSettle, Nanos};

impl Intake {
    pub(super) fn take_group_join(&mut self, origin: Origin, at: Nanos, join: &GroupJoin) -> Result<(), Refusal> {
        let cluster = self.clusters.number(&join.cluster, at, origin)?;
        let filter = Filter { patterns: join.patterns.clone(), partitions: Vec::new() };
        let filter = self.sessions.filters.number(filter);
        self.groups.join(join, (cluster, filter), at, origin)?;
        Ok(())
    }

    pub(super) fn take_group_deliver(
        &mut self,
        origin: Origin,
        at: Nanos,
        deliver: &GroupDeliver<'_>,
    ) -> Result<(), Refusal> {
        let GroupDeliver { vbucket, lineage, epoch, offset, coordinator, crc32, hash64, .. } = *deliver;
        let (member, membership) = self.groups.of_record(&deliver.member, origin)?;
        let group = membership.group;
        self.groups.see_coordinator(group, coordinator, at);
        let vbucket = self.vbucket(vbucket, origin);
        let what = GroupStepKind::Deliver { coordinator };
        self.spools.push_group_step(&GroupStep { vbucket, group, member, offset, at, origin, what })?;
        let missing = || Fault::NoJoin { member: deliver.member.to_string() };
        let cluster = self.groups.group(group).map(|group: &Group| group.cluster).ok_or_else(missing)?;
        let spot = Spot { cluster, vbucket, lineage, offset };
        // The subscription time 0 is a placeholder that exempts group members from the `FalseGap` check. That check
        // warns when a message is reported as lost, but a reader that subscribed afterwards still gets it. A group may
        // do that, because its coordinator can still hold a message that the log has lost.
        let since = Nanos(0);
        let sighting = Sighting { spot, epoch, crc32, hash64, is_final: false, is_dump: false, since };
        self.take_sighting(origin, at, (deliver.producer, deliver.sequence), sighting)
    }

    pub(super) fn take_group_settle(
        &mut self,
        origin: Origin,
        at: Nanos,
        settle: &GroupSettle<'_>,
    ) -> Result<(), Refusal> {
        let (member, membership) = self.groups.of_record(&settle.member, origin)?;
        let (vbucket, what) = (self.vbucket(settle.vbucket, origin), GroupStepKind::Settle(settle.decision));
        let (group, offset) = (membership.group, settle.offset);
        self.spools.push_group_step(&GroupStep { vbucket, group, member, offset, at, origin, what })?;
        Ok(())
    }

    pub(super) fn take_group_gap(&mut self, origin: Origin, at: Nanos, gap: &GroupGap<'_>) -> Result<(), Refusal> {
        check_range(gap.from.0, gap.to.0)?;
        let (member, membership) = self.groups.of_record(&gap.member, origin)?;
        let (vbucket, what) = (self.vbucket(gap.vbucket, origin), GroupStepKind::Gap { to: gap.to });
        let (group, offset) = (membership.group, gap.from);
        self.spools.push_group_step(&GroupStep { vbucket, group, member, offset, at, origin, what })?;
        Ok(())
    }

    pub(super) fn take_group_leave(&mut self, origin: Origin, at: Nanos, leave: &GroupLeave) -> Result<(), Refusal> {
        let (member, _) = self.groups.of_record(&leave.member, origin)?;
        self.groups.leave(member, at, leave.reason);
        Ok(())
    }
}
