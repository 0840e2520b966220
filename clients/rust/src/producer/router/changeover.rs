//! Moves busy vbuckets to the lane of their new leader. A lane is a producer's stream to one node.
//!
//! To keep its order, a vbucket normally changes lanes only when all its messages are settled ([`super::routes`]).
//! Under constant load that never happens, so the vbucket would stay in the lane to its old leader. Some time after a
//! map change, the router therefore forces the move. This is a *changeover*:
//! 1. All lanes close their open batches. Batches up to this point are *old*, and later ones are *new*.
//! 2. The vbucket's next message goes into a new batch, in the lane to the new leader.
//! 3. That lane holds back this batch and all later ones, until the vbucket's messages in the former lane are settled.
//!
//! **Invariant:** lanes cannot deadlock. Only new batches are held back, and they wait only for old batches. The next
//! changeover begins only after all old batches are settled.
//!
//! A changeover begins only while every lane is connected and sends normally. So batches are usually held back for just
//! one round trip of the slowest lane.

use std::time::Duration;

use tokio::time::Instant;

use super::routes::Pin;
use super::{Lane, Mark, Router, Slot};

/// The minimum time from a new cluster map to a changeover, and between two changeovers. During this time, most
/// vbuckets settle all their messages, and so change lanes without a changeover.
const WAIT: Duration = Duration::from_millis(500);

/// Whether a changeover is running, and when the next one may begin.
#[derive(Default, Debug)]
pub(super) struct Changeover {
    /// How many pushes since the last check found their vbucket stuck in the wrong lane, such as the lane to a former
    /// leader. A vbucket is stuck while it has unsettled messages there. `Router::handle_timeout` begins a changeover
    /// only if this count is above zero, and resets the count.
    strays: u64,
    /// When to check next whether a changeover is needed. `None` before the first cluster map.
    due: Option<Instant>,
    is_running: bool,
}

impl Changeover {
    /// Prevents a new changeover for the duration `WAIT`. During this time, most vbuckets settle all their messages and
    /// so move to their new lanes without a changeover.
    pub(super) fn postpone(&mut self, now: Instant) {
        self.due = Some(now + WAIT);
    }
}

impl Router {
    /// Begins a *changeover*, which moves vbuckets to the lanes of their new leaders despite unsettled messages. Does
    /// so only if all of these conditions hold:
    /// - The previous changeover has ended, and the time `Changeover::due` has come.
    /// - Pushes still go to the lanes of former leaders.
    /// - Every lane sends normally: none is disconnected, retrying, or moving to another node.
    ///
    /// A changeover closes the open batches, so the lanes may have requests to send after this call.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.changeover.is_running || self.changeover.due.is_none_or(|due| due > now) {
            return;
        }
        self.changeover.postpone(now);
        let has_strays = std::mem::take(&mut self.changeover.strays) > 0;
        if !has_strays || self.lanes.iter().any(|lane| lane.is_live && !lane.window.is_flowing()) {
            return;
        }
        self.changeover.is_running = true;
        for lane in &mut self.lanes {
            lane.split_mark = lane.window.split();
        }
    }

    /// Tries to move a vbucket from the lane `former` to the lane of the new leader, although the vbucket has unsettled
    /// messages. `right` is the new lane, if that is already open. Returns the new lane, or `None` if the next message
    /// must still use `former`.
    pub(super) fn change_over(
        &mut self,
        former: Slot,
        pin: Pin,
        destination: usize,
        right: Option<Slot>,
    ) -> Option<Slot> {
        self.changeover.strays += 1;
        let source = self.lane(former);
        let is_before = pin.mark <= source.split_mark;
        if !self.changeover.is_running || !is_before || !source.window.is_flowing() {
            return None;
        }
        let wait = Mark { lane: former, serial: source.serial, mark: pin.mark };
        let slot = right.unwrap_or_else(|| self.open_destination(destination));
        let lane = self.lane_mut(slot);
        match lane.waits_for.iter_mut().find(|known| known.lane == former && known.serial == wait.serial) {
            Some(known) => known.mark = known.mark.max(wait.mark),
            None => lane.waits_for.push(wait),
        }
        lane.window.hold_open();
        Some(slot)
    }

    /// Releases the batches that lanes hold back after taking over vbuckets from other lanes. A lane may send these
    /// batches once the other lanes have settled the earlier messages of those vbuckets. Returns whether any lane was
    /// released.
    pub fn settle_changeover(&mut self) -> bool {
        if !self.changeover.is_running {
            return false;
        }
        let mut is_released = false;
        for slot in self.live().collect::<Vec<_>>() {
            let waits_for = std::mem::take(&mut self.lane_mut(slot).waits_for);
            let was_waiting = !waits_for.is_empty();
            let (over, waits_for): (Vec<Mark>, Vec<Mark>) =
                waits_for.into_iter().partition(|wait| self.is_settled(wait));
            for wait in over {
                // Make this lane continue with at least the producer epoch of the lane that it waited for. That lane
                // may have raised its epoch meanwhile, and nodes would reject a lower epoch for the moved vbuckets.
                let is_live = self.lane(wait.lane).is_live && self.lane(wait.lane).serial == wait.serial;
                self.go_on_from(is_live.then_some(wait.lane), slot);
            }
            let lane = self.lane_mut(slot);
            if was_waiting && waits_for.is_empty() {
                lane.window.release();
                is_released = true;
            }
            lane.waits_for = waits_for;
        }
        let is_under_way = |lane: &Lane| !lane.waits_for.is_empty() || !lane.window.is_settled(lane.split_mark);
        self.changeover.is_running = self.lanes.iter().any(|lane| lane.is_live && is_under_way(lane));
        is_released
    }

    #[cfg(test)]
    pub(super) fn is_changing_over(&self) -> bool {
        self.changeover.is_running
    }
}
