//! Views: the part of each vbucket that this node's readers can see, and the block that holds each offset.
//!
//! When this node has an in-sync replica of a vbucket, its readers see the log. Otherwise they see the blocks that
//! another node relays. While a replica catches up, its blocks enter the feed too, but are hidden from readers.
//!
//! The blocks of the log and the relayed blocks are in the same feed. So the messages of each vbucket stay in order,
//! even when a reader switches between the log and a relay.

use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::v1;

use crate::block_index::BlockIndex;
use crate::blocks::{BlockSeq, Run};

/// A range of a vbucket's offsets, and the blocks that hold them.
#[derive(Clone, Debug, Default)]
pub struct Line {
    lineage: Lineage,
    /// The offset at which the vbucket's current lineage began or, if that is unknown, the first offset that this node
    /// knows of. Unlike `start`, it does not advance on eviction.
    pub(crate) base: Offset,
    start: Offset,
    end: Offset,
    index: BlockIndex,
}

impl Line {
    /// The lineage of the newest offsets.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The oldest readable offset.
    #[must_use]
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The offset after the last readable one.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    pub(crate) fn new(lineage: Lineage, base: Offset) -> Self {
        Self { lineage, base, start: base, end: base, index: BlockIndex::default() }
    }

    /// An empty range that starts at `next`, with the lineage of `self`.
    pub(crate) fn anew_at(&self, next: Offset) -> Self {
        Self { start: next, end: next, ..Self::new(self.lineage, self.base) }
    }

    #[inline(always)]
    fn append(&mut self, run: &Run, seq: BlockSeq, complete_since: BlockSeq) {
        debug_assert!(run.first >= self.end, "offsets ascend");
        if self.index.is_empty() {
            self.start = run.first;
        }
        self.index.append(run, seq, complete_since);
        self.end = run.end();
    }

    /// Moves the end to `next`, although no block holds the offsets in between. If readers miss messages because of
    /// this, the caller adds a gap note to the feed.
    pub(crate) fn skip_to(&mut self, next: Offset) {
        debug_assert!(next >= self.end, "offsets ascend");
        self.end = next;
        if self.index.is_empty() {
            self.start = next;
        }
    }

    /// Switches to another lineage, and advances the end to at least `next`. Blocks of the old lineage remain readable.
    fn continue_in(&mut self, lineage: Lineage, base: Offset, next: Offset) {
        self.lineage = lineage;
        self.base = base;
        self.skip_to(next.max(self.end));
    }

    /// Removes the offsets of the oldest block, `seq`, because the feed evicts it. Ignores a block that is not indexed.
    #[inline(always)]
    fn evict(&mut self, run: &Run, seq: BlockSeq) {
        if self.index.evict(run, seq) {
            self.start = self.index.first().map_or(self.end, |(first, _)| first);
        }
    }

    /// The block at which a search for `offset` starts. The offset is in this block, or a few blocks later.
    pub(crate) fn search_from(&self, offset: Offset, oldest_recent: BlockSeq) -> Option<BlockSeq> {
        if offset < self.end { self.index.search_from(offset, oldest_recent) } else { None }
    }

    /// The first offset that a reader gets from the block `seq` on. No recent block may lie before `seq`.
    pub(crate) fn start_from(&self, seq: BlockSeq) -> Offset {
        self.index.first_from(seq).unwrap_or(self.end)
    }
}

/// The current lineage of a vbucket, with its epoch and its first offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct History {
    /// The lineage.
    pub lineage: Lineage,
    /// The current epoch.
    pub epoch: Epoch,
    /// The first offset of the lineage.
    pub base: Offset,
}

/// How readers of a feed see a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Part of this node's log. Readers see the block.
    Log,
    /// Part of this node's log, but readers do not see the block. Either this node's replica is not in sync, or another
    /// node has already relayed the block's messages to the readers.
    Hidden,
    /// Not part of this node's log. Another node relayed the block, or this shard copied it for readers that switch
    /// from a relay to the log. The block can omit messages that no reader on this node wants. `Block::runs` still
    /// includes the offsets of the omitted messages.
    Relayed,
}

/// The part of one vbucket that readers can see.
#[derive(Clone, Debug, Default)]
pub struct View {
    epoch: Epoch,
    is_ready: bool,
    log: Line,
    /// The number of the first block that can belong to `log`. In earlier blocks, this vbucket's messages were relayed,
    /// or belong to a copy of the log that this node has discarded.
    pub(crate) since: BlockSeq,
    /// The offsets and blocks that readers see, if these differ from `log`. They differ during and after a relay from
    /// another node. They also differ after this node has discarded its log and begun a new copy. Becomes `None` when
    /// the differing blocks are evicted.
    relayed: Option<Box<Line>>,
    is_relayed: bool,
    /// From this block on, `log` and `relayed` contain the same blocks.
    differs_until: BlockSeq,
}

