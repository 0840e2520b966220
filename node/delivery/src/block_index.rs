//! An index from the offsets of one vbucket to the blocks of a feed, the list of committed blocks that readers follow.
//!
//! With many key_partitions, every block has messages of hundreds of vbuckets. One index entry for each block and
//! vbucket would cost two cache misses per message. So an entry covers consecutive offsets in all blocks of a *stretch*
//! of the feed (`Blocks::stretch`). Most appends and evictions then change only the newest or the oldest entry. The
//! index stores these two entries inline, which saves the cache misses.
//!
//! The price is an inexact search: the result can be up to one stretch too early. A reader that starts there
//! still gets no duplicates, because it skips messages below its start offset in each vbucket. It needs that check
//! anyway, since it has one feed position for many vbuckets.

use broky_proto::id::Offset;

use crate::blocks::{BlockSeq, Run};
use crate::chunked::Chunked;

/// An entry of the index: the offsets from `first` to before `end`. They are in block `seq` or the blocks after it.
#[derive(Clone, Copy, Debug)]
struct Extent {
    first: Offset,
    end: Offset,
    seq: BlockSeq,
}

/// Maps the offsets of one vbucket to blocks. The entries ascend in the order `spared`, `oldest`, `middle`, `newest`.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockIndex {
    /// One exact entry for each run in a spared block. Never empty. The other entries cover the recent blocks.
    spared: Option<Box<Chunked<Extent>>>,
    /// The entry with the lowest offsets. `None` when the index has fewer than two entries, because a single entry is
    /// in `newest`.
    oldest: Option<Extent>,
    middle: Box<Chunked<Extent>>,
    /// The entry with the highest offsets. `None` when the index is empty.
    newest: Option<Extent>,
    /// The block that [`BlockIndex::append`] was last called with.
    latest: BlockSeq,
}

