//! The memory that each vbucket holds in a feed. The shard compares these *holdings* when it must evict.
//!
//! A holding has two parts. The *spared* part lists the vbucket's entries among the feed's [spared blocks](crate::blocks). The
//! *recent* part is only a sum, so that a new block costs one addition for each of its vbuckets.

use std::collections::VecDeque;
use std::ops::Range;

use broky_proto::id::VBucketId;
use broky_proto::wire::Fields;

use crate::blocks::{Block, BlockSeq};
use crate::chunked::Chunked;
use crate::matching::pieces_of;
use crate::view::Kind;

/// The expiry of messages without a time to live.
pub(crate) const NEVER: i64 = i64::MAX;
/// In a block with so few messages, each counts with its own size. In larger blocks, all count with the mean size.
const MEASURED_MESSAGES_MAX: u32 = 32;

/// The memory of one vbucket's messages in a feed.
#[derive(Clone, Default, Debug)]
pub struct Holding {
    /// The recent part, as a range in all bytes that the vbucket has added.
    recent: Range<usize>,
    /// `None` for most vbuckets, so that all holdings fit into the CPU's cache.
    details: Option<Box<Details>>,
}

#[derive(Clone, Default, Debug)]
struct Details {
    spared: Chunked<(BlockSeq, Portion)>,
    spared_bytes: usize,
    /// The ranges of the recent part in which all messages have a time to live, ascending.
    timed: VecDeque<Timed>,
}

#[derive(Clone, Debug)]
struct Timed {
    bytes: Range<usize>,
    /// The feed's stretch. A range ends with its stretch, so that newer messages do not postpone its expiry for ever.
    stretch: BlockSeq,
    expires_ns: i64,
}

/// Some messages of one vbucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Portion {
    pub(crate) bytes: usize,
    /// When the last of them expires, on the cluster clock.
    pub(crate) expires_ns: i64,
}

impl Holding {
    /// The memory of both parts, in bytes.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.recent_bytes() + self.details.as_ref().map_or(0, |it| it.spared_bytes)
    }

    /// The memory of the messages that no eviction has reached yet, in bytes.
    #[inline]
    #[must_use]
    pub fn recent_bytes(&self) -> usize {
        self.recent.len()
    }

    /// The memory of all messages that the vbucket has ever added, in bytes.
    #[inline]
    #[must_use]
    pub fn added_bytes(&self) -> usize {
        self.recent.end
    }

    /// The vbucket's oldest entry among the spared blocks.
    #[inline]
    #[must_use]
    pub fn oldest_spared(&self) -> Option<BlockSeq> {
        self.details.as_ref()?.spared.get(0).map(|(seq, _)| *seq)
    }

    /// When the oldest messages expire, on the cluster clock. `None` when one of them has no time to live.
    #[inline]
    #[must_use]
    pub fn oldest_expiry_ns(&self) -> Option<i64> {
        let details = self.details.as_ref()?;
        match details.spared.get(0) {
            Some((_, portion)) => Some(portion.expires_ns).filter(|it| *it != NEVER),
            None => details.timed.front().filter(|it| it.bytes.start <= self.recent.start).map(|it| it.expires_ns),
        }
    }

    /// The memory of the expired messages with which the history begins. The spared part is an estimate.
    /// The count may stop at `enough_bytes`.
    #[must_use]
    pub fn expired_bytes(&self, cluster_ns: i64, enough_bytes: usize) -> usize {
        let Some(details) = self.details.as_ref().filter(|_| self.oldest_expiry_ns().is_some_and(|ns| ns < cluster_ns))
        else {
            return 0;
        };
        let portions = details.spared.partition_point(|(_, portion)| portion.expires_ns < cluster_ns);
        if portions < details.spared.len() {
            return details.spared_bytes / details.spared.len() * portions;
        }
        let mut expired = self.recent.start..self.recent.start;
        for timed in &details.timed {
            if timed.bytes.start > expired.end || timed.expires_ns >= cluster_ns || expired.len() >= enough_bytes {
                break;
            }
            expired.end = timed.bytes.end;
        }
        details.spared_bytes + expired.len()
    }

    /// Adds the vbucket's portion of a new block.
    #[inline]
    pub(crate) fn add(&mut self, Portion { bytes, expires_ns }: Portion, stretch: BlockSeq) {
        let added = self.recent.end..self.recent.end + bytes;
        self.recent.end = added.end;
        if expires_ns == NEVER {
            return;
        }
        let timed = &mut self.details.get_or_insert_default().timed;
        match timed.back_mut().filter(|last| last.stretch == stretch && last.bytes.end == added.start) {
            Some(last) => {
                last.bytes.end = added.end;
                last.expires_ns = last.expires_ns.max(expires_ns);
            }
            None => timed.push_back(Timed { bytes: added, stretch, expires_ns }),
        }
    }

    /// Removes the oldest portion of the recent part.
    #[inline]
    pub(crate) fn remove_recent(&mut self, bytes: usize) {
        self.recent.start += bytes;
        if let Some(details) = &mut self.details {
            details.timed.pop_front_if(|timed| timed.bytes.end <= self.recent.start);
            self.drop_empty_details();
        }
    }

    pub(crate) fn add_spared(&mut self, seq: BlockSeq, portion: Portion) {
        let details = self.details.get_or_insert_default();
        details.spared.push_back((seq, portion));
        details.spared_bytes += portion.bytes;
    }

    /// Removes the vbucket's portions of its oldest spared entry, `seq`.
    pub(crate) fn remove_spared(&mut self, seq: BlockSeq) {
        while self.oldest_spared() == Some(seq)
            && let Some(details) = &mut self.details
            && let Some((_, portion)) = details.spared.pop_front()
        {
            details.spared_bytes -= portion.bytes;
        }
        self.drop_empty_details();
    }

    fn drop_empty_details(&mut self) {
        self.details.take_if(|it| it.spared.len() == 0 && it.timed.is_empty());
    }
}

