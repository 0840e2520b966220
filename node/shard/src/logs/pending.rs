//! Blocks that wait to be committed, in the order in which the shard sealed or received them.
//!
//! The shard delivers a block when all its messages are committed. A block holds messages of several vbuckets, which
//! have the same replicas and usually commit together. To save work, the shard checks the block's first vbucket, and
//! skips the block if none of that vbucket's messages are committed.
//!
//! Vbuckets with different ISRs can commit at different times. The shard then sets `is_uneven`, and checks every
//! vbucket of each block. It splits a partly committed block, and delivers the committed part. So a vbucket with slow
//! followers does not delay the others.

use std::collections::VecDeque;

use broky_delivery::{ArenaId, Run};
use broky_proto::id::{Offset, VBucketId};

use super::block::{Part, entries_of, origins_of, part_of};
use super::kept::Kept;
use super::open_block::{Sealed, Waiter};

/// How much of a block is committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Status {
    None,
    Part,
    Whole,
}

/// Blocks that wait to be committed.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    blocks: VecDeque<Sealed>,
    /// The sum over `blocks`.
    kept: Kept,
    /// The size of all blocks.
    bytes: usize,
    is_uneven: bool,
    /// The arena of each block that was split. Splitting copies the messages and drops the original block. The shard
    /// must report each dropped block with `note_gone`, so that the arena can be reused.
    gone: Vec<ArenaId>,
}

/// How far a vbucket is delivered and committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// All messages below this offset are visible to readers.
    pub(crate) readable: Offset,
    /// All messages below this offset are committed.
    pub(crate) committed: Offset,
}

impl Pending {
    pub(crate) fn push(&mut self, sealed: Sealed) {
        self.insert(self.blocks.len(), sealed);
    }

    #[inline(always)]
    fn insert(&mut self, at: usize, sealed: Sealed) {
        self.bytes += sealed.block.framed.len();
        self.kept.value_bytes += sealed.kept.value_bytes;
        self.kept.record_bytes += sealed.kept.record_bytes;
        if at == self.blocks.len() { self.blocks.push_back(sealed) } else { self.blocks.insert(at, sealed) }
    }

    #[inline(always)]
    fn remove(&mut self, at: usize) -> Option<Sealed> {
        let sealed = if at == 0 { self.blocks.pop_front() } else { self.blocks.remove(at) }?;
        self.bytes -= sealed.block.framed.len();
        self.kept.value_bytes -= sealed.kept.value_bytes;
        self.kept.record_bytes -= sealed.kept.record_bytes;
        Some(sealed)
    }

