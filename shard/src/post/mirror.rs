//! Keeps the readers of all workers of a node on the same messages.
//!
//! Every shard has a copy of the other shards' feeds, views and retained values. The owning shard makes each decision,
//! and publishes the result as a [`Mirror`]. The owner and the other shards then apply it with the same function.
//!
//! **Invariant:** a shard's copy depends only on the changes that the owner has published. The function that applies a
//! change must not consult the shard's own subscriptions, map or clock, because these differ between shards.

use std::sync::Arc;

use broky_delivery::{Block, Entry, FeedId, History, Kind};
use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::v1::{Gap, GapReason};
use bytes::Bytes;

use crate::commit::block::entries_of;
use crate::outbox::Outbox;
use crate::post::Item;
use crate::shard::Shard;

/// A committed block for the readers of the node's other shards.
#[derive(Clone, Debug)]
pub(crate) struct MirrorBlock {
    /// Whether readers see the block, and whether it belongs to a log or was relayed.
    pub(crate) kind: Kind,
    /// The block; its bytes are shared.
    pub(crate) block: Block,
    /// Position, key and token of each message. The list may be empty for a block from another node. Then the receiving
    /// shard scans the block when needed.
    pub(crate) entries: Arc<[Entry]>,
}

/// A change that a shard sends to the node's other shards. Each shard applies the changes in order, so that all readers
/// of the node see the same messages.
#[derive(Clone, Debug)]
pub(crate) enum Mirror {
    /// A block was committed.
    Block(MirrorBlock),
    /// Committed messages with `retain`, each with its vbucket. The bytes include the protobuf tag and length.
    Retained(Arc<[(VBucketId, Bytes)]>),
    /// This node no longer holds the retained values of a vbucket.
    DropRetained {
        /// The vbucket.
        vbucket: VBucketId,
    },
    /// The oldest entry of the feed was evicted: a block, or a notice of a gap.
    Evicted,
    /// This node has a new, empty replica of a vbucket. Readers see its log only once the replica is in sync.
    View {
        /// The vbucket.
        vbucket: VBucketId,
        /// The copy's lineage: one unbroken history of the vbucket.
        lineage: Lineage,
        /// The leader epoch of the vbucket.
        epoch: Epoch,
        /// The first offset of the lineage.
        base: Offset,
    },
    /// All copies of a vbucket were lost, so its log restarts at `base`, in a new lineage. Readers are notified of the
    /// lost messages.
    Lineage {
        /// The vbucket.
        vbucket: VBucketId,
        /// The new lineage: one unbroken history of the vbucket.
        lineage: Lineage,
        /// The leader epoch of the vbucket.
        epoch: Epoch,
        /// The first offset of the lineage.
        base: Offset,
    },
    /// This node's replica of a vbucket skipped offsets, and its log now starts at `next`. Readers are notified of the
    /// gap.
    Skip {
        /// The vbucket.
        vbucket: VBucketId,
        /// The offset at which the vbucket continues.
        next: Offset,
    },
    /// The leader epoch of a vbucket changed.
    Epoch {
        /// The vbucket.
        vbucket: VBucketId,
        /// The new leader epoch.
        epoch: Epoch,
    },
    /// This node's copy of a vbucket came into sync. Readers see its log.
    EnterSync {
        /// The vbucket.
        vbucket: VBucketId,
    },
    /// This node's copy of a vbucket fell out of sync. Readers no longer see its log.
    LeaveSync {
        /// The vbucket.
        vbucket: VBucketId,
        /// Whether a subscription of any worker reads the vbucket. Only the owning shard knows that.
        is_read: bool,
    },
    /// A vbucket's messages below `next` are lost or evicted. Readers get a gap, and continue at `next`.
    LoseUntil {
        /// The vbucket.
        vbucket: VBucketId,
        /// The offset at which readers continue.
        next: Offset,
        /// The reason for the gap.
        reason: GapReason,
    },
    /// From now on, another node relays a vbucket to this node. Readers are notified of messages that they cannot get
    /// any more.
    BeginRelayed {
        /// The vbucket.
        vbucket: VBucketId,
        /// Lineage, epoch and first offset of the vbucket at the other node.
        history: History,
        /// The first offset that the other node relays.
        next: Offset,
        /// Offsets before `next` that readers cannot get any more.
        gaps: Vec<Gap>,
    },
    /// Readers continue at a higher offset of a relayed vbucket. They get no gap, because the skipped messages match
    /// none of their subscriptions.
    PassRelayed {
        /// The vbucket.
        vbucket: VBucketId,
        /// The offset at which readers continue.
        next: Offset,
    },
    /// At the moment, no node relays this vbucket. Its readers wait until a node relays it again.
    PauseRelayed {
        /// The vbucket.
        vbucket: VBucketId,
    },
    /// No reader of this node needs the relay of a vbucket any more.
    EndRelayed {
        /// The vbucket.
        vbucket: VBucketId,
    },
    /// This node cannot serve a vbucket. The shards end the subscriptions that read the vbucket, so that the clients
    /// try another node.
    EndReaders {
        /// The vbucket.
        vbucket: VBucketId,
    },
}

