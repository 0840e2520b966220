//! Decides when readers get history from other replicas, although this node is in sync.
//!
//! A node that has copied full logs evicts in the order of copying. So it can lack recent messages until its log is replaced.
//! It also never learns the keys of the messages from before its copy, so only an older replica can refute their gap.
//! When no other replica helps, readers get their gaps from the local log for a while.

use std::collections::BTreeSet;

use broky_delivery::{Delivery, HEARTBEAT_SLOTS};
use broky_proto::id::Member;
use broky_ring::map::ClusterMap;

use crate::budget::Stamp;
use crate::config::ShardConfig;
use crate::memory::arena::Arenas;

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

impl Copied {
    /// Call this for each new map, before the vbuckets take their roles.
    pub(crate) fn handle_map(&mut self, map: &ClusterMap, config: &ShardConfig, delivery: &mut Delivery) {
        let me = config.me;
        self.failed.clear();
        if map.vbuckets().any(|(_, vbucket)| vbucket.has_copy_at(me.node) && !vbucket.isr.contains(&me)) {
            self.stage = Stage::Arriving;
        } else if self.stage == Stage::Arriving {
            (self.stage, self.pause_slots) = (Stage::Arrived(config.memory.stamp()), 0);
        }
        self.publish(delivery);
    }

    /// Call this when the node has evicted messages that other replicas pin.
    pub(crate) fn note_early_eviction(&mut self, config: &ShardConfig, delivery: &mut Delivery) {
        if self.stage != Stage::Arriving {
            self.stage = Stage::Arrived(config.memory.stamp());
        }
        self.publish(delivery);
    }

    /// Call this when a part of the log has been replaced.
    pub(super) fn expire(&mut self, config: &ShardConfig, arenas: &Arenas, delivery: &mut Delivery) {
        let Stage::Arrived(arrival) = self.stage else { return };
        let others = config.memory.sum_of_others(config.shard).oldest;
        if others.into_iter().chain(arenas.oldest_closed()).min().is_some_and(|oldest| oldest > arrival) {
            self.stage = Stage::None;
            self.publish(delivery);
        }
    }

    /// Counts a heartbeat slot of the pause.
    pub(crate) fn count_pause(&mut self, delivery: &mut Delivery) {
        if self.pause_slots == 1 {
            self.failed.clear();
        }
        self.pause_slots = self.pause_slots.saturating_sub(1);
        self.publish(delivery);
    }

    pub(crate) fn note_failed_replica(&mut self, member: Member) {
        self.failed.insert(member);
    }

    /// The other replica that is to send history of an in-sync vbucket. The oldest process has most likely copied nothing lately.
    /// When there is none, begins a pause and returns this node.
    pub(crate) fn choose_replica(&mut self, me: Member, isr: &[Member], delivery: &mut Delivery) -> Member {
        let others = isr.iter().filter(|it| **it != me && !self.failed.contains(it));
        if let Some(oldest) = others.min_by_key(|member| member.incarnation) {
            return *oldest;
        }
        self.pause_slots = PAUSE_SLOTS;
        self.publish(delivery);
        me
    }

    fn publish(&self, delivery: &mut Delivery) {
        delivery.set_recently_copied(self.stage != Stage::None);
        delivery.set_may_ask_replicas(self.pause_slots == 0);
    }
}
