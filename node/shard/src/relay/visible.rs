//! Decides which messages of a vbucket readers see. When this node's copy is in sync, readers see its log. Until then,
//! they see the messages that another node relays.

use broky_delivery::{Block, Feed, Kind};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::GapReason;

use super::upstream::Upstreams;
use crate::cluster_view::ClusterView;
use crate::feed::Feeder;
use crate::logs::Logs;
use crate::logs::block::{Part, PartBuilder, part_of, stored_of};
use crate::logs::kept::Kept;
use crate::logs::open_block::Sealed;
use crate::memory::arena::Arenas;
use crate::outbox::Outbox;

/// When readers switch from relayed messages to this node's log, the shard copies the messages that they lack into new
/// blocks. Each block has about this size: 1 MiB.
const RETURN_BYTES: usize = 1 << 20;

/// Switches the readers of a vbucket between this node's log and a relay.
pub(crate) struct Switch<'a> {
    pub(crate) cluster: &'a ClusterView,
    pub(crate) logs: &'a Logs,
    pub(crate) upstreams: &'a Upstreams,
    pub(crate) feeder: Feeder<'a>,
}

impl Switch<'_> {
    /// Lets readers see a vbucket's log if this node's copy is in sync, and hides the log otherwise.
    ///
    /// Returns true when it has only taken a step towards that. Then make room for the step's copy, and call it again.
    #[must_use]
    pub(crate) fn step(&mut self, vbucket: VBucketId, out: &mut Outbox) -> bool {
        let is_in_sync = self.cluster.is_in_sync(vbucket);
        let view = self.feeder.delivery.feed().view(vbucket);
        if is_in_sync == (view.is_ready() && !view.is_relayed()) {
            return false;
        }
        if !is_in_sync {
            let is_read = self.upstreams.wants(vbucket);
            self.feeder.delivery.leave_sync(vbucket, is_read, &mut out.woken_parts);
            return false;
        }
        if view.is_relayed() && self.deliver_from_log(vbucket, out) {
            return true;
        }
        self.feeder.delivery.enter_sync(vbucket, &mut out.woken_parts);
        false
    }

    /// Prepares the switch of readers from relayed messages to this node's log. The log may hold committed messages
    /// that the relay has not delivered yet. This function delivers one block of them from the log, so that readers miss
    /// nothing. Returns false when none is left.
    fn deliver_from_log(&mut self, vbucket: VBucketId, out: &mut Outbox) -> bool {
        let Some(log) = self.logs.replica(vbucket).map(|replica| replica.log().clone()) else { return false };
        let view = self.feeder.delivery.feed().view(vbucket);
        let seen = view.seen().end();
        let base = self.cluster.first_offset(log.lineage());
        let (start, end) = (view.log().start(), view.log().end());
        if seen < base.min(start) {
            self.lose_until(vbucket, base.min(start), GapReason::Lost, out);
        }
        if seen.max(base) < start {
            self.lose_until(vbucket, start, GapReason::Evicted, out);
        }
        let mut from = self.feeder.delivery.feed().view(vbucket).seen().end();
        while from < end {
            let hole = log.hole_from(from).unwrap_or(end..end);
            if hole.contains(&from) {
                self.lose_until(vbucket, hole.end, GapReason::Lost, out);
                from = hole.end;
                continue;
            }
            let Some(block) = self.copy_of(vbucket, from, hole.start) else {
                // The log lacks these messages: notify the readers of a gap.
                self.lose_until(vbucket, end, GapReason::Evicted, out);
                return false;
            };
            self.feeder.config.memory.report_copy(block.framed.len());
            self.feeder.append_relayed(block, out);
            return true;
        }
        false
    }

    fn lose_until(&mut self, vbucket: VBucketId, next: Offset, reason: GapReason, out: &mut Outbox) {
        self.feeder.delivery.lose_until(vbucket, next, reason, &mut out.woken_parts);
    }

    /// Copies a vbucket's committed messages in `from..end` into a new block, up to about `RETURN_BYTES`.
    /// `None` if the log lacks the message at `from`.
    fn copy_of(&self, vbucket: VBucketId, from: Offset, end: Offset) -> Option<Block> {
        let feed = self.feeder.delivery.feed();
        let mut seq = feed.search_from(vbucket, from)?;
        let tail = feed.tail();
        let (mut part, mut next) = (PartBuilder::default(), from);
        while seq < tail && next < end && part.len() < RETURN_BYTES {
            let has_next = |block: &&Block| block.runs.iter().any(|run| run.vbucket == vbucket && run.end() > next);
            if let Some(block) = feed.block(seq).filter(has_next) {
                for stored in stored_of(block.encoded()).filter(|it| it.vbucket == vbucket && it.offset >= from) {
                    if stored.offset == next && next < end {
                        part.add(&stored);
                        next = next.plus(1);
                    }
                }
            }
            seq = feed.at_or_after(seq.next());
        }
        part.finish()
    }
}

/// Whether readers see a committed block ([`Kind::Log`]) or not ([`Kind::Hidden`]). `None` when they see only a
/// part of the block. A message of the log is hidden when a relay supplies it, so that readers do not get it twice.
pub(crate) fn visibility(feed: &Feed, block: &Block) -> Option<Kind> {
    let (mut hidden, mut shown) = (false, false);
    for run in block.runs.iter() {
        let below = feed.view(run.vbucket).hidden_below();
        hidden |= run.first < below;
        shown |= run.end() > below;
    }
    match (hidden, shown) {
        (true, true) => None,
        (true, false) => Some(Kind::Hidden),
        (false, _) => Some(Kind::Log),
    }
}

/// Splits a committed block into the part that readers do not see and the part that they see.
pub(crate) fn split_by_visibility(feed: &Feed, arenas: &mut Arenas, sealed: Sealed) -> Vec<(Kind, Sealed)> {
    let Sealed { block, waiting, .. } = sealed;
    // A faulty leader may have sent messages of vbuckets that do not exist. Neither part gets them.
    let is_hidden = |vbucket, offset| Some(offset < feed.find(vbucket)?.hidden_below());
    let parts = [
        (Kind::Hidden, part_of(&block, |vbucket, offset| is_hidden(vbucket, offset) == Some(true))),
        (Kind::Log, part_of(&block, |vbucket, offset| is_hidden(vbucket, offset) == Some(false))),
    ];
    arenas.note_gone(block.arena);
    let sealed = |Part { block, .. }| Sealed {
        block,
        entries: Vec::new(),
        origins: Vec::new(),
        kept: Kept::default(),
        waiting: Vec::new(),
        sent: Vec::new(),
    };
    let mut parts: Vec<(Kind, Sealed)> =
        parts.into_iter().filter_map(|(kind, part)| Some((kind, sealed(part?)))).collect();
    if let Some((_, last)) = parts.last_mut() {
        last.waiting = waiting;
    }
    parts
}