/// Divides the memory of a block among its vbuckets. The same block always gives the same portions.
#[inline]
pub(crate) fn for_each_portion(kind: Kind, block: &Block, mut take: impl FnMut(VBucketId, Portion)) {
    // The runs of a relayed block also count omitted messages.
    let is_uneven = block.runs.len() > 1 && (block.messages <= MEASURED_MESSAGES_MAX || kind == Kind::Relayed);
    if block.has_ttl || is_uneven {
        return measure(block).into_iter().for_each(|(vbucket, portion)| take(vbucket, portion));
    }
    let message_bytes = (block.framed.len() + block.overhead_bytes()) / block.messages.max(1) as usize;
    for run in block.runs.iter() {
        let bytes = message_bytes * run.count.min(block.messages) as usize;
        take(run.vbucket, Portion { bytes, expires_ns: NEVER });
    }
}

/// One exact portion for each vbucket of a block.
pub(crate) fn measure(block: &Block) -> Vec<(VBucketId, Portion)> {
    let empty = Portion { bytes: block.overhead_bytes() / block.runs.len().max(1), expires_ns: i64::MIN };
    let mut portions: Vec<_> = block.runs.iter().map(|run| (run.vbucket, empty)).collect();
    portions.sort_unstable_by_key(|(vbucket, _)| *vbucket);
    portions.dedup_by_key(|(vbucket, _)| *vbucket);
    for (piece, message) in pieces_of(block) {
        // A block from a faulty node can have messages outside its runs.
        if let Ok(fields) = Fields::scan(message)
            && let Ok(at) = portions.binary_search_by_key(&fields.vbucket, |(vbucket, _)| vbucket.0.into())
            && let Some((_, portion)) = portions.get_mut(at)
        {
            portion.bytes += piece.len as usize;
            portion.expires_ns = portion.expires_ns.max(fields.expires_at().unwrap_or(NEVER));
        }
    }
    portions
}
