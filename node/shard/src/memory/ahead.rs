//! Makes room ahead of need, in steps between the shard's other work.
//!
//! Sparing copies many old bytes for each new one. Inside a push, that would stall all other clients. So the node keeps *headroom*
//! below its limit, and a push only queues a [chore](crate::chores). A push evicts only when the node exceeds its limit, or when the
//! chore is far behind. Before that, the shard [reports](crate::Budget::is_short_of_room) it, so that floods can wait.

use super::Allocator;
use super::free::{Attempt, Extent};
use crate::chores::Chore;
use crate::outbox::Outbox;

/// Above its goal, the shard makes room after so much growth. A chore for each small push would cost more than the push.
const GROWTH_BYTES: usize = 32 << 10;
/// The chore may owe the sparing of so many arenas. Half of that slows floods down.
pub(super) const OWED_ARENAS_MAX: usize = 4;

/// The state of the chore that makes room.
#[derive(Default, Debug)]
pub(super) struct Ahead {
    /// `Some` while the chore is queued.
    attempt: Option<Attempt>,
    /// Whether the chore also makes room for the shard's next arena.
    wants_arena: bool,
    /// Whether the chore evicts spared messages down to this size, even if the node has room.
    spared_bytes_max: Option<usize>,
    /// The lowest sum of the shard's memory and `fed_bytes` since the chore has ended.
    level_bytes: usize,
    /// The size of all blocks so far. They fill arenas that count already.
    fed_bytes: usize,
}

impl Ahead {
    pub(super) fn note_block(&mut self, bytes: usize) {
        self.fed_bytes += bytes;
    }
}

impl Allocator<'_> {
    /// Evicts blocks, now or soon, if the node's memory is full.
    #[inline]
    pub(crate) fn enforce_budget(&mut self, out: &mut Outbox) {
        self.keep_census_fresh();
        let level_bytes = self.used_bytes() + self.memory.ahead.fed_bytes;
        self.memory.ahead.level_bytes = self.memory.ahead.level_bytes.min(level_bytes);
        let used_bytes = self.node_bytes();
        if used_bytes > self.goal_bytes() {
            if !self.fits(used_bytes) || self.owes_too_much() {
                self.free(None, out);
            }
            if level_bytes >= self.memory.ahead.level_bytes + GROWTH_BYTES {
                self.make_room_soon(out);
            }
        }
        if self.memory.ahead.attempt.is_none() {
            self.memory.order.end_step();
        }
    }

    /// Call this after opening an arena.
    pub(super) fn prepare_next_arena(&mut self, out: &mut Outbox) {
        if self.node_bytes() + self.memory.arenas.growth_for(0) > self.goal_bytes() {
            self.memory.ahead.wants_arena = true;
            // Each arena allows new urgent sparing.
            self.memory.ahead.attempt = None;
            self.make_room_soon(out);
        }
    }

    /// Frees memory at the request of another shard.
    pub(crate) fn trim(&mut self, out: &mut Outbox) {
        self.memory.ahead.spared_bytes_max = Some(self.begin_trim());
        self.free(None, out);
        self.make_room_soon(out);
        self.cut_holders(out);
    }

    /// Runs one step of the chore.
    pub(crate) fn make_room(&mut self, out: &mut Outbox) {
        let Some(mut attempt) = self.memory.ahead.attempt.take() else { unreachable!("the chore has no attempt") };
        self.begin_step(&mut attempt);
        if let Some(bytes_max) = self.memory.ahead.spared_bytes_max.take()
            && !self.evict_spared_to(bytes_max, Extent::Step, &mut attempt)
        {
            self.memory.ahead.spared_bytes_max = Some(bytes_max);
        }
        let need = self.memory.ahead.wants_arena.then_some(0);
        let is_paused = self.evict(need, Extent::Step, &mut attempt, out).is_paused;
        if is_paused || self.memory.ahead.spared_bytes_max.is_some() {
            self.memory.ahead.attempt = Some(attempt);
            self.chores.defer_once(Chore::MakeRoom, out);
        } else {
            self.memory.ahead.wants_arena = false;
            self.memory.ahead.level_bytes = self.used_bytes() + self.memory.ahead.fed_bytes;
            self.memory.order.end_step();
        }
        self.report_shortage();
    }

    /// Whether the chore has not kept the pace of the new messages.
    pub(super) fn owes_too_much(&self) -> bool {
        self.memory.order.allowance_bytes > OWED_ARENAS_MAX * self.config.memory.arena_bytes()
    }

    fn make_room_soon(&mut self, out: &mut Outbox) {
        if self.memory.ahead.attempt.is_none() {
            self.memory.ahead.attempt = Some(self.begin_attempt(self.memory.ahead.wants_arena.then_some(0)));
            self.chores.defer_once(Chore::MakeRoom, out);
        }
        self.report_shortage();
    }

    fn report_shortage(&self) {
        let budget = &self.config.memory;
        let arena_bytes = budget.arena_bytes();
        let owes_much = self.memory.order.allowance_bytes > OWED_ARENAS_MAX * arena_bytes / 2;
        let uses_headroom = !self.fits(self.node_bytes() + budget.headroom_bytes() - arena_bytes / 4);
        budget.publish_shortage(self.config.shard, self.memory.ahead.attempt.is_some() && (owes_much || uses_headroom));
    }
}
