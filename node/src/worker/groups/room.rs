//! The room of a running group: sets its limits from the memory of the nodes, and counts its memory in the node's budget.

use std::rc::Rc;

use broky_group::{Group, MESSAGE_BYTES_HELD_MAX, Options, Room, WhenFull};
use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;

use super::running::Running;
use crate::backlogs::{Demand, NodeRoom, Rejects};
use crate::worker::Worker;

/// The node's budget learns of a group's memory in steps of this size.
const STEP_BYTES: usize = 16 << 10;

/// The state with which a running group takes part in the node's memory budget, and in the rounds between nodes.
#[derive(Default)]
pub(super) struct Share {
    /// `None` while the group neither rejects nor has saved messages.
    demand: Option<Demand>,
    /// The number of the group's updates that `demand` reflects.
    updates: Option<u64>,
    /// The group's memory, as the node's budget counts it.
    heap_bytes: usize,
    /// The bytes that the group has read since the last report to `demand`.
    pub(super) arrived_bytes: usize,
}

impl Worker {
    /// The node's memory for groups.
    pub(in crate::worker) fn group_room(&self) -> NodeRoom {
        let shard = self.shard.read();
        let (memory, usage) = (&shard.config().memory, shard.group_usage());
        let (memory_bytes, share_bytes) = (memory.limit_bytes(), memory.backlog_share_bytes());
        NodeRoom { memory_bytes, share_bytes, used_bytes: usage.bytes, backlogs: usage.backlogs }
    }

    /// The limit of a group's backlog while the nodes have room: the option `backlog_max`, or a quarter of the memory.
    pub(super) fn backlog_bytes_max(&self, options: &Options) -> usize {
        options.backlog_bytes_max().unwrap_or_else(|| self.shard.read().config().memory.limit_bytes() / 4)
    }

    /// Checks that this node can hold the backlog of a group with these options.
    pub(super) fn check_backlog_max(&self, options: &Options) -> Result<(), Refusal> {
        let (wanted, share) = (self.backlog_bytes_max(options), self.group_room().share_bytes);
        if wanted <= share {
            return Ok(());
        }
        let reason = format!(
            "`backlog_max` is {wanted} bytes, but the backlogs of a node may take {share} bytes, a third of its --memory; \
             lower the one, or raise the other"
        );
        Err(Refusal::new(ErrorCode::LimitExceeded, reason))
    }

    /// Replaces a group's memory in the node's budget.
    pub(super) fn count_heap(self: &Rc<Self>, before: usize, now: usize) {
        if before != now {
            let bytes = self.groups.heap_bytes.get() - before + now;
            self.groups.heap_bytes.set(bytes);
            self.act_quickly(|shard, out| shard.set_group_bytes(bytes, out));
        }
    }
}

impl Share {
    /// The present limits of a group.
    pub(super) fn room(&self, worker: &Worker, group: &Group, has_members: bool) -> Room {
        let mut node = worker.group_room();
        node.backlogs += usize::from(group.record_bytes() == 0);
        // The node's budget does not count the latest arrivals yet. With them, each would raise its own limit.
        let here = node.limit_for(group.backlog_bytes().saturating_sub(self.arrived_bytes), has_members);
        let elsewhere = self.demand.as_ref().map_or(usize::MAX, |demand| demand.limit_bytes(has_members));
        Room {
            backlog_bytes: worker.backlog_bytes_max(group.options()).min(here).min(elsewhere),
            // The responses to members are copies, which the node's budget does not count.
            outstanding_bytes: MESSAGE_BYTES_HELD_MAX.min(worker.shard.read().config().memory.share_bytes() / 4),
            may_save: worker.groups.hub.is_upgraded() || group.record_bytes() > 0,
            ..Room::default()
        }
    }

    /// Reports the state of a group after a flush. `is_reading` says whether its subscription is open. Returns the group's
    /// memory in the budget, before and now.
    pub(super) fn report(
        &mut self,
        worker: &Worker,
        running: &Running,
        group: &Group,
        is_reading: bool,
    ) -> (usize, usize) {
        let (options, hub) = (group.options(), &worker.groups.hub);
        let rejects = options.when_full() == WhenFull::Reject;
        if self.demand.is_none() && (rejects || group.record_bytes() > 0) {
            (self.demand, self.updates) = (Some(Demand::new(hub, &running.name, running.vbucket, running.epoch)), None);
        }
        let arrived_bytes = std::mem::take(&mut self.arrived_bytes);
        if let Some(demand) = &self.demand {
            demand.update(group.backlog_bytes(), if is_reading { group.free_bytes() } else { 0 }, arrived_bytes);
            if self.updates.replace(group.timeline().updates) != self.updates {
                demand.set_rejects(rejects.then(|| Rejects {
                    patterns: options.patterns().to_vec(),
                    key_partitions: options.key_partitions().to_vec(),
                    message_bytes_max: worker.backlog_bytes_max(options),
                }));
            }
        }
        self.demand.take_if(|_| !rejects && group.record_bytes() == 0);
        let heap_bytes = group.heap_bytes() / STEP_BYTES * STEP_BYTES;
        (std::mem::replace(&mut self.heap_bytes, heap_bytes), heap_bytes)
    }

    /// Removes the gates of a deleted group.
    pub(super) fn close_gates(&self) {
        self.demand.iter().for_each(|demand| demand.set_rejects(None));
    }

    /// Takes a group that has ended out of the rounds. Returns its memory in the budget.
    pub(super) fn end(&mut self) -> usize {
        std::mem::take(self).heap_bytes
    }
}
