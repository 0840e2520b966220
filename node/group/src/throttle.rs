//! Bounds the copies that a group's deliveries cause.
//!
//! Each delivery is a copy of its job, and the node cannot refuse it. When frozen workers let their deadlines pass, a few large jobs
//! become a copy for each worker. So the group pauses its deliveries in two cases:
//!
//! - Unread answers crowd the node. It closes those workers within a second, and a low rate bounds the copies until then.
//! - Large leases wait for their commit, after which one step encodes all their answers.

use std::time::Duration;

use broky_proto::time::Timestamp;

const CROWDED_BYTES_PER_SECOND: u32 = 8 << 20;
const UNCOMMITTED_BYTES_MAX: usize = 8 << 20;
/// A call fails when its commit takes longer.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The size of the jobs that one flush has handed out.
#[derive(Clone, Copy, Default)]
pub(crate) struct Delivered {
    pub(crate) bytes: usize,
    /// The part that takers have got.
    pub(crate) leased_bytes: usize,
}

#[derive(Default)]
pub(crate) struct Throttle {
    is_crowded: bool,
    /// The end of the pause after the latest deliveries at a crowded node.
    crowded_until: Option<Timestamp>,
    /// The leases since the latest commit.
    uncommitted_bytes: usize,
    /// While those are too many: when their calls fail.
    uncommitted_until: Option<Timestamp>,
}

impl Throttle {
    /// Call this before each flush.
    pub(crate) fn refresh(&mut self, now: Timestamp, is_crowded: bool) {
        self.is_crowded = is_crowded;
        self.crowded_until.take_if(|until| !is_crowded || *until <= now);
        if self.uncommitted_until.is_some_and(|until| until <= now) {
            self.handle_stored();
        }
    }

    pub(crate) fn handle_stored(&mut self) {
        self.uncommitted_bytes = 0;
        self.uncommitted_until = None;
    }

    /// `Some` while the group must deliver nothing.
    pub(crate) fn pause_end(&self) -> Option<Timestamp> {
        self.crowded_until.max(self.uncommitted_until)
    }

    pub(crate) fn note_delivered(&mut self, now: Timestamp, Delivered { bytes, leased_bytes }: Delivered) {
        if self.is_crowded && bytes > 0 {
            let pause = Duration::from_secs(1) * u32::try_from(bytes).unwrap_or(u32::MAX) / CROWDED_BYTES_PER_SECOND;
            self.crowded_until = Some(now.plus(pause));
        }
        self.uncommitted_bytes += leased_bytes;
        if self.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX {
            self.uncommitted_until = Some(now.plus(COMMIT_TIMEOUT));
        }
    }
}
