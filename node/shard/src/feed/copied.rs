//! Decides when readers get history from other replicas, although this node is in sync.
//!
//! A node that has copied full logs evicts in the order of copying. So it can lack recent messages until its log is replaced.
//! When no other replica helps, readers get their gaps from the local log for a while.

use std::collections::BTreeSet;

use broky_delivery::HEARTBEAT_SLOTS;
use broky_proto::id::{Member, VBucketId};
use broky_ring::map::ClusterMap;

use crate::budget::Stamp;
use crate::shard::Shard;

/// When no replica helps, the shard asks none for this many heartbeat slots: 9 s. Its readers must resume in this time.
const PAUSE_SLOTS: usize = 10 * HEARTBEAT_SLOTS;

#[derive(Default, Debug)]
pub(crate) struct Copied {
    stage: Stage,
    /// The replicas that have failed a request since the latest map or pause.
    failed: BTreeSet<Member>,
    /// The heartbeat slots until the shard asks other replicas again.
    pause_slots: usize,
}

/// Whether the node's log has blocks that the node has copied from leaders.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Stage {
    #[default]
    None,
    Arriving,
    /// All copies were in sync at this time.
    Arrived(Stamp),
}

impl Shard {
    /// Call this for each new map, before the vbuckets take their roles.
    pub(crate) fn watch_copies(&mut self, map: &ClusterMap) {
        let (me, copied) = (self.config.me, &mut self.upstreams.copied);
        copied.failed.clear();
        if map.vbuckets().any(|(_, vbucket)| vbucket.has_copy_at(me.node) && !vbucket.isr.contains(&me)) {
            copied.stage = Stage::Arriving;
        } else if copied.stage == Stage::Arriving {
            (copied.stage, copied.pause_slots) = (Stage::Arrived(self.config.memory.stamp()), 0);
        }
        self.publish_copied();
    }

    /// Call this when a part of the log has been replaced.
    pub(crate) fn expire_copies(&mut self) {
        let Stage::Arrived(arrival) = self.upstreams.copied.stage else { return };
        let others = self.config.memory.sum_of_others(self.config.shard).oldest;
        if others.into_iter().chain(self.memory.arenas.oldest_closed()).min().is_some_and(|oldest| oldest > arrival) {
            self.upstreams.copied.stage = Stage::None;
            self.publish_copied();
        }
    }

    /// Counts a heartbeat slot of the pause.
    pub(crate) fn count_pause(&mut self) {
        let copied = &mut self.upstreams.copied;
        if copied.pause_slots == 1 {
            copied.failed.clear();
        }
        copied.pause_slots = copied.pause_slots.saturating_sub(1);
        self.publish_copied();
    }

    pub(crate) fn note_failed_replica(&mut self, member: Member) {
        self.upstreams.copied.failed.insert(member);
    }

    /// The other replica that is to send history of an in-sync vbucket. The oldest process has most likely copied nothing lately.
    /// When there is none, begins a pause and returns this node.
    pub(crate) fn choose_replica(&mut self, vbucket: VBucketId) -> Member {
        let (me, copied) = (self.config.me, &mut self.upstreams.copied);
        let others = self.cluster.assignment(vbucket).isr.iter().filter(|it| **it != me && !copied.failed.contains(it));
        if let Some(oldest) = others.min_by_key(|member| member.incarnation) {
            return *oldest;
        }
        copied.pause_slots = PAUSE_SLOTS;
        self.publish_copied();
        me
    }

    fn publish_copied(&mut self) {
        let Copied { stage, pause_slots, .. } = self.upstreams.copied;
        self.delivery.set_recently_copied(stage != Stage::None && pause_slots == 0);
    }
}
