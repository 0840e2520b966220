//! Keeps the sessions of a worker within the memory that they share with other workers and with consumer groups.
//!
//! Queues may fill seven eighths of that room. Sessions and filters may fill three quarters, but displace queued messages
//! only from one half. Each worker also has a small *floor* for both, which full backlogs cannot take.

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
    pub(crate) queue_bytes: usize,
    /// Sessions, filters and open pushes.
    pub(crate) fixed_bytes: usize,
}

#[derive(Default)]
pub(crate) struct Allowance {
    queue_bytes: usize,
    counted_bytes: usize,
    may_fall_at: Timestamp,
    pub(crate) next_at: Option<Timestamp>,
}

impl Usage {
    pub(crate) fn of(hub: &Hub, push_bytes: usize) -> Self {
        Self { queue_bytes: hub.queue_bytes(), fixed_bytes: hub.common.fixed_bytes + push_bytes }
    }

    pub(crate) fn plus(self, more: Self) -> Self {
        Self { queue_bytes: self.queue_bytes + more.queue_bytes, fixed_bytes: self.fixed_bytes + more.fixed_bytes }
    }

    /// Updates a part of this sum.
    pub(crate) fn replace(&mut self, part: &mut Self, new: Self) {
        let old = std::mem::replace(part, new);
        *self =
            Self { queue_bytes: self.queue_bytes - old.queue_bytes, fixed_bytes: self.fixed_bytes - old.fixed_bytes }
                .plus(new);
    }

    pub(crate) fn total(self) -> usize {
        self.queue_bytes + self.fixed_bytes
    }
}

impl Allowance {
    /// Returns the bytes that the queues must drop.
    pub(crate) fn review(&mut self, cx: &mut Context<'_>, usage: Usage) -> usize {
        if usage.total().abs_diff(self.counted_bytes) >= STEP_BYTES {
            self.counted_bytes = usage.total();
            cx.act(Action::CountHeap(self.counted_bytes));
        }
        let NodeRoom { share_bytes, used_bytes, .. } = cx.node.shard().room();
        let floor = share_bytes / 8 / cx.settings.workers;
        let has_its_part = usage.fixed_bytes > share_bytes / 2 / cx.settings.workers;
        cx.out.is_full = has_its_part && used_bytes > share_bytes / 4 * 3
            || used_bytes > share_bytes && usage.fixed_bytes > floor / 4;
        self.next_at = (usage.queue_bytes > floor)
            .then(|| self.next_at.filter(|at| cx.now < *at).unwrap_or(cx.now.plus(IDLE_PAUSE)));
        // A queued byte can cost another in its record, and other workers use the same room.
        let limit = share_bytes / 8 * 7;
        if used_bytes <= limit {
            self.queue_bytes = usage.queue_bytes + (limit - used_bytes) / 4;
        } else if self.may_fall_at <= cx.now {
            self.may_fall_at = cx.now.plus(FALL_PAUSE);
            self.queue_bytes = self.queue_bytes.min(usage.queue_bytes).saturating_sub((used_bytes - limit) / 4);
        }
        // The search for the longest queues visits all sessions, so it frees a little more.
        let excess = usage.queue_bytes.saturating_sub(self.queue_bytes.max(floor));
        if excess > 0 { excess + floor / 8 } else { 0 }
    }
}
