//! Computes where a subscription starts in each feed, and which older messages it must first fetch from other nodes.

use broky_proto::error::Refusal;
use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::v1;
use broky_proto::vbucket_map::VBucketMap;

use crate::feed::{BlockSeq, FeedId};
use crate::feed_map::FeedMap;
use crate::feeds::Feeds;
use crate::fill::Range;
use crate::interest::{Coverage, Interest};
use crate::subscription::{AWAITED, Position, Resuming};
use crate::view::View;

/// The start position of a subscription.
pub(crate) struct Begin {
    pub(crate) positions: FeedMap<Position>,
    pub(crate) resuming: Option<Box<Resuming>>,
    pub(crate) gaps: Vec<v1::Gap>,
    /// By vbucket: the first offset that the subscription reads.
    pub(crate) from: VBucketMap<Offset>,
    /// Older messages that this node must fetch from other nodes before the subscription reads the feeds.
    pub(crate) elsewhere: Vec<(VBucketId, Range)>,
}

impl Begin {
    pub(crate) fn live(feeds: &Feeds) -> Self {
        Self {
            positions: feeds.per_feed(|feed| Position::Behind { next: feed.tail(), skip: 0 }),
            resuming: None,
            gaps: Vec::new(),
            from: feeds.per_vbucket(|view| view.seen().end()),
            elsewhere: Vec::new(),
        }
    }

    /// Starts with the retained values, and continues with new messages.
    pub(crate) fn latest(feeds: &Feeds) -> Self {
        let relayed = feeds.views().filter(|(_, view)| view.is_relayed()).map(|(vbucket, view)| {
            let end = view.seen().end();
            (vbucket, Range { lineage: view.seen().lineage(), from: Some(end), to: end, is_latest: true })
        });
        Self { elsewhere: relayed.collect(), ..Self::live(feeds) }
    }

    pub(crate) fn earliest(feeds: &Feeds) -> Self {
        let start = |view: &View| if view.is_relayed() { view.seen().base } else { view.log().start() };
        let from = feeds.per_vbucket(start);
        // Normally the reader can take every block of the feed, so `until` is 0, which turns the filter off. A *stale*
        // feed may also hold relayed blocks, or blocks from an earlier copy of a vbucket on this node. The reader must
        // skip those, so it filters all blocks that are now in that feed.
        let until = feeds.per_feed(|feed| if feed.is_stale() { feed.tail() } else { BlockSeq(0) });
        let relayed = feeds.views().filter(|(_, view)| view.is_relayed()).map(|(vbucket, view)| {
            let seen = view.seen();
            (vbucket, Range { lineage: seen.lineage(), from: None, to: seen.end(), is_latest: false })
        });
        Self {
            positions: feeds.per_feed(|feed| Position::Behind { next: feed.oldest(), skip: 0 }),
            resuming: limits(feeds, &from, until),
            gaps: Vec::new(),
            from,
            elsewhere: relayed.collect(),
        }
    }

    /// Starts at the positions of a client that resumes an earlier subscription.
    ///
    /// # Errors
    /// A vbucket does not exist, or a position is ahead of this node.
    pub(crate) fn resume(feeds: &Feeds, cursors: &[v1::Cursor]) -> Result<Self, Refusal> {
        let mut from = feeds.per_vbucket(|view| view.seen().end());
        let mut gaps = Vec::new();
        let mut elsewhere = Vec::new();
        for cursor in cursors {
            let vbucket = feeds.vbucket(cursor.vbucket)?;
            let (lineage, offset) = (Lineage(cursor.lineage), Offset(cursor.offset));
            let view = feeds.view(vbucket);
            *from.at_mut(vbucket) = if view.is_relayed() && offset < view.seen().end() {
                // Another node relays this vbucket, so request the messages since `offset` from its leader.
                elsewhere
                    .push((vbucket, Range { lineage, from: Some(offset), to: view.seen().end(), is_latest: false }));
                offset
            } else {
                feeds.resume(vbucket, (lineage, offset), &mut gaps)?
            };
        }
        elsewhere.sort_unstable_by_key(|(vbucket, _)| *vbucket);
        elsewhere.dedup_by_key(|(vbucket, _)| *vbucket);
        Ok(Self { gaps, elsewhere, ..Self::at(feeds, from) })
    }

