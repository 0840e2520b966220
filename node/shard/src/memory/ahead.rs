//! Moves the copying of an eviction out of the pushes, into steps between the shard's other work.
//!
//! Sparing copies many old bytes for each new one. Inside a push, that would stall all other clients. So a push copies for one step, and
//! leaves the rest to a [chore](crate::chores). Meanwhile the node may exceed its limit by the *headroom*. A push goes on only when
//! half of that is used, or when the chore is far behind. Before that, the shard [reports](crate::Budget::is_short_of_room) it, so that
//! floods can wait.

use broky_delivery::Work;

use super::Allocator;
use super::free::{Attempt, Extent};
use super::order::Round;
use crate::chores::Chore;
use crate::outbox::Outbox;
use crate::pins::GroupOffsets;

/// The chore may owe the sparing of so many arenas. Half of that slows floods down.
pub(super) const OWED_ARENAS_MAX: usize = 4;

/// The state of the chore that makes room.
#[derive(Default, Debug)]
pub(super) struct Ahead {
    /// `Some` while the chore is queued.
    attempt: Option<Attempt>,
    /// Whether the chore also evicts spared messages down to this size, even if the node has room.
    spared_bytes_max: Option<usize>,
}

impl Allocator<'_> {
    /// Evicts blocks, now or soon, if the node's memory is full.
    #[inline]
    pub(crate) fn enforce_budget(&mut self, out: &mut Outbox) {
        self.keep_census_fresh();
        if self.node_bytes() > self.goal_bytes() {
            self.free(None, out);
        }
        if self.memory.ahead.attempt.is_none() {
            self.memory.order.end_step();
        }
        self.watch_pins(out);
    }

    /// Evicts now, if the chore would be too late. If `need` is given, an arena for `need` more bytes has to fit as well.
    ///
    /// Returns false when the node's limit is still exceeded, and this shard could not make room for `need` either.
    pub(super) fn free(&mut self, need: Option<usize>, out: &mut Outbox) -> bool {
        let queued = self.memory.ahead.attempt.take();
        // While the chore is queued, a push leaves even the first step to it.
        let extent = if queued.is_some() { Extent::Due } else { Extent::StepAndDue };
        // Each arena allows new urgent sparing.
        let mut attempt = queued.filter(|_| need.is_none()).unwrap_or_else(|| self.begin_attempt(need));
        self.begin_step(&mut attempt);
        let evicted = self.evict(need, extent, &mut attempt, out);
        self.continue_later(evicted.is_paused, attempt, out);
        evicted.fits
    }

    /// Removes the pins below these floors, and evicts the messages that only they have kept.
    pub(crate) fn handle_floors(&mut self, floors: &GroupOffsets, out: &mut Outbox) {
        let blocked = self.memory.pins.blocked();
        self.memory.pins.handle_floors(floors, self.delivery.feed());
        // The smaller histories need no longer give way for a pinned one.
        if let Some(attempt) = self.memory.ahead.attempt.as_mut().filter(|_| self.memory.pins.blocked() < blocked) {
            attempt.largest = Round::default();
        }
        self.enforce_budget(out);
    }

    /// Frees memory at the request of another shard.
    pub(crate) fn trim(&mut self, out: &mut Outbox) {
        self.memory.ahead.spared_bytes_max = Some(self.begin_trim());
        if self.memory.ahead.attempt.is_none() {
            self.memory.ahead.attempt = Some(self.begin_attempt(None));
        }
        self.make_room(out);
        self.cut_holders(out);
    }

    /// Runs one step of the chore. A push may have finished its work.
    pub(crate) fn make_room(&mut self, out: &mut Outbox) {
        let Some(mut attempt) = self.memory.ahead.attempt.take() else { return };
        self.begin_step(&mut attempt);
        if let Some(bytes_max) = self.memory.ahead.spared_bytes_max
            && self.evict_spared_to(bytes_max, Extent::Step, &mut attempt)
        {
            self.memory.ahead.spared_bytes_max = None;
        }
        let is_paused = self.evict(None, Extent::Step, &mut attempt, out).is_paused;
        self.continue_later(is_paused, attempt, out);
        if self.memory.ahead.attempt.is_none() {
            self.memory.order.end_step();
        }
    }

    /// Whether an eviction may stop for now, while the node needs so much memory.
    pub(super) fn may_pause(&self, extent: Extent, bytes: usize) -> bool {
        let budget = &self.config.memory;
        let can_wait = || self.fits(bytes.saturating_sub(budget.headroom_bytes() / 2)) && !self.owes(OWED_ARENAS_MAX);
        match extent {
            Extent::Due => can_wait(),
            Extent::StepAndDue => self.memory.order.copying.is_enough() && can_wait(),
            Extent::Step => self.memory.order.work.is_enough(),
            Extent::Whole => false,
        }
    }

    fn begin_step(&mut self, attempt: &mut Attempt) {
        self.memory.arenas.reclaim();
        (self.memory.order.work, self.memory.order.copying) = (Work::default(), Work::default());
        attempt.thinned_bytes = 0;
    }

    fn continue_later(&mut self, is_paused: bool, attempt: Attempt, out: &mut Outbox) {
        let has_more = is_paused || self.memory.ahead.spared_bytes_max.is_some();
        if has_more {
            self.memory.ahead.attempt = Some(attempt);
            self.chores.defer_once(Chore::MakeRoom, out);
        }
        let is_short = has_more && (self.owes(OWED_ARENAS_MAX / 2) || !self.fits(self.node_bytes()));
        self.config.memory.publish_shortage(self.config.shard, is_short);
    }

    /// Thinning copies too, so it lowers the chore's arrears. Otherwise a push that cannot wait would do a whole round.
    /// It leaves the part that slows floods down, and that the next sweep needs.
    pub(super) fn count_thinning(&mut self, bytes: usize) {
        let left_bytes = (OWED_ARENAS_MAX - 1) * self.config.memory.arena_bytes();
        let allowance_bytes = &mut self.memory.order.allowance_bytes;
        *allowance_bytes -= bytes.min(allowance_bytes.saturating_sub(left_bytes));
    }

    /// Whether the chore is behind the pace of the new messages by more than so many arenas.
    fn owes(&self, arenas: usize) -> bool {
        self.memory.order.allowance_bytes > arenas * self.config.memory.arena_bytes()
    }
}
