//! Moves vbuckets under constant load to another lane (stream to a node) after their leader changed.
//!
//! Normally a vbucket changes lanes once all its messages are settled ([`super::routes`]). Under constant load, it
//! always has unsettled messages, and would keep the lane to its old leader. So some time after a map change, the
//! router begins a *changeover*:
//! - All lanes close their open batches.
//! - From then on, the next message of such a vbucket goes to the lane of its new leader.
//! - The new lane holds back the batch with this message, and all later batches, until the old lane has settled its
//!   messages of the vbucket.
//!
//! **Invariant:** a batch that was opened after the start of a changeover waits only for batches from before the start.
//! The next changeover begins only once those earlier batches are settled. So no two batches wait for each other.
//!
//! A changeover begins only while all lanes send normally. Then the batches are usually held back for one round trip of
//! the slowest lane.

use std::time::Duration;

use tokio::time::Instant;

use super::routes::Pin;
use super::{Lane, Mark, Router, Slot};

/// Minimum time between a new cluster map and a *changeover* (a forced move of busy vbuckets to the streams of their
/// new leaders). Also the minimum time between two changeovers. Meanwhile most vbuckets move without a changeover.
const WAIT: Duration = Duration::from_millis(500);

/// State of the current changeover (a forced move of busy vbuckets to the streams of their new leaders), and the time
/// of the next one.
#[derive(Default, Debug)]
pub(super) struct Changeover {
    /// Number of messages pushed to vbuckets that still had unsettled messages in an outdated lane, such as the lane to
    /// a former leader. `Router::handle_timeout` resets this count, and begins a changeover only if the count was above
    /// zero.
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
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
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
    pub(crate) fn settle_changeover(&mut self) -> bool {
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
                // The old lane (stream to a node) may have raised its producer epoch while this lane waited. Nodes
                // reject lower epochs, so this lane must continue above that epoch.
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