impl Shard {
    /// Applies a change to this shard's own vbuckets, and sends the change to the node's other shards.
    pub(crate) fn publish(&mut self, mirror: Mirror, out: &mut Outbox) {
        self.post_to_all(|| Item::Mirror(mirror.clone()), out);
        self.apply(self.feed(), mirror, out);
    }

    /// Appends a block to this shard's feed, at every shard of the node. `entries` may be empty.
    pub(crate) fn publish_block(&mut self, kind: Kind, block: Block, entries: &[Entry], out: &mut Outbox) {
        let mirror = || Mirror::Block(MirrorBlock { kind, block: block.clone(), entries: entries.into() });
        self.post_to_all(|| Item::Mirror(mirror()), out);
        self.append(self.feed(), kind, block, entries, out);
    }

    /// Applies a change that the owner of `feed` has published.
    pub(crate) fn apply(&mut self, feed: FeedId, mirror: Mirror, out: &mut Outbox) {
        match mirror {
            Mirror::Block(MirrorBlock { kind, block, entries }) => self.append(feed, kind, block, &entries, out),
            Mirror::Retained(values) => {
                values.iter().for_each(|(vbucket, stored)| self.delivery.retained_mut().take(*vbucket, stored));
            }
            Mirror::DropRetained { vbucket } => self.delivery.drop_retained(vbucket, &mut out.wake),
            Mirror::Evicted => {
                self.delivery.evict_oldest(feed, |_, _| {});
            }
            Mirror::View { vbucket, lineage, epoch, base } => {
                self.delivery.set_view(vbucket, (lineage, epoch), base, &mut out.wake);
            }
            Mirror::Lineage { vbucket, lineage, epoch, base } => {
                self.delivery.begin_lineage(vbucket, (lineage, epoch), base, &mut out.wake);
            }
            Mirror::Skip { vbucket, next } => self.delivery.skip_to(vbucket, next, &mut out.wake),
            Mirror::Epoch { vbucket, epoch } => self.delivery.view_mut(vbucket).set_epoch(epoch),
            Mirror::EnterSync { vbucket } => self.delivery.enter_sync(vbucket, &mut out.wake),
            Mirror::LeaveSync { vbucket, is_read } => self.delivery.leave_sync(vbucket, is_read, &mut out.wake),
            Mirror::LoseUntil { vbucket, next, reason } => {
                self.delivery.lose_until(vbucket, next, reason, &mut out.wake);
            }
            Mirror::BeginRelayed { vbucket, history, next, gaps } => {
                self.delivery.begin_relayed(vbucket, history, next, gaps, &mut out.wake);
            }
            Mirror::PassRelayed { vbucket, next } => self.delivery.view_mut(vbucket).pass_relayed_to(next),
            Mirror::PauseRelayed { vbucket } => self.delivery.view_mut(vbucket).pause_relayed(),
            Mirror::EndRelayed { vbucket } => self.delivery.view_mut(vbucket).end_relayed(),
            Mirror::EndReaders { vbucket } => self.delivery.end_readers_of(vbucket, &mut out.wake),
        }
    }

    fn append(&mut self, feed: FeedId, kind: Kind, block: Block, entries: &[Entry], out: &mut Outbox) {
        if entries.is_empty() && kind != Kind::Hidden && self.delivery.needs_entries(&block) {
            let entries = entries_of(&block);
            self.delivery.handle_block(feed, kind, block, &entries, &mut out.wake);
        } else {
            self.delivery.handle_block(feed, kind, block, entries, &mut out.wake);
        }
    }
}
