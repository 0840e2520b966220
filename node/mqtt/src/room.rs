//! Keeps the sessions of a worker within the memory that they share with other workers and with consumer groups. Their records have
//! copies, so the node with the least room decides.
//!
//! Queues may fill seven eighths of that room. New persistent sessions may fill three quarters, and filters a sixteenth more,
//! but both displace queued messages only from one half. Each worker also has a small *floor* for queues and for the filters of
//! clean sessions, which neither full backlogs nor abandoned sessions can take.
//!
//! A worker can shorten only its own queues. So one queue may be at most twice as long as the room that is still free, which
//! leaves room for the sessions of other workers and for groups. When these grow, long queues shrink.
//!
//! A stored body counts in the node's figure once, as a record. But it *weighs* in each hub that has a reference, because the
//! body goes only when all of them drop theirs.

use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_records::{Action, NodeRoom};

use crate::driver::Context;
use crate::hub::Hub;

/// The node learns of the heap in steps of this size.
const STEP_BYTES: usize = 64 << 10;
/// Dropped messages leave the node's figure only with their records, so the allowance falls at most this often.
const FALL_PAUSE: Duration = Duration::from_millis(50);
/// Long queues give way to other workers within about this time, also when they are idle.
const IDLE_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// The weight of the queues, and its part that stored bodies make up.
    pub(crate) queue_bytes: usize,
    pub(crate) body_bytes: usize,
    /// Sessions, filters and open pushes.
    pub(crate) fixed_bytes: usize,
}

#[derive(Default)]
pub(crate) struct Allowance {
    queue_bytes: usize,
    counted_bytes: usize,
    /// The weight of the bodies at the previous review.
    body_bytes: usize,
    may_fall_at: Timestamp,
    pub(crate) next_at: Option<Timestamp>,
}

impl Usage {
    pub(crate) fn of(hub: &Hub, other_bytes: usize) -> Self {
        let fixed_bytes = hub.common.fixed_bytes + other_bytes;
        Self { queue_bytes: hub.queue_bytes(), body_bytes: hub.body_bytes(), fixed_bytes }
    }

    pub(crate) fn plus(self, more: Self) -> Self {
        self.combine(more, |own, more| own + more)
    }

    /// Updates a part of this sum.
    pub(crate) fn replace(&mut self, part: &mut Self, new: Self) {
        *self = self.combine(std::mem::replace(part, new), |own, old| own - old).plus(new);
    }

    fn combine(self, other: Self, combine: fn(usize, usize) -> usize) -> Self {
        Self {
            queue_bytes: combine(self.queue_bytes, other.queue_bytes),
            body_bytes: combine(self.body_bytes, other.body_bytes),
            fixed_bytes: combine(self.fixed_bytes, other.fixed_bytes),
        }
    }

    pub(crate) fn heap_bytes(self) -> usize {
        self.queue_bytes - self.body_bytes + self.fixed_bytes
    }
}

/// The size beyond which one queue gives way to others. An eighth of the room is assured against this limit.
pub(crate) fn fair_queue_bytes(room: NodeRoom) -> usize {
    let free_bytes = queues_bytes_max(room).saturating_sub(room.used_bytes);
    free_bytes.saturating_mul(2).max(room.share_bytes / 8)
}

fn queues_bytes_max(room: NodeRoom) -> usize {
    room.share_bytes / 8 * 7
}

impl Allowance {
    /// Returns the weight that the queues must drop. `clean_bytes` is the memory of the worker's clean sessions and their filters.
    pub(crate) fn review(&mut self, cx: &mut Context<'_>, usage: Usage, clean_bytes: usize) -> usize {
        let heap_bytes = usage.heap_bytes() + cx.out.cache.bytes;
        if heap_bytes.abs_diff(self.counted_bytes) >= STEP_BYTES {
            self.counted_bytes = heap_bytes;
            cx.act(Action::CountHeap(self.counted_bytes));
        }
        let room = cx.node.shard().tightest_room();
        let NodeRoom { share_bytes, used_bytes, .. } = room;
        cx.out.fair_queue_bytes = fair_queue_bytes(room);
        cx.out.cache.bytes_max = share_bytes / 16 / cx.settings.workers;
        let floor = share_bytes / 8 / cx.settings.workers;
        let has_its_part = usage.fixed_bytes > share_bytes / 2 / cx.settings.workers;
        let is_above = |sixteenths: usize| {
            has_its_part && used_bytes > share_bytes / 16 * sixteenths
                || used_bytes > share_bytes && usage.fixed_bytes > floor / 4
        };
        cx.out.is_full = is_above(12);
        cx.out.refuses_hosted_filters = is_above(13);
        cx.out.refuses_clean_filters = is_above(13) && clean_bytes > floor;
        self.next_at = (usage.queue_bytes > floor)
            .then(|| self.next_at.filter(|at| cx.now < *at).unwrap_or(cx.now.plus(IDLE_PAUSE)));
        // A queued byte can cost another in its record, and other workers use the same room.
        let limit = queues_bytes_max(room);
        // A new body weighs in many hubs at once, and must not cost other queues many times its size.
        self.queue_bytes += usage.body_bytes.saturating_sub(std::mem::replace(&mut self.body_bytes, usage.body_bytes));
        if used_bytes <= limit {
            self.queue_bytes = usage.queue_bytes + (limit - used_bytes) / 4;
        } else if self.may_fall_at <= cx.now {
            self.may_fall_at = cx.now.plus(FALL_PAUSE);
            // A body goes only when all workers drop it. So each drops the same share of its bodies, whatever their weight.
            let of_bodies = usage.body_bytes / (used_bytes / (used_bytes - limit));
            let fall = of_bodies.max((used_bytes - limit) / 4);
            self.queue_bytes = self.queue_bytes.min(usage.queue_bytes).saturating_sub(fall);
        }
        let excess = usage.queue_bytes.saturating_sub(self.queue_bytes.max(floor));
        // The search for the longest queues visits all sessions, so it frees a little more.
        if excess > 0 { excess + floor / 8 } else { 0 }
    }
}
