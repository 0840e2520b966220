//! Eviction of blocks that readers have not read.
//!
//! When a feed evicts messages at or after a reader's position, the reader is *overtaken*. The reader must later learn
//! exactly which offsets it missed, although the evicted blocks no longer exist.
//!
//! So just before the eviction, [`overtake`] records where each vbucket continues: at its next unread message, or at
//! an earlier gap note. Readers that are overtaken at the same block share this record.
//!
//! For example, the recorded start is offset 100. When the reader polls again, the vbucket starts at 250. The reader
//! then receives a gap for the offsets 100 to 249.
//!
//! A group counts each offset of a gap as a lost job. So messages that it does not want do not overtake its subscription.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Fields, stored_messages, stored_position};

use crate::blocks::{BlockSeq, Slot};
use crate::feed::{Feed, vbucket_of};
use crate::interest::{Interest, Interests};
use crate::readers::Readers;
use crate::search::BlockSearch;
use crate::subscription::{Position, Subscription, SubscriptionId};
use crate::work::Work;

/// An eviction compares its messages with the interests of at most so many groups.
const COMPARED_SOURCES_MAX: usize = 64;

/// Prepares an eviction from the entry `seq`, which keeps the `spared` vbuckets. Marks each reader that has not passed this entry as overtaken. Then
/// stores a lower bound of the remaining positions in `behind_floor`, so that evictions before that block can skip
/// this function.
pub(crate) fn overtake(
    seq: BlockSeq,
    spared: &[VBucketId],
    feed: &mut Feed,
    readers: &mut Readers,
    interests: &Interests,
) {
    let mut floor = feed.tail();
    let mut shared: BTreeMap<BlockSeq, Arc<VBucketMap<Offset>>> = BTreeMap::new();
    let mut evicted = None;
    let mut compared = 0;
    let others_floor = readers.visit_lagging(seq..feed.tail(), |subscription| {
        let (next, skip) = match subscription.position {
            Position::Behind { next, skip } if next <= seq => (feed.at_or_after(next), skip),
            Position::Behind { next, .. } => {
                floor = floor.min(next);
                return;
            }
            Position::Unset | Position::Live { .. } | Position::Overtaken { .. } => return,
        };
        if subscription.is_source && (skip == 0 || next < seq) && compared < COMPARED_SOURCES_MAX {
            compared += 1;
            let evicted = evicted.get_or_insert_with(|| evicted_from(feed.blocks.slot(seq)?, spared));
            if evicted.as_ref().is_some_and(|evicted| !wants_any(subscription, seq, evicted, interests)) {
                subscription.search.take_if(|search| search.seq == seq);
                floor = floor.min(next);
                return;
            }
        }
        let history = subscription.resuming.as_deref().filter(|resuming| resuming.history_at(next).is_some());
        let mut from = match history {
            // This reader is still replaying messages from before it subscribed, so it cannot use the shared record.
            // Record the start offset of each local log for it.
            //
            // For a vbucket that it does not replay from the current local log, the usual rule of the module header
            // applies. But ignore gap notes that lie entirely before the reader's start offset.
            Some(resuming) => feed.starts(next, history, |gap| Offset(gap.to) > resuming.start_of(vbucket_of(gap))),
            None => shared.entry(next).or_insert_with(|| feed.starts(next, None, |_| true)).clone(),
        };
        if skip > 0 {
            skip_part(Arc::make_mut(&mut from), (next, skip), subscription, feed, interests);
        }
        subscription.position = Position::Overtaken { from, next, skip };
    });
    feed.blocks.behind_floor = floor.min(others_floor);
}

/// The messages that an entry is about to lose. `None` for a gap note.
fn evicted_from<'a>(slot: &'a Slot, spared: &[VBucketId]) -> Option<Vec<(&'a [u8], Fields)>> {
    let is_evicted =
        |message: &&[u8]| stored_position(message).is_none_or(|(id, _)| spared.binary_search(&id).is_err());
    let messages = stored_messages(slot.block.encoded()).flatten().map(|(_, message)| message).filter(is_evicted);
    slot.gaps.is_none().then(|| messages.filter_map(|message| Some((message, Fields::scan(message).ok()?))).collect())
}

/// Whether a reader wants one of these messages of the block `seq`.
fn wants_any(subscription: &Subscription, seq: BlockSeq, messages: &[(&[u8], Fields)], interests: &Interests) -> bool {
    let wants = subscription.resuming.as_deref().map(|resuming| resuming.wants_at(seq));
    let interest = interests.at(subscription.interest);
    let mut scratch = Vec::new();
    messages.iter().any(|(message, fields)| {
        interest.wants(message, fields, &mut scratch) && wants.is_none_or(|wants| wants.wants(fields))
    })
}

