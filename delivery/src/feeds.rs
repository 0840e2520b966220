//! All feeds of a node, and the part of each vbucket that its readers can see.

use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::id::{Lineage, Offset, VBucketCount, VBucketId};
use broky_proto::v1::{self, ErrorCode, GapReason};
use broky_proto::vbucket_map::VBucketMap;

use crate::feed::{Block, BlockSeq, Feed, FeedId};
use crate::feed_map::FeedMap;
use crate::interest::Interest;
use crate::matching::Matches;
use crate::subscription::Resuming;
use crate::view::{Kind, View};

/// The feeds of a node. Feed `n` carries the vbuckets with a number that is `n` modulo the number of feeds.
#[derive(Debug)]
pub struct Feeds {
    feeds: FeedMap<Feed>,
    count: u16,
    vbuckets: VBucketCount,
    views: VBucketMap<View>,
    has_others: bool,
}

/// How many offsets a client's resume position may be ahead of this shard. The client may have read at a shard or node
/// that got the newest messages a moment earlier. The limit is generous: even a delay of 100 ms amounts to far fewer
/// messages.
const LAG_MAX: u64 = 1 << 24;

impl Feeds {
    pub(crate) fn new(count: u16, vbuckets: VBucketCount) -> Self {
        Self {
            feeds: (0..count).map(|_| Feed::default()).collect(),
            count,
            vbuckets,
            views: VBucketMap::new(vbuckets, |_| View::default()),
            has_others: false,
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
    pub fn block(&self, feed: FeedId, seq: BlockSeq) -> Option<&Block> {
        let slot = self.at(feed).slot(seq)?;
        (slot.kind != Kind::Relayed).then_some(&slot.block)
    }

    /// The block at which to start searching for `offset` in a vbucket's log. The offset is in this block, or a few
    /// blocks later. For an evicted offset, the search starts at the log's oldest message. `None` if no block is at or
    /// after the offset.
    #[must_use]
    pub fn search_from(&self, vbucket: VBucketId, offset: Offset) -> Option<BlockSeq> {
        // The index may return a block slightly before the one with `offset`. That earlier block may be evicted
        // already, so never return less than the feed's oldest block.
        Some(self.view(vbucket).log().search_from(offset)?.max(self.oldest(self.feed_of(vbucket))))
    }

    /// The sequence number that a feed's next block will get.
    #[must_use]
    pub fn tail(&self, feed: FeedId) -> BlockSeq {
        self.at(feed).tail()
    }

    /// The sequence number of a feed's oldest block. If the feed is empty, the number that the next block will get.
    #[must_use]
    pub fn oldest(&self, feed: FeedId) -> BlockSeq {
        self.at(feed).oldest()
    }

    pub(crate) fn view_mut(&mut self, vbucket: VBucketId) -> &mut View {
        self.views.at_mut(vbucket)
    }

    pub(crate) fn at(&self, feed: FeedId) -> &Feed {
        self.feeds.at(feed)
    }

    pub(crate) fn at_mut(&mut self, feed: FeedId) -> &mut Feed {
        self.feeds.at_mut(feed)
    }

    /// Number of feeds.
    pub(crate) fn count(&self) -> u16 {
        self.count
    }

    /// Number of blocks and gap notes in all feeds. Blocks that are hidden from readers count too.
    pub(crate) fn blocks(&self) -> usize {
        self.feeds.values().map(Feed::blocks).sum()
    }

    /// Bytes of all blocks ever added.
    pub(crate) fn bytes_total(&self) -> u64 {
        self.feeds.values().map(|feed| feed.bytes_total).sum()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = FeedId> + use<> {
        (0..self.count).map(FeedId)
    }

    pub(crate) fn feed_of(&self, vbucket: VBucketId) -> FeedId {
        FeedId(vbucket.0 % self.count)
    }

    pub(crate) fn per_feed<T>(&self, value: impl FnMut(&Feed) -> T) -> FeedMap<T> {
        self.feeds.values().map(value).collect()
    }

    pub(crate) fn per_vbucket<T>(&self, mut value: impl FnMut(&View) -> T) -> VBucketMap<T> {
        VBucketMap::new(self.vbuckets, |vbucket| value(self.view(vbucket)))
    }

    /// All vbuckets, ascending.
    pub(crate) fn views(&self) -> impl Iterator<Item = (VBucketId, &View)> {
        self.views.iter()
    }

    /// The vbuckets that a feed carries, ascending.
    pub(crate) fn views_of(&self, feed: FeedId) -> impl Iterator<Item = (VBucketId, &View)> {
        self.views.iter().skip(feed.0.into()).step_by(self.count.into())
    }

    /// Whether readers can see all vbuckets of a feed up to these offsets.
    pub(crate) fn has_reached(&self, feed: FeedId, offsets: &VBucketMap<Offset>) -> bool {
        self.views_of(feed).all(|(vbucket, view)| view.seen().end() >= *offsets.at(vbucket))
    }

    /// Sets whether the cluster has other nodes. If so, a client may resume slightly ahead of this node's logs.
    pub(crate) fn set_has_others(&mut self, has_others: bool) {
        self.has_others = has_others;
    }

    /// Appends a block to a feed, and records which offsets the block holds.
    pub(crate) fn push(&mut self, feed: FeedId, kind: Kind, block: Block, matches: Matches) {
        let target = self.feeds.at_mut(feed);
        for run in block.runs.iter() {
            self.views.at_mut(run.vbucket).append(kind, run, target.tail());
        }
        target.push(kind, block, matches);
    }

    /// Removes the oldest block of a feed, and forgets the offsets that the block holds.
    pub(crate) fn pop(&mut self, feed: FeedId) -> Option<(Kind, Block)> {
        let source = self.feeds.at_mut(feed);
        let oldest = source.oldest();
        let (kind, block) = source.pop()?;
        for run in block.runs.iter() {
            self.views.at_mut(run.vbucket).evict(run, oldest);
        }
        Some((kind, block))
    }

    /// Marks the blocks that are now in the vbucket's feed as *stale*. They may include messages outside this node's
    /// current logs: messages that another node relayed, or those of a discarded log. A subscription that starts in the
    /// past must filter stale blocks.
    pub(crate) fn note_stale(&mut self, vbucket: VBucketId) {
        self.feeds.at_mut(self.feed_of(vbucket)).note_stale();
    }

    /// Returns a cursor (the next offset to read) for each vbucket that can hold messages for an interest. `at`
    /// computes the offset of the cursor.
    pub(crate) fn cursors(&self, interest: &Interest, at: impl Fn(VBucketId, &View) -> Offset) -> Vec<v1::Cursor> {
        let wanted = self.views().filter(|(vbucket, _)| interest.may_want_vbucket(*vbucket));
        wanted.map(|(vbucket, view)| view.cursor(vbucket, at(vbucket, view))).collect()
    }

    /// Checks a vbucket number that a client sent.
    pub(crate) fn vbucket(&self, number: u32) -> Result<VBucketId, Refusal> {
        let known = u16::try_from(number).ok().map(VBucketId).filter(|vbucket| self.find(*vbucket).is_some());
        known.ok_or_else(|| {
            let reason = format!("vbucket {number} does not exist: there are {}", self.vbuckets.get());
            Refusal::new(ErrorCode::PositionAhead, reason)
        })
    }

    /// Returns the offset at which a resuming reader continues in a vbucket. `lineage` and `offset` identify the first
    /// message that the reader has not read. Adds lost and evicted offsets to `gaps`.
    pub(crate) fn resume(
        &self,
        vbucket: VBucketId,
        (lineage, mut offset): (Lineage, Offset),
        gaps: &mut Vec<v1::Gap>,
    ) -> Result<Offset, Refusal> {
        let view = self.view(vbucket);
        let seen = view.seen();
        let start = if view.is_relayed() { seen.end() } else { view.log().start() };
        if offset < seen.base {
            // The client's position is in an earlier lineage, whose remaining messages are lost.
            //
            // The check uses the offset, because the lineage that the client names can be outdated. The offset is
            // enough, because each lineage starts at a `base` above all earlier offsets.
            gaps.push(gap(vbucket, lineage, (offset, start), GapReason::Lost));
            offset = start;
        }
        // Accept a position slightly beyond the visible messages, unless this is the only shard of the only node. The
        // client may have read at another shard or node that got the newest messages earlier.
        let ahead_max = if self.count > 1 || self.has_others { LAG_MAX } else { 0 };
        if lineage > seen.lineage() || offset > seen.end().plus(ahead_max) {
            let reason = format!(
                "vbucket {vbucket}: position {offset} of lineage {lineage} is ahead of {} of lineage {}",
                seen.end(),
                seen.lineage()
            );
            return Err(Refusal::new(ErrorCode::PositionAhead, reason));
        }
        if offset < start {
            gaps.push(gap(vbucket, seen.lineage(), (offset, start), GapReason::Evicted));
            offset = start;
        }
        Ok(offset)
    }

    /// For each vbucket, the first offset that a reader still gets when it continues at the feed's oldest block.
    /// Callers use these offsets as the bounds of a slow reader's gap.
    ///
    /// Normally this is the offset of the oldest visible message. If a gap note in the feed begins earlier, it is the
    /// start of that gap. `counts` selects the gap notes to consider.
    ///
    /// For a reader that still replays messages from before its subscription opened, pass `Resuming::since` as
    /// `history`. Vbuckets that it replays from this node's current log then begin at the log start offset.
    pub(crate) fn starts(
        &self,
        history: Option<&VBucketMap<BlockSeq>>,
        counts: impl Fn(&v1::Gap) -> bool,
    ) -> Arc<VBucketMap<Offset>> {
        let is_history =
            |vbucket: VBucketId| history.is_some_and(|since| *since.at(vbucket) == self.view(vbucket).since);
        let mut starts = VBucketMap::new(self.vbuckets, |vbucket| {
            let view = self.view(vbucket);
            if is_history(vbucket) { view.log().start() } else { view.seen().start() }
        });
        for gap in self.feeds.values().flat_map(Feed::gaps).filter(|gap| counts(gap)) {
            let vbucket = vbucket_of(gap);
            if !is_history(vbucket) {
                let start = starts.at_mut(vbucket);
                *start = (*start).min(Offset(gap.from));
            }
        }
        Arc::new(starts)
    }

    /// The gaps that a reader receives because the feed evicted blocks that the reader had not read. Per vbucket,
    /// `from` is the first offset that was not sent to the reader.
    pub(crate) fn gaps_since(
        &self,
        feed: FeedId,
        from: &VBucketMap<Offset>,
        interest: &Interest,
        resuming: Option<&Resuming>,
    ) -> Vec<v1::Gap> {
        let resuming = resuming.filter(|resuming| resuming.applies(feed));
        let begin = |vbucket: VBucketId| {
            let from = *from.at(vbucket);
            resuming.map_or(from, |resuming| from.max(resuming.start_of(vbucket)))
        };
        let history = resuming.and_then(|resuming| resuming.history_at(feed, self.oldest(feed)));
        let starts = self.starts(history, |gap| Offset(gap.to) > begin(vbucket_of(gap)));
        let missed = |(vbucket, view): (VBucketId, &View)| {
            let (from, start, seen) = (begin(vbucket), *starts.at(vbucket), view.seen());
            let to = resuming.map_or(start, |resuming| resuming.end_of(vbucket).min(start));
            // An offset below `base` belongs to an earlier lineage, whose messages the cluster has lost. Other offsets
            // were evicted because the reader was too slow.
            let reason = if from < seen.base { GapReason::Lost } else { GapReason::Slow };
            (from < to).then(|| gap(vbucket, seen.lineage(), (from, to), reason))
        };
        self.views_of(feed).filter(|(vbucket, _)| interest.may_want_vbucket(*vbucket)).filter_map(missed).collect()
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
    use crate::feed::Run;

    #[test]
    fn search_never_begins_at_an_evicted_block() {
        let mut feeds = Feeds::new(1, VBucketCount::new(2).unwrap());
        for (vbucket, first) in [(0, 0), (1, 0), (0, 1)] {
            let runs = [Run { vbucket: VBucketId(vbucket), first: Offset(first), count: 1 }].into();
            feeds.push(FeedId(0), Kind::Log, Block { runs, ..Block::empty() }, Matches::default());
        }
        feeds.pop(FeedId(0));
        feeds.pop(FeedId(0));
        assert_eq!(feeds.search_from(VBucketId(0), Offset(1)), Some(BlockSeq(2)));
    }
}