impl View {
    /// Sets the leader epoch of the vbucket. Clients receive it as a part of their resume positions.
    pub fn set_epoch(&mut self, epoch: Epoch) {
        self.epoch = epoch;
    }

    /// Whether readers on this node can see all committed messages. That is the case when this node leads the vbucket,
    /// has an in-sync replica, or receives the messages through a relay.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// The committed part of this node's log.
    #[must_use]
    pub fn log(&self) -> &Line {
        &self.log
    }

    /// The offsets that readers see, and the blocks that hold them.
    #[must_use]
    pub fn seen(&self) -> &Line {
        self.relayed.as_deref().unwrap_or(&self.log)
    }

    /// Whether readers see blocks that another node relays, instead of the log.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.is_relayed
    }

    pub(crate) fn history(&self) -> History {
        History { lineage: self.seen().lineage, epoch: self.epoch, base: self.seen().base }
    }

    pub(crate) fn cursor(&self, vbucket: VBucketId, offset: Offset) -> v1::Cursor {
        let (vbucket, lineage) = (u32::from(vbucket.0), self.seen().lineage.0);
        v1::Cursor { vbucket, lineage, epoch: self.epoch.0, offset: offset.0 }
    }

    /// Returns false when readers have switched from a relay back to the log, but the log still lacks messages that the
    /// relay delivered. Otherwise returns true.
    pub(crate) fn is_whole(&self) -> bool {
        self.is_relayed || self.log.end >= self.seen().end
    }

    /// The offset below which new blocks of this node's log are hidden from readers, because a relay supplies these
    /// messages. During a relay it is `u64::MAX`, which hides all new blocks.
    #[inline]
    #[must_use]
    pub fn hidden_below(&self) -> Offset {
        match &self.relayed {
            Some(_) if self.is_relayed => Offset(u64::MAX),
            Some(relayed) => relayed.end,
            None => Offset::ZERO,
        }
    }

    /// Records that block `seq` holds `run`. `stretch` is the first block that may share an entry of the index with it.
    #[inline]
    pub(crate) fn append(&mut self, kind: Kind, run: &Run, seq: BlockSeq, stretch: BlockSeq) {
        if kind != Kind::Log {
            self.differs_until = seq.next();
        }
        // An index may merge several blocks into one entry, but only from block `complete_since` on. While `relayed`
        // exists, pass a future block, which turns merging off. `evict` compares the first blocks of `log` and
        // `relayed` to decide when to drop `relayed`. A merged entry knows its first block only approximately.
        let complete_since = if self.relayed.is_some() { seq.next() } else { self.differs_until.max(stretch) };
        if kind != Kind::Relayed {
            self.log.append(run, seq, complete_since);
        }
        if kind != Kind::Hidden
            && let Some(relayed) = &mut self.relayed
        {
            relayed.append(run, seq, complete_since);
        }
    }

    #[inline]
    pub(crate) fn evict(&mut self, run: &Run, seq: BlockSeq) {
        self.log.evict(run, seq);
        let Some(relayed) = &mut self.relayed else { return };
        relayed.evict(run, seq);
        let is_log = relayed.lineage == self.log.lineage && relayed.end == self.log.end;
        let first = relayed.index.first();
        let is_same = first.is_none_or(|(_, seq)| seq >= self.differs_until) && first == self.log.index.first();
        if !self.is_relayed && is_log && is_same {
            self.relayed = None;
        }
    }

    /// Records that `run` stays in the block `seq`, which is no longer recent.
    pub(crate) fn spare(&mut self, run: &Run, seq: BlockSeq) {
        self.log.index.spare(run, seq);
        if let Some(relayed) = &mut self.relayed {
            relayed.index.spare(run, seq);
        }
    }

    /// Starts an empty log at the offset `base`. `since` is the first block of the feed that can belong to the new log.
    pub(crate) fn begin_log(&mut self, lineage: Lineage, epoch: Epoch, base: Offset, since: BlockSeq) {
        let log = Line::new(lineage, base);
        if self.is_relayed {
            self.replace_log(log, since);
        } else {
            *self = Self { epoch, log, since, ..Self::default() };
        }
    }

    /// Replaces the log. Readers see the new log unless another node relays the vbucket.
    pub(crate) fn replace_log(&mut self, log: Line, since: BlockSeq) {
        if !self.is_relayed {
            if self.seen().index.is_empty() {
                self.relayed = None;
            } else {
                // Slow readers still need the blocks of the old log, so keep their index in `relayed`. Despite its
                // name, that field lists the blocks that readers see even when no node relays the vbucket.
                let seen = self.relayed.get_or_insert_with(|| Box::new(self.log.clone()));
                seen.continue_in(log.lineage, log.base, log.start);
            }
        }
        self.log = log;
        self.since = since;
    }

    /// Continues the log in a lineage whose first offset is `base`. The log may still end below that offset.
    pub(crate) fn continue_log_in(&mut self, lineage: Lineage, base: Offset) {
        self.log.lineage = lineage;
        self.log.base = base;
    }

    /// Moves the end of the log past a hole.
    pub(crate) fn skip_log_to(&mut self, next: Offset) {
        self.log.skip_to(next);
        if !self.is_relayed {
            self.skip_seen_to(next);
        }
    }

    /// Hides the log's new blocks from readers. Call this when this node's replica is not in sync. The vbucket is then
    /// unreadable until another node relays it.
    ///
    /// Returns true if readers must now switch to a relay: the log was readable until now, and `has_readers` is true.
    pub(crate) fn leave_log(&mut self, has_readers: bool) -> bool {
        if self.is_relayed {
            return false;
        }
        self.is_relayed = self.is_ready && has_readers;
        self.is_ready = false;
        if self.is_relayed {
            self.relayed.get_or_insert_with(|| Box::new(self.log.clone()));
        }
        self.is_relayed
    }

    /// Switches readers to the blocks that another node relays. The relayed messages start at offset `next`.
    pub(crate) fn begin_relayed(&mut self, history: History, next: Offset) {
        let History { lineage, epoch, base } = history;
        match &mut self.relayed {
            Some(line) if self.is_relayed && line.lineage == lineage && line.end <= next => line.skip_to(next),
            Some(line) if self.is_relayed && line.lineage < lineage => line.continue_in(lineage, base, next),
            _ => self.relayed = Some(Box::new(Line { start: next, end: next, ..Line::new(lineage, base) })),
        }
        self.is_relayed = true;
        self.is_ready = true;
        self.epoch = epoch;
    }

    /// Advances the end of the relayed offsets to `next`. No reader on this node wants the skipped messages.
    pub fn pass_relayed_to(&mut self, next: Offset) {
        if self.is_relayed {
            self.skip_seen_to(next);
        }
    }

    /// Records that no node relays the vbucket at the moment. Its readers continue when a node relays the vbucket
    /// again.
    pub fn pause_relayed(&mut self) {
        self.is_ready &= !self.is_relayed;
    }

    /// Advances the end of [`View::seen`] to `next`.
    pub(crate) fn skip_seen_to(&mut self, next: Offset) {
        let seen = self.relayed.as_deref_mut().unwrap_or(&mut self.log);
        if next > seen.end {
            seen.skip_to(next);
        }
    }

    /// Ends the relay. After the last relayed block, readers continue in this node's log.
    pub(crate) fn return_to_log(&mut self) {
        self.is_relayed = false;
        self.is_ready = true;
        if let Some(relayed) = &mut self.relayed
            && relayed.lineage != self.log.lineage
        {
            relayed.continue_in(self.log.lineage, self.log.base, self.log.base);
        }
    }

    /// Ends the relay, and forgets the relayed offsets. Call this when no client of this node wants the vbucket any
    /// more.
    pub fn end_relayed(&mut self) {
        if self.is_relayed {
            self.relayed = None;
            self.is_relayed = false;
            self.is_ready = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(first: u64) -> Run {
        Run { vbucket: VBucketId(0), first: Offset(first), count: 1 }
    }

    #[test]
    fn relayed_block_stays_visible_until_it_is_evicted() {
        let mut view = View { is_ready: true, ..View::default() };
        view.append(Kind::Log, &run(0), BlockSeq(0), BlockSeq(0));
        view.append(Kind::Log, &run(1), BlockSeq(1), BlockSeq(0));
        view.leave_log(true);
        view.append(Kind::Hidden, &run(2), BlockSeq(2), BlockSeq(0));
        view.append(Kind::Relayed, &run(2), BlockSeq(3), BlockSeq(0));
        view.return_to_log();
        view.append(Kind::Log, &run(3), BlockSeq(4), BlockSeq(0));
        // Readers find offset 2 in block 3. Block 2 holds it too, but is hidden from them.
        for (block, offset, first) in [(0, 0, (1, 1)), (1, 1, (2, 3)), (2, 2, (2, 3)), (3, 2, (3, 4))] {
            view.evict(&run(offset), BlockSeq(block));
            assert_eq!(view.seen().index.first(), Some((Offset(first.0), BlockSeq(first.1))), "without block {block}");
        }
        assert!(view.relayed.is_none());
    }
}
