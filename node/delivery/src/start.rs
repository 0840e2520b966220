//! Computes where a subscription starts in the feed, and which older messages it must first fetch from other nodes.

use broky_proto::error::Refusal;
use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::v1;
use broky_proto::vbucket_map::VBucketMap;

use crate::blocks::BlockSeq;
use crate::feed::Feed;
use crate::fill::Range;
use crate::interest::Interest;
use crate::subscription::{AWAITED, Resuming};
use crate::view::View;

/// The start position of a subscription.
pub(crate) struct Begin {
    /// The first block that the subscription reads.
    pub(crate) next: BlockSeq,
    pub(crate) resuming: Option<Box<Resuming>>,
    pub(crate) gaps: Vec<v1::Gap>,
    /// By vbucket: the first offset that the subscription reads.
    pub(crate) from: VBucketMap<Offset>,
    /// Older messages that this node must fetch from other nodes before the subscription reads the feed.
    pub(crate) elsewhere: Vec<(VBucketId, Range)>,
}

impl Begin {
    pub(crate) fn live(feed: &Feed) -> Self {
        Self {
            next: feed.tail(),
            resuming: None,
            gaps: Vec::new(),
            from: feed.per_vbucket(|view| view.seen().end()),
            elsewhere: Vec::new(),
        }
    }

    /// Starts with the retained values, and continues with new messages.
    pub(crate) fn latest(feed: &Feed, latest: v1::Latest) -> Self {
        let relayed = feed.views().filter(|(_, view)| view.is_relayed()).map(|(vbucket, view)| {
            let end = view.seen().end();
            let to = values_end(latest, end);
            (vbucket, Range { lineage: view.seen().lineage(), from: Some(end), to, is_latest: true })
        });
        Self { elsewhere: relayed.collect(), ..Self::live(feed) }
    }

    pub(crate) fn earliest(feed: &Feed) -> Self {
        // After a recovery, a relay can still be in the messages before the base of the lineage.
        let start =
            |view: &View| if view.is_relayed() { view.seen().base.min(view.seen().end()) } else { view.log().start() };
        let from = feed.per_vbucket(start);
        // Normally the reader can take every block of the feed, so `until` is 0, which turns the filter off. A *stale*
        // feed may also hold relayed blocks, or blocks from an earlier copy of a vbucket on this node. The reader must
        // skip those, so it filters all blocks that are now in the feed.
        let until = if feed.blocks.is_stale() { feed.tail() } else { BlockSeq(0) };
        let relayed = feed.views().filter(|(_, view)| view.is_relayed()).map(|(vbucket, view)| {
            let seen = view.seen();
            (vbucket, Range { lineage: seen.lineage(), from: None, to: seen.end(), is_latest: false })
        });
        Self {
            next: feed.oldest(),
            resuming: limits(feed, &from, until),
            gaps: Vec::new(),
            from,
            elsewhere: relayed.collect(),
        }
    }

    /// Starts at the positions of a client that resumes an earlier subscription.
    ///
    /// # Errors
    /// A vbucket does not exist, or a position is ahead of this node.
    pub(crate) fn resume(feed: &Feed, cursors: &[v1::Cursor], interest: &Interest) -> Result<Self, Refusal> {
        let mut from = feed.per_vbucket(|view| view.seen().end());
        let mut gaps = Vec::new();
        let mut elsewhere = Vec::new();
        for cursor in cursors {
            let vbucket = feed.vbucket(cursor.vbucket)?;
            if !feed.carries(vbucket) {
                continue;
            }
            let lineage = Lineage(cursor.lineage);
            // A reader without a position names offset 0. It has missed nothing before the cluster's first offset.
            let offset = Offset(cursor.offset).max(feed.first_offset);
            let view = feed.view(vbucket);
            let needs_replica =
                feed.is_recently_copied || feed.evicted.at(vbucket).needs_older_replica(offset, &interest.key.patterns);
            let is_elsewhere = view.is_relayed() || needs_replica && feed.may_ask_for(vbucket, (lineage, offset));
            *from.at_mut(vbucket) = if is_elsewhere && offset < view.seen().end() {
                // The client has read this history at a node that already knows a recovery. Its cursor must not go back.
                if lineage > view.seen().lineage() {
                    let reason = format!("vbucket {vbucket} has not reached lineage {lineage} at this node yet");
                    return Err(Refusal::new(v1::ErrorCode::NotReady, reason));
                }
                // The range includes the part that this node's log has, because that part is the next to be evicted.
                elsewhere
                    .push((vbucket, Range { lineage, from: Some(offset), to: view.seen().end(), is_latest: false }));
                offset
            } else {
                feed.resume(vbucket, (lineage, offset), interest.key.patterns.iter(), &mut gaps)?
            };
        }
        elsewhere.sort_unstable_by_key(|(vbucket, _)| *vbucket);
        elsewhere.dedup_by_key(|(vbucket, _)| *vbucket);
        let mut here = from.clone();
        for (vbucket, range) in &elsewhere {
            *here.at_mut(*vbucket) = range.to.max(*from.at(*vbucket));
        }
        let mut begin = Self { gaps, from, elsewhere, ..Self::at(feed, here) };
        if let Some(resuming) = &mut begin.resuming {
            resuming.is_resumed = true;
        }
        Ok(begin)
    }

