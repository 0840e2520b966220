//! The feed of a shard: its blocks, and the part of each of its vbuckets that readers can see.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::id::{Lineage, Offset, VBucketCount, VBucketId};
use broky_proto::v1::{self, ErrorCode, GapReason};
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;

use crate::blocks::{Block, BlockSeq, Blocks};
use crate::evicted::Evicted;
use crate::holding::{Holding, for_each_portion};
use crate::interest::Interest;
use crate::live::{LiveStart, Stretch};
use crate::matching::Matches;
use crate::node_info::DeliveryConfig;
use crate::pattern::Pattern;
use crate::subscription::Resuming;
use crate::view::{Kind, View};

/// The feed of one shard. It carries the vbuckets whose number, modulo the number of shards, is the shard's number.
#[derive(Debug)]
pub struct Feed {
    pub(crate) blocks: Blocks,
    shard: u16,
    shards: u16,
    vbuckets: VBucketCount,
    /// See [`DeliveryConfig::first_offset`].
    pub(crate) first_offset: Offset,
    /// The views of other shards' vbuckets stay empty.
    views: VBucketMap<View>,
    pub(crate) holdings: VBucketMap<Holding>,
    pub(crate) evicted: VBucketMap<Evicted>,
    /// Each change of a view must notify it.
    live: LiveStart,
    has_others: bool,
    /// See [`crate::Delivery::set_recently_copied`].
    pub(crate) is_recently_copied: bool,
    /// See [`crate::Delivery::set_may_ask_replicas`].
    pub(crate) may_ask_replicas: bool,
    /// The framed cursors of all vbuckets, and the tail at that time. The sources of one step of a round share them.
    pub(crate) shared_cursors: Option<(BlockSeq, Bytes)>,
}

/// How many offsets a client's resume position may be ahead of this shard. The client may have read at a node that got
/// the newest messages a moment earlier. The limit is generous: even a delay of 100 ms amounts to far fewer messages.
const LAG_MAX: u64 = 1 << 24;
/// A node that has not heard of a recovery lags by whole lineages, each of 2^40 offsets. No accident skips more than these.
const LINEAGES_LAG_MAX: u64 = 1 << 16;

impl Feed {
    pub(crate) fn new(&DeliveryConfig { shard, shards, vbuckets, first_offset, .. }: &DeliveryConfig) -> Self {
        let views = VBucketMap::new(vbuckets, |_| View::default());
        Self {
            blocks: Blocks::default(),
            shard,
            shards,
            vbuckets,
            first_offset,
            views,
            holdings: VBucketMap::new(vbuckets, |_| Holding::default()),
            evicted: VBucketMap::new(vbuckets, |_| Evicted::default()),
            live: LiveStart::new(vbuckets),
            has_others: false,
            is_recently_copied: false,
            may_ask_replicas: false,
            shared_cursors: None,
        }
    }

    /// The part of a vbucket that readers can see.
    ///
    /// # Panics
    /// When there is no such vbucket.
    #[inline]
    #[must_use]
    pub fn view(&self, vbucket: VBucketId) -> &View {
        self.views.at(vbucket)
    }

    /// The part of a vbucket that readers can see, if there is such a vbucket. Use it for ids that were not checked.
    #[inline]
    #[must_use]
    pub fn find(&self, vbucket: VBucketId) -> Option<&View> {
        self.views.get(vbucket)
    }

    /// A block of this node's logs. `None` if the block was evicted, or if it belongs to no log ([`Kind::Relayed`]).
    #[must_use]
    pub fn block(&self, seq: BlockSeq) -> Option<&Block> {
        let slot = self.blocks.slot(seq)?;
        (slot.kind != Kind::Relayed).then_some(&slot.block)
    }

    /// The vbucket and the offsets of the hole whose note is the entry `seq`. The hole may belong to a discarded log.
    #[must_use]
    pub fn hole(&self, seq: BlockSeq) -> Option<(VBucketId, Range<Offset>)> {
        let hole = self.blocks.slot(seq)?.hole()?;
        Some((vbucket_of(hole), Offset(hole.from)..Offset(hole.to)))
    }

    /// The block at which to start searching for `offset` in a vbucket's log. The offset is in this block, or up to
    /// one stretch later. For an evicted offset, the search starts at the log's oldest message. `None` if no block is at or
    /// after the offset.
    #[must_use]
    pub fn search_from(&self, vbucket: VBucketId, offset: Offset) -> Option<BlockSeq> {
        self.view(vbucket).log().search_from(offset, self.oldest_recent())
    }