/// The reader has already received `skip` messages of the block `seq`. Advances `from` past these messages, so
/// that the reader's gap excludes them.
fn skip_part(
    from: &mut VBucketMap<Offset>,
    (seq, skip): (BlockSeq, u32),
    subscription: &Subscription,
    feed: &Feed,
    interests: &Interests,
) {
    let Some(slot) = feed.blocks.slot(seq) else { unreachable!("a reader is inside the evicted {seq:?}") };
    let resuming = subscription.resuming.as_deref();
    let wants = resuming.map(|resuming| resuming.wants_at(seq));
    let interest = interests.at(subscription.interest);
    let mut search = BlockSearch::new(seq, &slot.block);
    search.advance(&slot.block, interest, wants, skip as usize, &mut Work::unlimited());
    for piece in search.found().iter().take(skip as usize) {
        for (_, message) in stored_messages(piece.of(&slot.block)).flatten() {
            let Ok(fields) = Fields::scan(message) else { continue };
            // Skip a vbucket number that does not exist. The message may come from another node, so the number is not
            // trusted.
            let vbucket = u16::try_from(fields.vbucket).map(VBucketId).unwrap_or_default();
            if let Some(from) = from.get_mut(vbucket) {
                *from = Offset(fields.offset).plus(1);
            }
        }
    }
}

/// Returns an overtaken reader to the feed. Its block may have lost some of the `skip` messages that the reader has received.
pub(crate) fn resume_overtaken(subscription: &mut Subscription, feed: &mut Feed, interest: &Interest) {
    let Position::Overtaken { from, next, skip } = std::mem::take(&mut subscription.position) else {
        unreachable!("the reader is not overtaken")
    };
    let slot = feed.blocks.slot(next);
    subscription.search.take_if(|search| search.seq != next || slot.is_none_or(|slot| !search.fits(&slot.block)));
    let skip = match slot {
        Some(_) if skip == 0 || subscription.search.is_some() => skip,
        Some(Slot { block, .. }) => {
            let search = subscription.search.insert(BlockSearch::new(next, block));
            let wants = subscription.resuming.as_deref().map(|resuming| resuming.wants_at(next));
            search.advance(block, interest, wants, skip as usize, &mut Work::unlimited());
            let places = search.found().iter().filter_map(|piece| stored_position(piece.scan(block)?.0));
            let sent = places.take_while(|(vbucket, offset)| from.get(*vbucket).is_some_and(|from| offset < from));
            let sent = sent.map(|_| 1).sum();
            search.note_sent(sent);
            sent
        }
        None => 0,
    };
    let next = feed.at_or_after(next);
    feed.blocks.note_behind(next);
    subscription.set_behind(next, skip);
}

/// Chooses subscriptions to end, in order to free the feed's evicted blocks up to and including `through`. A
/// subscription's transport keeps a block in memory until it has sent the block. The subscription with the oldest block
/// comes first.
///
/// Stalled transports are chosen first. A *waiting* transport is ready for more messages, and releases its blocks by
/// itself. Waiting transports are chosen only if no stalled transport holds evicted blocks.
///
/// Chooses nothing while a subscription that an earlier call chose still holds evicted blocks. Closing that
/// subscription may free enough memory.
pub(crate) fn holders_of_evicted(through: BlockSeq, feed: &Feed, readers: &Readers) -> Vec<SubscriptionId> {
    let oldest = feed.oldest_recent();
    let mut holders: Vec<(bool, BlockSeq, SubscriptionId)> = Vec::new();
    for (id, subscription) in readers.iter() {
        let transport = &subscription.transport;
        let queued = transport.queued.map(|seq| (false, seq));
        let held = queued
            .into_iter()
            .chain(transport.holds.map(|seq| (transport.is_waiting, seq)))
            .find(|(_, seq)| *seq < oldest);
        if let Some((is_waiting, seq)) = held {
            if transport.is_cut {
                return Vec::new();
            }
            holders.push((is_waiting, seq, id));
        }
    }
    holders.sort_unstable();
    // Choose the first holder even if its recorded block is after `through`. The node records only the newest block of
    // each transport, so the transport may hold older blocks too.
    let Some((is_waiting, first, _)) = holders.first().copied() else { return Vec::new() };
    let through = through.max(first);
    let oldest = holders.into_iter().take_while(|holder| holder.0 == is_waiting && holder.1 <= through);
    oldest.map(|(_, _, id)| id).collect()
}