    /// Starts the subscription at the offsets `from`. Fetches no older messages from other nodes.
    pub(crate) fn at(feed: &Feed, from: VBucketMap<Offset>) -> Self {
        let logs = feed.views().filter(|(_, view)| !view.is_relayed());
        let blocks = logs.filter_map(|(vbucket, _)| feed.search_from(vbucket, *from.at(vbucket)));
        Self {
            next: blocks.min().unwrap_or_else(|| feed.tail()),
            resuming: limits(feed, &from, until(feed, &from)),
            gaps: Vec::new(),
            from,
            elsewhere: Vec::new(),
        }
    }

    /// Makes the subscription end when it has read each vbucket up to the offset in `to`, exclusive.
    pub(crate) fn end_at(&mut self, feed: &Feed, to: VBucketMap<Offset>) {
        for (vbucket, range) in &mut self.elsewhere {
            range.to = range.to.min(*to.at(*vbucket));
        }
        let until = until(feed, &to);
        self.resuming = Some(Box::new(Resuming::new(feed, self.from.clone(), Some(to), until)));
    }
}

/// A reader that starts at `start` gets the retained values below the returned offset.
pub(crate) fn values_end(latest: v1::Latest, start: Offset) -> Offset {
    if latest.all_keys { Offset(u64::MAX) } else { start }
}

/// Computes `Resuming::until`: the block at which a reader stops filtering by offset. `reach` holds the subscription's
/// start offsets or its end offsets.
///
/// If the feed has received all messages below `reach`, future blocks cannot contain any. The result is then the number
/// of the next block. Otherwise it is the placeholder [`AWAITED`], which means "not known yet".
fn until(feed: &Feed, reach: &VBucketMap<Offset>) -> BlockSeq {
    if feed.has_reached(reach) { feed.tail() } else { AWAITED }
}

/// Builds a filter that skips offsets below `from` in the blocks before `until`. `None` when no block needs filtering.
fn limits(feed: &Feed, from: &VBucketMap<Offset>, until: BlockSeq) -> Option<Box<Resuming>> {
    (until > BlockSeq(0)).then(|| Box::new(Resuming::new(feed, from.clone(), None, until)))
}

/// A summary of whether this shard can serve all its vbuckets now. It is computed once, and then checked for each
/// subscription that waits to start.
pub(crate) struct Readiness {
    is_complete: bool,
    /// Whether other nodes relay vbuckets. A subscription to such vbuckets starts only after the relaying nodes have
    /// confirmed the subscription's interest.
    has_relayed: bool,
}

impl Readiness {
    pub(crate) fn new(feed: &mut Feed) -> Self {
        let stretches = feed.live_start();
        Self {
            is_complete: stretches.iter().all(|stretch| stretch.is_complete),
            has_relayed: stretches.iter().any(|stretch| stretch.has_relayed),
        }
    }

    /// Like [`Readiness::new`], for one interest. A narrowed one needs no summary.
    pub(crate) fn of(interest: &Interest, feed: &mut Feed) -> Self {
        if interest.vbuckets.is_some() { Self { is_complete: false, has_relayed: true } } else { Self::new(feed) }
    }

    /// Whether this shard can serve each of its vbuckets that may hold messages for `interest`.
    pub(crate) fn is_enough_for(&self, interest: &Interest, feed: &Feed) -> bool {
        let Some(vbuckets) = &interest.vbuckets else {
            return self.is_complete && (interest.is_confirmed || !self.has_relayed);
        };
        let mut views = vbuckets.iter().filter(|vbucket| feed.carries(**vbucket)).map(|vbucket| feed.view(*vbucket));
        views.all(|view| view.is_ready() && view.is_whole() && (interest.is_confirmed || !view.is_relayed()))
    }
}
