//! Keeps the stored groups of a coordinator running, and ends the temporary ones after their time without members.

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::Coordinator;
use crate::clock::Clock;
use crate::coordinator::driver::{Action, Host};
use crate::coordinator::instance::{Asker, Instance};
use crate::coordinator::storage::led_rosters;
use crate::options::GroupName;

/// After a new cluster map, the coordinator looks for groups at once, and then after pauses that double from this one on. A
/// new leader sees the newest records only when it has committed them.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A look takes about 5 µs for each group. The next one waits this long for each, so that a burst of maps cannot stall the worker.
const PAUSE_PER_GROUP: Duration = Duration::from_micros(100);
/// A group with the option `idle_ms` ends at most this much later.
pub(super) const OWN_IDLE_PAUSE: Duration = Duration::from_millis(500);
/// One timeout starts this many stored groups, so that thousands of them do not stall the worker.
const STARTS_MAX: usize = 8;

/// The times at which a coordinator looks for groups.
#[derive(Default)]
pub(super) struct Keeper {
    pub(super) next_at: Timestamp,
    /// Not even a new map causes a look before this time.
    earliest_at: Timestamp,
    /// The pause before `next_at`. Zero after a new map.
    pause: Duration,
    /// The stored groups that are to start.
    queue: Vec<GroupName>,
}

impl Keeper {
    pub(super) fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Makes sure that a look follows this time soon.
    pub(super) fn look_at(&mut self, at: Timestamp) {
        self.next_at = self.next_at.min(at.max(self.earliest_at));
    }

    pub(super) fn hasten(&mut self) {
        self.next_at = self.earliest_at;
        self.pause = Duration::ZERO;
    }
}

impl Coordinator {
    pub(super) fn start_queued(&mut self, host: &mut dyn Host) {
        for name in self.keeper.queue.split_off(self.keeper.queue.len().saturating_sub(STARTS_MAX)) {
            // Only a member may stop another group to make room.
            if self.find(&name).is_none()
                && self.has_room_for(host, &name)
                && let Ok(site) = self.site_of(host.shard(), &name)
            {
                self.insert(Instance::loading(host, site));
            }
        }
    }

    pub(super) fn keep_groups(&mut self, host: &mut dyn Host, clock: Clock, out: &mut Vec<Action>) {
        self.keeper.pause = (self.keeper.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        let stored = led_rosters(host.shard());
        self.keeper.earliest_at = clock.now.plus(PAUSE_PER_GROUP * u32::try_from(stored.len()).unwrap_or(u32::MAX));
        self.keeper.next_at = clock.now.plus(self.keeper.pause).max(self.keeper.earliest_at);
        let names = stored.iter().map(|roster| roster.group.clone()).chain(host.lost_groups());
        self.keeper.queue = names.filter(|name| self.find(name).is_none()).collect();
        for roster in stored {
            let running = self.find(&roster.group).and_then(Instance::running);
            let Some(left) = running.and_then(|running| running.group.time_left(clock.now)) else { continue };
            self.keeper.look_at(clock.now.plus(left.max(OWN_IDLE_PAUSE)));
            if left.is_zero() {
                // After a failure, the next look tries again.
                let _ = self.begin_deletion(host, &roster.group, Asker::Temporary, out);
            }
        }
    }
}
