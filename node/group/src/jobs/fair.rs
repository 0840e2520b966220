//! Keeps the [lanes](super::lanes) of a fair group true through transitions, updates and failovers.
//!
//! When a group becomes fair, it sorts its common queue into lanes, in steps. When it stops being fair, the lanes get no further
//! jobs, and precede the common queue until they are empty.
//!
//! The stored lease of an unsaved job does not name its key_partition. So a new coordinator with a limit delivers nothing until
//! it has read these jobs from the log, or their leases have ended.

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::life::INHERITED_LEASE_MIN;
use super::queue::Queue;
use super::{Job, Jobs, State};
use crate::members::Members;
use crate::options::Fair;
use crate::pool::Key;

/// Why a fair group cannot choose its next job yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hold {
    /// The common queue still has jobs. New jobs queue there too, so that they overtake none.
    Sorting,
    /// A taker runs a job of an unknown key_partition, at most until this time.
    UnreadLease(Timestamp),
}

impl Jobs {
    /// Applies a new value of the option. Visits only the jobs that take a place.
    pub(crate) fn change_fair(&mut self, fair: Fair, members: &Members) {
        self.lanes.reset(fair);
        self.hold = (fair != Fair::Off).then_some(Hold::Sorting);
        let placed =
            self.held_and_suspected(members).map(|key| &self.all[key]).filter(|job| job.takes_place(job.state));
        let tokens: Vec<_> = placed.map(|job| job.token).collect();
        tokens.into_iter().for_each(|token| self.lanes.take_place(token));
    }

    pub(crate) fn hold(&self) -> Option<Hold> {
        self.hold
    }

    /// Makes one step of the sorting, and decides anew whether the deliveries must wait. Call this before them.
    pub(crate) fn review_hold(&mut self, now: Timestamp, members: &mut Members) {
        if self.hold.take() == Some(Hold::Sorting) && !self.sort_into_lanes(members) {
            self.hold = Some(Hold::Sorting);
        } else if self.lanes.fair().has_limit() && !members.is_awaiting() {
            let end = self.unread_lease_ends().map(|end| end.plus(INHERITED_LEASE_MIN)).find(|end| now < *end);
            self.hold = end.map(Hold::UnreadLease);
        }
    }

    /// Whether the group is fair, or still has lanes.
    #[inline]
    pub(super) fn uses_lanes(&self) -> bool {
        self.lanes.fair() != Fair::Off || !self.lanes.is_empty()
    }

    /// The job that has the next turn, unless the first job of the common queue is more urgent.
    pub(super) fn first_in_turn(&self, common: Option<Key<Job>>) -> Option<Key<Job>> {
        let priority_min = common.map_or(0, |key| self.all[key].priority);
        self.lanes.first().filter(|key| self.all[*key].priority >= priority_min).or(common)
    }

    /// Counts the turn and the place of a job that is about to change its state. Returns the new state with its lane.
    #[inline(never)]
    pub(super) fn follow_in_lanes(&mut self, key: Key<Job>, to: State) -> State {
        let job = &self.all[key];
        match (job.takes_place(job.state), job.takes_place(to)) {
            (false, true) => {
                if let State::Queued { lane: Some(lane) } = job.state {
                    self.lanes.end_turn(lane, job);
                }
                self.lanes.take_place(job.token);
            }
            (true, false) => self.lanes.free_place(job.token),
            (false, false) | (true, true) => {}
        }
        if matches!(to, State::Queued { .. }) && self.lanes.fair() != Fair::Off && self.hold != Some(Hold::Sorting) {
            return State::Queued { lane: Some(self.lanes.lane_for(job)) };
        }
        to
    }

    pub(super) fn check_lanes(&self) {
        let placed = self.all.iter().filter(|(_, job)| job.takes_place(job.state));
        self.lanes.check_invariants(placed.map(|(_, job)| job.token));
    }

    /// Returns whether the common queue is empty.
    fn sort_into_lanes(&mut self, members: &mut Members) -> bool {
        for _ in 0..self.step_visits() {
            let Some(key) = self.common_queue().find(Queue::first) else { return true };
            self.set_state(key, State::QUEUED, members);
        }
        false
    }
}

impl Job {
    /// Whether the job counts towards the limit of its key_partition in this state.
    pub(super) fn takes_place(&self, state: State) -> bool {
        match state {
            State::Outstanding { .. } | State::Leased { .. } => !(Bug::ForgetPlaces.is_planted() && self.is_inherited),
            State::Suspected { .. } => true,
            State::Unread
            | State::Scheduled { .. }
            | State::Queued { .. }
            | State::Delayed { .. }
            | State::Dead
            | State::Memo
            | State::DeadLetterDue
            | State::DeadLetterSent => false,
        }
    }
}