    /// The sequence number that the feed's next block will get.
    #[must_use]
    pub fn tail(&self) -> BlockSeq {
        self.blocks.tail()
    }

    /// The sequence number of the feed's oldest block. If the feed is empty, the number that the next block will get.
    #[must_use]
    pub fn oldest(&self) -> BlockSeq {
        self.blocks.oldest()
    }

    /// The first block that no eviction has reached. Earlier blocks hold only the messages of spared vbuckets.
    #[must_use]
    pub fn oldest_recent(&self) -> BlockSeq {
        self.blocks.oldest_recent()
    }

    /// The first entry from `seq` on that is not evicted. It can be the tail.
    #[must_use]
    pub fn at_or_after(&self, seq: BlockSeq) -> BlockSeq {
        self.blocks.at_or_after(seq)
    }

    /// The numbers of the entries in a range that are not evicted. The range must not exceed the tail.
    pub fn entries(&self, range: Range<BlockSeq>) -> impl DoubleEndedIterator<Item = BlockSeq> {
        self.blocks.between(range.start, range.end)
    }

    /// The memory of a vbucket's messages.
    ///
    /// # Panics
    /// When there is no such vbucket.
    #[inline]
    #[must_use]
    pub fn holding(&self, vbucket: VBucketId) -> &Holding {
        self.holdings.at(vbucket)
    }

    /// The vbuckets that have memory in this feed, ascending.
    pub fn holdings(&self) -> impl Iterator<Item = (VBucketId, &Holding)> {
        self.holdings.iter().filter(|(_, holding)| holding.bytes() > 0)
    }

    /// The memory of the blocks before [`Feed::oldest_recent`], in bytes. They are in no arena.
    #[must_use]
    pub fn spared_bytes(&self) -> usize {
        self.blocks.spared_bytes()
    }

    #[inline]
    pub(crate) fn view_mut(&mut self, vbucket: VBucketId) -> &mut View {
        self.live.note_change(vbucket);
        self.views.at_mut(vbucket)
    }

    /// The start of a live subscription to all vbuckets of this feed.
    pub(crate) fn live_start(&mut self) -> &[Stretch] {
        let Self { views, live, shard, shards, .. } = self;
        live.refresh(|vbucket| views.get(vbucket).filter(|_| vbucket.0 % *shards == *shard))
    }

    /// Whether this feed carries a vbucket.
    pub(crate) fn carries(&self, vbucket: VBucketId) -> bool {
        vbucket.0 % self.shards == self.shard
    }

    pub(crate) fn per_vbucket<T>(&self, mut value: impl FnMut(&View) -> T) -> VBucketMap<T> {
        VBucketMap::new(self.vbuckets, |vbucket| value(self.view(vbucket)))
    }

    /// The vbuckets that this feed carries, ascending.
    pub(crate) fn views(&self) -> impl Iterator<Item = (VBucketId, &View)> {
        let count = if self.shard < self.shards { usize::MAX } else { 0 };
        self.views.iter().skip(self.shard.into()).step_by(self.shards.into()).take(count)
    }

    /// Whether readers can see all vbuckets of the feed up to these offsets.
    pub(crate) fn has_reached(&self, offsets: &VBucketMap<Offset>) -> bool {
        self.views().all(|(vbucket, view)| view.seen().end() >= *offsets.at(vbucket))
    }

    /// Sets whether the cluster has other nodes. If so, a client may resume slightly ahead of this node's logs.
    pub(crate) fn set_has_others(&mut self, has_others: bool) {
        self.has_others = has_others;
    }

    /// Appends a block to the feed, and records which offsets the block holds.
    pub(crate) fn push(&mut self, kind: Kind, block: Block, matches: Matches) -> Option<Matches> {
        let target = &mut self.blocks;
        for run in block.runs.iter() {
            self.live.note_change(run.vbucket);
            self.views.at_mut(run.vbucket).append(kind, run, target.tail(), target.stretch);
        }
        for_each_portion(kind, &block, |vbucket, portion| self.holdings.at_mut(vbucket).add(portion, target.stretch));
        target.push(kind, block, matches)
    }

    /// Returns a cursor (the next offset to read) for each vbucket that can hold messages for an interest. `at`
    /// computes the offset of the cursor.
    pub(crate) fn cursors(&self, interest: &Interest, at: impl Fn(VBucketId, &View) -> Offset) -> Vec<v1::Cursor> {
        let cursor = |(vbucket, view): (VBucketId, &View)| view.cursor(vbucket, at(vbucket, view));
        let Some(vbuckets) = &interest.vbuckets else { return self.views().map(cursor).collect() };
        let wanted: BTreeSet<_> = vbuckets.iter().copied().filter(|vbucket| self.carries(*vbucket)).collect();
        wanted.into_iter().map(|vbucket| cursor((vbucket, self.view(vbucket)))).collect()
    }