    /// The retained values and records in all blocks.
    pub(crate) fn kept(&self) -> Kept {
        self.kept
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Returns the arena of each block that was split since the previous call. Splitting drops the original block. The
    /// caller must call `note_gone` for each entry, so that the arena can be reused.
    pub(crate) fn take_gone(&mut self) -> Vec<ArenaId> {
        std::mem::take(&mut self.gone)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Sealed> {
        self.blocks.iter()
    }

    /// Finds the newest uncommitted block with messages of a vbucket. Returns the replies that wait for that block.
    pub(crate) fn last_of(&mut self, vbucket: VBucketId) -> Option<&mut Vec<Waiter>> {
        self.holding(vbucket).next_back().map(|sealed| &mut sealed.waiting)
    }

    /// Makes [`Pending::next_committed`] check every vbucket of a block instead of only the first, until no block is
    /// pending. Call this when some vbuckets may commit earlier than others of the same replica set.
    pub(crate) fn note_uneven(&mut self) {
        self.is_uneven = !self.blocks.is_empty();
    }

    /// Removes and returns the next committed block, or part of one, that readers can get without skipping a message.
    pub(crate) fn next_committed(&mut self, progress: impl Fn(VBucketId) -> Progress) -> Option<Sealed> {
        let mut at = 0;
        while at < self.blocks.len() {
            match self.status(at, &progress) {
                Status::None => at += 1,
                Status::Whole => {
                    let sealed = self.remove(at);
                    self.is_uneven &= !self.blocks.is_empty();
                    return sealed;
                }
                Status::Part if !self.is_uneven => {
                    // The vbuckets of this block commit at different times. Earlier blocks may be partly committed too,
                    // but the search checked only their first vbucket. So search again, and check all vbuckets.
                    self.is_uneven = true;
                    at = 0;
                }
                Status::Part => {
                    let sealed = self.remove(at)?;
                    self.gone.push(sealed.block.arena);
                    let (committed, rest) = split(sealed, |vbucket, offset| offset < progress(vbucket).committed);
                    if let Some(rest) = rest {
                        self.insert(at, rest);
                    }
                    if committed.is_some() {
                        return committed;
                    }
                    at += 1;
                }
            }
        }
        None
    }

    fn status(&self, at: usize, progress: &impl Fn(VBucketId) -> Progress) -> Status {
        #[expect(clippy::indexing_slicing, reason = "the caller stays below the number of blocks")]
        let runs = &self.blocks[at].block.runs;
        let follows = |run: &Run| run.first <= progress(run.vbucket).readable;
        let is_whole = |run: &Run| follows(run) && run.end() <= progress(run.vbucket).committed;
        let has_part = |run: &Run| follows(run) && run.first < progress(run.vbucket).committed;
        match runs.first() {
            Some(first) if !self.is_uneven && !has_part(first) => Status::None,
            _ if runs.iter().all(is_whole) => Status::Whole,
            _ if runs.iter().any(has_part) => Status::Part,
            _ => Status::None,
        }
    }

    /// Removes the pending messages of a vbucket, from the offset `from` on. The caller must first give the outcome
    /// `unknown` to the pushes that wait for these messages.
    pub(crate) fn purge(&mut self, vbucket: VBucketId, from: Offset) {
        let is_cut = |run: &Run| run.vbucket == vbucket && run.end() > from;
        for at in (0..self.blocks.len()).rev() {
            if self.blocks.get(at).is_some_and(|sealed| sealed.block.runs.iter().any(is_cut))
                && let Some(sealed) = self.remove(at)
            {
                self.gone.push(sealed.block.arena);
                let (kept, _) = split(sealed, |of, offset| of != vbucket || offset < from);
                if let Some(kept) = kept {
                    self.insert(at, kept);
                }
            }
        }
        self.note_uneven();
    }

    /// Every uncommitted block that holds messages of a vbucket.
    pub(crate) fn holding(&mut self, vbucket: VBucketId) -> impl DoubleEndedIterator<Item = &mut Sealed> {
        self.blocks.iter_mut().filter(move |sealed| sealed.block.runs.iter().any(|run| run.vbucket == vbucket))
    }
}

/// Splits a block into `(taken, rest)`. `taken` has the messages for which `takes` returns true. An empty part is
/// `None`. Replies that waited for the block now wait for `rest`, or for `taken` if there is no rest. A retry waits
/// only for its own vbucket, because this node may never learn of the commit of the others.
fn split(sealed: Sealed, takes: impl Fn(VBucketId, Offset) -> bool) -> (Option<Sealed>, Option<Sealed>) {
    let Sealed { block, entries: _, kept: _, origins, waiting, sent } = sealed;
    let taken = part_of(&block, &takes);
    let rest = part_of(&block, |vbucket, offset| !takes(vbucket, offset));
    let sealed = |part: Part, waiting| Sealed {
        entries: entries_of(&part.block),
        origins: origins_of(&origins, &part.numbers),
        kept: Kept::of(&part.block),
        block: part.block,
        waiting,
        // Forget which frames carried the original block to the followers. The leader normally announces a commit as
        // "frame N is committed". That frame holds both parts, so followers would also deliver the uncommitted part.
        // With an empty `sent`, the leader announces high watermarks instead.
        sent: Vec::new(),
    };
    match rest {
        None => (taken.map(|part| Sealed { sent, ..sealed(part, waiting) }), None),
        Some(rest) => {
            let is_in_rest = |vbucket| rest.block.runs.iter().any(|run| run.vbucket == vbucket);
            let needs_rest = |waiter: &Waiter| waiter.duplicate.is_none_or(|(_, vbucket)| is_in_rest(vbucket));
            let (for_rest, for_taken): (Vec<_>, Vec<_>) = waiting.into_iter().partition(needs_rest);
            (taken.map(|part| sealed(part, for_taken)), Some(sealed(rest, for_rest)))
        }
    }
}
