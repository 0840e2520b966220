//! Appends blocks to the feed, and tracks how fast they replace its older blocks.

pub(crate) mod copied;
mod rounds;

use broky_delivery::{Block, Delivery, Entry, Kind};

use self::copied::Copied;
use crate::budget::CursorRounds;
use crate::config::ShardConfig;
use crate::logs::block::entries_of;
use crate::memory::Memory;
use crate::outbox::Outbox;
use crate::stats::ShardStats;

/// How far new blocks have replaced the node's log, as far as this shard has acted on it.
#[derive(Default, Debug)]
pub(crate) struct Turnover {
    rounds: CursorRounds,
    pub(crate) copied: Copied,
}

/// Appends committed and relayed blocks to the feed.
pub(crate) struct Feeder<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) delivery: &'a mut Delivery,
    pub(crate) memory: &'a mut Memory,
    pub(crate) turnover: &'a mut Turnover,
    pub(crate) stats: &'a mut ShardStats,
}

impl Feeder<'_> {
    /// Appends a committed block of this shard's logs. Fills `entries` if it is empty, and readers need it.
    #[inline]
    pub(crate) fn append_committed(&mut self, kind: Kind, block: Block, entries: &mut Vec<Entry>, out: &mut Outbox) {
        self.stats.blocks += 1;
        self.stats.block_bytes += block.framed.len() as u64;
        if !self.memory.pins.has_gates() {
            return self.append(kind, block, entries, out);
        }
        self.append_pinned(kind, block, entries, out);
    }

    #[inline(never)]
    fn append_pinned(&mut self, kind: Kind, block: Block, entries: &mut Vec<Entry>, out: &mut Outbox) {
        if entries.is_empty() {
            *entries = entries_of(&block);
        }
        self.memory.pins.note_block(kind, &block, entries, self.delivery.feed());
        self.append(kind, block, entries, out);
        self.memory.pins.recount(self.delivery.feed());
    }

    /// Delivers messages to readers without adding them to a log of this node.
    pub(crate) fn append_relayed(&mut self, block: Block, out: &mut Outbox) {
        self.stats.relayed_messages += u64::from(block.messages);
        self.append(Kind::Relayed, block, &mut Vec::new(), out);
        out.collect_woken_relays(self.delivery);
    }

    #[inline(always)]
    fn append(&mut self, kind: Kind, block: Block, entries: &mut Vec<Entry>, out: &mut Outbox) {
        self.memory.count_block(&block, self.config.memory.arena_bytes());
        self.memory.arenas.note_delivered(block.arena, self.delivery.feed().tail());
        if entries.is_empty() && kind != Kind::Hidden && self.delivery.needs_entries(&block) {
            *entries = entries_of(&block);
        }
        self.delivery.handle_block(kind, block, entries, &mut out.woken_parts);
        self.count_turnover(out);
    }
}