    /// Checks a vbucket number that a client sent.
    pub(crate) fn vbucket(&self, number: u32) -> Result<VBucketId, Refusal> {
        let known = u16::try_from(number).ok().map(VBucketId).filter(|vbucket| self.find(*vbucket).is_some());
        known.ok_or_else(|| {
            let reason = format!("vbucket {number} does not exist: there are {}", self.vbuckets.get());
            Refusal::new(ErrorCode::PositionAhead, reason)
        })
    }

    /// Whether this node has evicted an offset that another replica is likely to have.
    pub(crate) fn is_evicted_early(&self, vbucket: VBucketId, position: (Lineage, Offset)) -> bool {
        self.is_recently_copied && self.may_ask_for(vbucket, position)
    }

    /// Whether this node lacks an offset of the present lineage, and may ask another replica for it.
    pub(crate) fn may_ask_for(&self, vbucket: VBucketId, (lineage, offset): (Lineage, Offset)) -> bool {
        let view = self.view(vbucket);
        let is_evicted = lineage <= view.seen().lineage() && (view.seen().base..view.log().start()).contains(&offset);
        is_evicted && self.may_ask_replicas && self.has_others
    }

    /// Returns the offset at which a resuming reader continues in a vbucket. `lineage` and `offset` identify the first
    /// message that the reader has not read. Adds lost and evicted offsets to `gaps`.
    ///
    /// When no evicted message matches the reader's `patterns`, there is no gap, and the result lies before the log's start.
    pub(crate) fn resume<'a>(
        &self,
        vbucket: VBucketId,
        (lineage, mut offset): (Lineage, Offset),
        patterns: impl Iterator<Item = &'a Pattern> + Clone,
        gaps: &mut Vec<v1::Gap>,
    ) -> Result<Offset, Refusal> {
        let view = self.view(vbucket);
        let seen = view.seen();
        let start = if view.is_relayed() { seen.end() } else { view.log().start() };
        if offset < seen.base.min(start) {
            // The client's position is in an earlier lineage, and before the part that the log has kept of it.
            //
            // The check uses the offset, because the lineage that the client names can be outdated. The offset is
            // enough, because each lineage starts at a `base` above all earlier offsets.
            gaps.push(gap(vbucket, lineage, (offset, start), GapReason::Lost));
            offset = start;
        }
        // Accept a position slightly beyond the visible messages, unless this is the only node. The client may have
        // read at another node that got the newest messages earlier.
        let ahead_max = if self.has_others { LAG_MAX } else { 0 };
        if lineage > seen.lineage() || offset > seen.end().max(seen.base).plus(ahead_max) {
            let reason = format!(
                "vbucket {vbucket}: position {offset} of lineage {lineage} is ahead of {} of lineage {}",
                seen.end(),
                seen.lineage()
            );
            let may_lag = self.has_others
                && lineage.0.saturating_sub(seen.lineage().0) <= LINEAGES_LAG_MAX
                && offset.since(seen.end()) <= LINEAGES_LAG_MAX << 40;
            return Err(Refusal::new(if may_lag { ErrorCode::NotReady } else { ErrorCode::PositionAhead }, reason));
        }
        if offset < start && !self.evicted.at(vbucket).excludes(offset..start, patterns) {
            gaps.push(gap(vbucket, seen.lineage(), (offset, start), GapReason::Evicted));
            offset = start;
        }
        Ok(offset)
    }

    /// For each vbucket, the first offset that a reader still gets when it continues at the entry `next`.
    /// No recent block may lie before that entry.
    /// Callers use these offsets as the bounds of a slow reader's gap.
    ///
    /// Normally this is the offset of the oldest visible message. If a gap note in the feed begins earlier, it is the
    /// start of that gap. `counts` selects the gap notes to consider.
    ///
    /// For a reader that still replays messages from before its subscription opened, pass its filter as
    /// `resuming`. Vbuckets that it replays from this node's current log then begin at the log start offset.
    pub(crate) fn starts(
        &self,
        next: BlockSeq,
        resuming: Option<&Resuming>,
        counts: impl Fn(&v1::Gap) -> bool,
    ) -> Arc<VBucketMap<Offset>> {
        let is_history = |vbucket: VBucketId| {
            let oldest = self.holding(vbucket).oldest_spared().unwrap_or(self.oldest_recent());
            let history = resuming.and_then(|resuming| resuming.history_at(next.max(oldest)));
            history.is_some_and(|since| *since.at(vbucket) == self.view(vbucket).since)
        };
        let mut starts = VBucketMap::new(self.vbuckets, |vbucket| {
            let view = self.view(vbucket);
            match resuming.filter(|_| is_history(vbucket)) {
                // An empty log moves its start past a later hole, which the reader has yet to learn of.
                Some(resuming) => view.log().start_from(next).min(*resuming.history_ends.at(vbucket)),
                None => view.seen().start_from(next),
            }
        });
        for gap in self.blocks.gaps(next).filter(|gap| counts(gap)) {
            let vbucket = vbucket_of(gap);
            if !is_history(vbucket) {
                let start = starts.at_mut(vbucket);
                *start = (*start).min(Offset(gap.from));
            }
        }
        for (seq, hole) in self.blocks.holes(next) {
            let vbucket = vbucket_of(hole);
            if is_history(vbucket) && seq >= self.view(vbucket).since {
                let start = starts.at_mut(vbucket);
                *start = (*start).min(Offset(hole.from));
            }
        }
        Arc::new(starts)
    }

    /// The gaps that a reader receives because the feed evicted blocks that the reader had not read. Per vbucket,
    /// `from` is the first offset that was not sent to the reader, which continues at the entry `next`.
    pub(crate) fn gaps_since(
        &self,
        next: BlockSeq,
        from: &VBucketMap<Offset>,
        interest: &Interest,
        resuming: Option<&Resuming>,
    ) -> Vec<v1::Gap> {
        let begin = |vbucket: VBucketId| {
            let from = *from.at(vbucket);
            resuming.map_or(from, |resuming| from.max(resuming.start_of(vbucket)))
        };
        let starts = self.starts(next, resuming, |gap| Offset(gap.to) > begin(vbucket_of(gap)));
        let missed = |(vbucket, view): (VBucketId, &View)| {
            let (from, start, seen) = (begin(vbucket), *starts.at(vbucket), view.seen());
            let to = resuming.map_or(start, |resuming| resuming.end_of(vbucket).min(start));
            // An offset below `base` belongs to an earlier lineage, whose messages the cluster has lost. Other offsets
            // were evicted because the reader was too slow. Another node may still have those, so they get a gap of their own.
            let parts = [(from, to.min(seen.base), GapReason::Lost), (from.max(seen.base), to, GapReason::Slow)];
            parts.map(|(from, to, reason)| (from < to).then(|| gap(vbucket, seen.lineage(), (from, to), reason)))
        };
        let wanted = self.views().filter(|(vbucket, _)| interest.may_want_vbucket(*vbucket));
        let is_real = |gap: &v1::Gap| !self.evicted.at(vbucket_of(gap)).refutes(gap, &interest.key.patterns);
        wanted.flat_map(missed).flatten().filter(is_real).collect()
    }
}

