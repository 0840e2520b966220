//! Evicts the messages of some vbuckets from a block, and spares the others.
//!
//! **Invariant:** a vbucket loses its entries of the feed in their order. So each vbucket alone sees a plain queue, and only the
//! beginning of that queue differs between vbuckets.

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::VBucketId;
use broky_proto::wire::stored_position;

use super::Delivery;
use crate::blocks::{ArenaId, Block, BlockSeq, Slot};
use crate::evict::overtake;
use crate::evicted::note_block;
use crate::feed::{Feed, vbucket_of};
use crate::holding::{Holding, Portion, for_each_portion, measure};
use crate::matching::pieces_of;
use crate::view::{Kind, View};

/// The result of [`Delivery::thin`].
#[derive(Debug)]
pub struct Thinned {
    /// The kind of the entry.
    pub kind: Kind,
    /// The block as it was. The feed no longer refers to its memory. Empty for a gap note.
    pub block: Block,
    /// The number of its messages that are gone.
    pub evicted_messages: u32,
}

impl Delivery {
    /// Evicts the messages of the chosen vbuckets from the entry `seq`, and copies the others to a spared block. A vbucket with an
    /// older entry loses nothing. Returns `None` when there is no such entry.
    ///
    /// # Panics
    /// When `seq` lies after [`Feed::oldest_recent`].
    pub fn thin(&mut self, seq: BlockSeq, gives_way: impl Fn(VBucketId, &Holding, &View) -> bool) -> Option<Thinned> {
        assert!(seq <= self.feed.oldest_recent(), "{seq:?} is not the oldest recent block");
        let slot = self.feed.blocks.slot(seq)?;
        // Later subscriptions never read a relayed block.
        let is_useful =
            slot.gaps.is_none() && (slot.kind != Kind::Relayed || self.readers.may_need(seq..self.feed.tail()));
        let is_spared = |vbucket: &VBucketId| {
            let holding = self.feed.holding(*vbucket);
            let has_older = holding.oldest_spared().is_some_and(|oldest| oldest < seq);
            has_older || is_useful && !gives_way(*vbucket, holding, self.feed.view(*vbucket))
        };
        let mut spared: Vec<VBucketId> = vbuckets_of(slot).filter(is_spared).collect();
        spared.sort_unstable();
        if spared.len() < vbuckets_of(slot).count() {
            // A relayed block omits messages.
            if slot.kind != Kind::Relayed {
                note_block(&mut self.feed.evicted, &slot.block, &spared);
            }
            self.feed.blocks.evictions += 1;
            if self.feed.blocks.behind_floor <= seq {
                overtake(seq, &spared, &mut self.feed, &mut self.readers, &self.interests);
            }
        }
        replace(&mut self.feed, seq, &spared)
    }
}

fn vbuckets_of(slot: &Slot) -> impl Iterator<Item = VBucketId> {
    slot.block.runs.iter().map(|run| run.vbucket).chain(slot.gaps.iter().flatten().map(vbucket_of))
}

/// Replaces an entry by its part for the `spared` vbuckets, which ascend.
fn replace(feed: &mut Feed, seq: BlockSeq, spared: &[VBucketId]) -> Option<Thinned> {
    let is_recent = seq == feed.oldest_recent();
    let is_spared = |vbucket: VBucketId| spared.binary_search(&vbucket).is_ok();
    let mut slot = feed.blocks.take(seq)?;
    let kind = slot.kind;
    for run in slot.block.runs.iter() {
        if !is_spared(run.vbucket) {
            feed.view_mut(run.vbucket).evict(run, seq);
        } else if is_recent {
            feed.view_mut(run.vbucket).spare(run, seq);
        }
    }
    if is_recent {
        for_each_portion(kind, &slot.block, |vbucket, it| feed.holdings.at_mut(vbucket).remove_recent(it.bytes));
    } else {
        vbuckets_of(&slot).filter(|it| !is_spared(*it)).for_each(|it| feed.holdings.at_mut(it).remove_spared(seq));
    }
    if spared.is_empty() {
        return Some(Thinned { kind, evicted_messages: slot.block.messages, block: slot.block });
    }
    let copy = copy_of(&slot.block, is_spared);
    let block = std::mem::replace(&mut slot.block, copy);
    if is_recent {
        // A gap note leaves as soon as the messages before it are gone.
        let of_note = Portion { bytes: block.overhead_bytes(), expires_ns: i64::MIN };
        let notes = slot.gaps.iter().flatten().map(|gap| (vbucket_of(gap), of_note));
        for (vbucket, portion) in measure(&slot.block).into_iter().chain(notes) {
            feed.holdings.at_mut(vbucket).add_spared(seq, portion);
        }
    }
    let evicted_messages = block.messages.saturating_sub(slot.block.messages);
    feed.blocks.spare(seq, slot);
    Some(Thinned { kind, block, evicted_messages })
}

/// The runs and messages of some vbuckets, in memory of their own.
fn copy_of(block: &Block, is_spared: impl Fn(VBucketId) -> bool) -> Block {
    let is_kept = |message: &[u8]| stored_position(message).is_some_and(|(vbucket, _)| is_spared(vbucket));
    let pieces: Vec<_> = pieces_of(block).filter(|(_, message)| is_kept(message)).map(|(piece, _)| piece).collect();
    let len = pieces.iter().map(|piece| piece.len as usize).sum();
    let mut framed = Vec::with_capacity(PREFIX_LEN + len);
    framed.extend_from_slice(&prefix(len));
    pieces.iter().for_each(|piece| framed.extend_from_slice(piece.of(block)));
    Block {
        framed: framed.into(),
        runs: block.runs.iter().filter(|run| is_spared(run.vbucket)).copied().collect(),
        #[expect(clippy::cast_possible_truncation, reason = "a block holds fewer than u32::MAX messages")]
        messages: pieces.len() as u32,
        arena: ArenaId::default(),
        ..*block
    }
}
