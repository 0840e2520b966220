//! Paces the copying to followers that catch up, by its bytes and by the pushes that it would delay.
//!
//! A shard copies on the thread that also stores pushes. So each link gets an *allowance* of work per tick. A shard
//! without pushes delays nothing, and copies as fast as the follower takes the data.

use broky_delivery::Block;

/// The work for each message, in addition to its bytes. Reading, sending and storing a message takes about as long as
/// copying this many bytes.
const MESSAGE_WORK: usize = 512;
/// The allowance while one of the copied vbuckets is under-replicated: it has too few in-sync copies.
///
/// That allows about 400 MiB/s with messages of 1 KiB, or 140 MiB/s with messages of 128 B. Copying at this rate takes
/// a third of a core, at both the leader and the follower.
const CATCH_UP_PER_TICK: usize = 32 << 20;
/// The allowance for rebalancing, while the copied vbuckets have all their copies in sync. No redundancy is
/// missing then, and faster copying would delay pushes.
const MOVE_PER_TICK: usize = 1 << 20;

/// The recent pushes of a shard, as the work that a catch-up has with them.
#[derive(Default, Debug)]
pub(super) struct Pace {
    since_tick: usize,
    /// The work of the pushes between the last two ticks.
    before_tick: usize,
}

impl Pace {
    /// Records a block of pushed messages.
    pub(super) fn note_block(&mut self, block: &Block) {
        self.since_tick = self.since_tick.saturating_add(work_of(block));
    }

    pub(super) fn handle_tick(&mut self) {
        self.before_tick = std::mem::take(&mut self.since_tick);
    }

    /// The work that one link may do until the next tick. It includes twice the work of the new pushes, so that the
    /// follower gains on the log under any load.
    pub(super) fn allowance(&self, is_urgent: bool) -> usize {
        match self.before_tick {
            0 => usize::MAX,
            pushed => {
                pushed.saturating_mul(2).saturating_add(if is_urgent { CATCH_UP_PER_TICK } else { MOVE_PER_TICK })
            }
        }
    }
}

/// The work of scanning a block and sending its messages, in bytes.
pub(super) fn work_of(block: &Block) -> usize {
    block.framed.len() + block.messages as usize * MESSAGE_WORK
}