pub(crate) fn gap(vbucket: VBucketId, lineage: Lineage, (from, to): (Offset, Offset), reason: GapReason) -> v1::Gap {
    v1::Gap { vbucket: u32::from(vbucket.0), lineage: lineage.0, from: from.0, to: to.0, reason: reason.into() }
}

/// The vbucket of a gap that this node has recorded.
pub(crate) fn vbucket_of(gap: &v1::Gap) -> VBucketId {
    u16::try_from(gap.vbucket).map(VBucketId).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::Run;

    #[test]
    fn search_never_begins_at_an_evicted_block() {
        let (cluster, incarnation) = (broky_proto::id::ClusterId([0; 16]), broky_proto::id::Incarnation(1));
        let vbuckets = VBucketCount::new(2).unwrap();
        let mut feed = Feed::new(&DeliveryConfig {
            cluster,
            first_offset: Offset::ZERO,
            incarnation,
            vbuckets,
            shard: 0,
            shards: 1,
            cursor_interval_bytes: 0,
        });
        for (vbucket, first) in [(0, 0), (1, 0), (0, 1)] {
            let runs = [Run { vbucket: VBucketId(vbucket), first: Offset(first), count: 1 }].into();
            feed.push(Kind::Log, Block { runs, ..Block::empty() }, Matches::default());
        }
        for seq in [0, 1].map(BlockSeq) {
            let run = feed.blocks.take(seq).unwrap().block.runs[0];
            feed.view_mut(run.vbucket).evict(&run, seq);
        }
        assert_eq!(feed.search_from(VBucketId(0), Offset(1)), Some(BlockSeq(2)));
    }
}