impl BlockIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.newest.is_none() && self.spared.is_none()
    }

    /// The oldest offset, and the block at which a search for it begins.
    #[inline]
    pub(crate) fn first(&self) -> Option<(Offset, BlockSeq)> {
        let spared = self.spared.as_ref().and_then(|spared| spared.get(0));
        spared.or(self.first_recent()).map(|extent| (extent.first, extent.seq))
    }

    /// The oldest offset in the blocks from `seq` on. No recent block may lie before `seq`.
    pub(crate) fn first_from(&self, seq: BlockSeq) -> Option<Offset> {
        let spared = self.spared.as_ref().and_then(|all| all.get(all.partition_point(|extent| extent.seq < seq)));
        spared.or(self.first_recent()).map(|extent| extent.first)
    }

    #[inline]
    fn first_recent(&self) -> Option<&Extent> {
        self.oldest.as_ref().or(self.newest.as_ref())
    }

    /// Records that block `seq` holds the offsets of `run`. Extends the newest entry if possible, and otherwise adds an
    /// entry.
    ///
    /// From block `complete_since` on, the caller must have indexed every block of the vbucket. Before that block, the
    /// feed may hold unindexed blocks with second copies of indexed offsets, such as copies relayed by another node. If
    /// an entry spanned such a block, evicting the copy would remove the offsets from the index too early. So an entry
    /// that begins before `complete_since` is never extended. The caller also starts a new stretch in this way.
    #[inline]
    pub(crate) fn append(&mut self, run: &Run, seq: BlockSeq, complete_since: BlockSeq) {
        let is_new_block = std::mem::replace(&mut self.latest, seq) < seq;
        let is_near = |extent: &Extent| extent.seq >= complete_since;
        match &mut self.newest {
            Some(newest) if is_new_block && run.count > 0 && newest.end == run.first && is_near(newest) => {
                newest.end = run.end();
            }
            Some(_) | None => self.push(Extent { first: run.first, end: run.end(), seq }),
        }
    }

    #[cold]
    fn push(&mut self, extent: Extent) {
        let Some(previous) = self.newest.replace(extent) else { return };
        match self.oldest {
            Some(_) => self.middle.push_back(previous),
            None => self.oldest = Some(previous),
        }
    }

    /// Removes the offsets of `run` from the index, because the feed evicts their block `seq`. Returns false and
    /// changes nothing unless `run` is the oldest range in the index.
    #[inline]
    pub(crate) fn evict(&mut self, run: &Run, seq: BlockSeq) -> bool {
        let Some(spared) = &mut self.spared else { return self.remove_recent(run, seq) };
        let is_oldest = spared.get(0).is_some_and(|extent| extent.first == run.first && extent.seq == seq);
        if is_oldest {
            spared.pop_front();
            self.spared.take_if(|spared| spared.len() == 0);
        }
        is_oldest
    }

    /// Records that `run` stays in the block `seq`, which is no longer recent. Ignores a run that is not indexed.
    pub(crate) fn spare(&mut self, run: &Run, seq: BlockSeq) {
        if self.remove_recent(run, seq) {
            self.spared.get_or_insert_default().push_back(Extent { first: run.first, end: run.end(), seq });
        }
    }

    #[inline]
    fn remove_recent(&mut self, run: &Run, seq: BlockSeq) -> bool {
        let front = if self.oldest.is_some() { &mut self.oldest } else { &mut self.newest };
        let Some(extent) = front.as_mut().filter(|extent| extent.first == run.first && extent.seq <= seq) else {
            return false;
        };
        (extent.first, extent.seq) = (run.end(), seq.next());
        if extent.first >= extent.end {
            *front = self.middle.pop_front();
        }
        true
    }

    /// The block at which a search for `offset` begins. `None` when the index is empty.
    pub(crate) fn search_from(&self, offset: Offset, oldest_recent: BlockSeq) -> Option<BlockSeq> {
        if let Some(spared) = &self.spared
            && self.first_recent().is_none_or(|recent| offset < recent.first)
        {
            let at = spared.partition_point(|extent| extent.first <= offset).saturating_sub(1);
            return spared.get(at).map(|extent| extent.seq);
        }
        let has_begun = |extent: &Extent| extent.first <= offset;
        let in_middle = || self.middle.get(self.middle.partition_point(has_begun).checked_sub(1)?).copied();
        let extent = self.newest.filter(has_begun).or_else(in_middle).or(self.oldest).or(self.newest);
        // An entry can begin slightly before its first block.
        extent.map(|extent| extent.seq.max(oldest_recent))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use broky_proto::id::VBucketId;
    use proptest::prelude::*;

    use super::*;

    const STRETCH: u64 = 16;

    proptest! {
        /// A `None` step evicts the oldest block. A `Some` step appends a range of offsets, and may first skip some
        /// blocks or an offset.
        #[test]
        fn index_agrees_with_a_list_of_all_runs(
            steps in prop::collection::vec(prop::option::weighted(0.6, (0..4_u64, 0..12_u64, 1..4_u32)), 0..200),
        ) {
            let (mut index, mut runs) = (BlockIndex::default(), VecDeque::new());
            let (mut next, mut tail, mut oldest) = (Offset::ZERO, BlockSeq(0), BlockSeq(0));
            for step in steps {
                if let Some((blocks, skip, count)) = step {
                    let run = Run { vbucket: VBucketId(0), first: next.plus(skip / 11), count };
                    (next, tail) = (run.end(), BlockSeq(tail.0 + blocks).max(oldest));
                    index.append(&run, tail, BlockSeq(tail.0 / STRETCH * STRETCH));
                    runs.push_back((run, tail));
                } else if let Some(&(_, seq)) = runs.front() {
                    while let Some((run, _)) = runs.pop_front_if(|(_, of)| *of == seq) {
                        prop_assert!(index.evict(&run, seq));
                    }
                    oldest = seq.next();
                }
                prop_assert_eq!(index.first().map(|(first, _)| first), runs.front().map(|(run, _)| run.first));
                for (run, seq) in &runs {
                    let found = index.search_from(run.first, BlockSeq(0)).unwrap();
                    prop_assert!(oldest <= found && found <= *seq && seq.0 < found.0 + STRETCH);
                }
            }
        }
    }
}