    /// Starts the subscription at the offsets `from`. Fetches no older messages from other nodes.
    pub(crate) fn at(feeds: &Feeds, from: VBucketMap<Offset>) -> Self {
        let first_wanted = |feed: FeedId| {
            let logs = feeds.views_of(feed).filter(|(_, view)| !view.is_relayed());
            let blocks = logs.filter_map(|(vbucket, _)| feeds.search_from(vbucket, *from.at(vbucket)));
            Position::Behind { next: blocks.min().unwrap_or_else(|| feeds.tail(feed)), skip: 0 }
        };
        Self {
            positions: feeds.ids().map(first_wanted).collect(),
            resuming: limits(feeds, &from, until(feeds, &from)),
            gaps: Vec::new(),
            from,
            elsewhere: Vec::new(),
        }
    }

    /// Makes the subscription end when it has read each vbucket up to the offset in `to`, exclusive.
    pub(crate) fn end_at(&mut self, feeds: &Feeds, to: VBucketMap<Offset>) {
        for (vbucket, range) in &mut self.elsewhere {
            range.to = range.to.min(*to.at(*vbucket));
        }
        let until = until(feeds, &to);
        self.resuming = Some(Box::new(Resuming::new(feeds, self.from.clone(), Some(to), until)));
    }
}

/// Computes `Resuming::until`: for each feed, the block at which a reader stops filtering by offset. `reach` holds the
/// subscription's start offsets or its end offsets.
///
/// If a feed has received all messages below `reach`, future blocks cannot contain any. The result is then the number
/// of the next block. Otherwise it is the placeholder [`AWAITED`], which means "not known yet".
fn until(feeds: &Feeds, reach: &VBucketMap<Offset>) -> FeedMap<BlockSeq> {
    feeds.ids().map(|feed| if feeds.has_reached(feed, reach) { feeds.tail(feed) } else { AWAITED }).collect()
}

/// Builds a filter that skips offsets below `from`. In each feed, it applies only to blocks before `until`. `None` when
/// no block needs filtering.
fn limits(feeds: &Feeds, from: &VBucketMap<Offset>, until: FeedMap<BlockSeq>) -> Option<Box<Resuming>> {
    let has_any = until.values().any(|until| *until > BlockSeq(0));
    has_any.then(|| Box::new(Resuming::new(feeds, from.clone(), None, until)))
}

/// A summary of whether this node can serve all vbuckets now. It is computed once, and then checked for each
/// subscription that waits to start.
pub(crate) struct Readiness {
    is_complete: bool,
    /// For each feed: whether it has vbuckets that other nodes relay. A subscription to such vbuckets starts only after
    /// the relaying nodes have confirmed the subscription's interest.
    relayed: FeedMap<bool>,
}

impl Readiness {
    pub(crate) fn new(feeds: &Feeds) -> Self {
        let has_relayed = |feed| feeds.views_of(feed).any(|(_, view)| view.is_relayed());
        Self {
            is_complete: feeds.views().all(|(_, view)| view.is_ready() && view.is_whole()),
            relayed: feeds.ids().map(has_relayed).collect(),
        }
    }

    /// Whether this node can serve every vbucket that may hold messages for `interest`.
    pub(crate) fn is_enough_for(&self, interest: &Interest, feeds: &Feeds) -> bool {
        // The only shard of a node learns of an interest before its next event. With a deliberate bug that tests the
        // simulator, a worker assumes the same of other shards.
        let local =
            if feeds.count() == 1 || Bug::BeginBeforeKnown.is_planted() { Coverage::None } else { Coverage::Local };
        let is_covered =
            |feed, is_relayed| *interest.covered.at(feed) >= if is_relayed { Coverage::Relayed } else { local };
        let Some(vbuckets) = &interest.vbuckets else {
            return self.is_complete && self.relayed.iter().all(|(feed, is_relayed)| is_covered(feed, *is_relayed));
        };
        vbuckets.iter().all(|vbucket| {
            let view = feeds.view(*vbucket);
            view.is_ready() && view.is_whole() && is_covered(feeds.feed_of(*vbucket), view.is_relayed())
        })
    }
}
