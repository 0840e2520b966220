//! Actions that a shard requests, because it does no I/O itself. Its caller carries them out after each call.

use std::sync::Arc;

use broky_delivery::{Block, BlockSeq, Entry, History, Kind, RelayId, SubscriptionId, Want, WantId};
use broky_proto::id::{Epoch, Lineage, Member, Offset, VBucketId};
use broky_proto::v1::{Gap, GapReason};
use broky_ring::command::IsrChange;
use bytes::Bytes;

use crate::config::ShardId;
use crate::outcome::PartOutcome;
use crate::router::PartId;

/// Identifies the request that waits for the outcome of pushed messages. A shard returns the ticket with the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ticket {
    /// The shard of the worker that received the request.
    pub home: ShardId,
    /// The kind of request, and the number by which the receiving worker finds the request.
    pub waits: Waits,
}

/// A request that waits for an outcome. The worker finds the request by the number in the variant.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Waits {
    /// A client's request.
    Request(usize),
    /// The part of a request that the worker's router sent to one leader.
    Part(PartId),
    /// A push that another node has forwarded.
    Forwarded(usize),
}

/// Identifies a link on which this shard sends blocks to a follower. The caller chooses a new id for each link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionId(pub u64);

/// Identifies a link on which a leader sends blocks to this shard. The caller chooses a new id for each link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct InboundId(pub u64);

/// Identifies a link on which a leader relays messages to this shard, for subscriptions at this node. The caller
/// chooses a new id for each link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct UpstreamId(pub u64);

/// Identifies a request to another node for messages from before a subscription opened. The shard chooses a new id for
/// each request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HistoryId(pub u64);

/// The outcome of a shard's part of a request.
#[derive(Clone, PartialEq, Debug)]
pub struct Reply {
    /// The ticket that came with the push.
    pub ticket: Ticket,
    /// The outcomes of the messages that this shard owns.
    pub outcome: PartOutcome,
}

/// A committed block for the readers of the node's other shards.
#[derive(Clone, Debug)]
pub struct MirrorBlock {
    /// Whether readers see the block, and whether it belongs to a log or was relayed.
    pub kind: Kind,
    /// The block; its bytes are shared.
    pub block: Block,
    /// Position, key and token of each message. The list may be empty for a block from another node. Then the receiving
    /// shard scans the block when needed.
    pub entries: Arc<[Entry]>,
}

/// A change that a shard sends to the node's other shards. Each shard applies the changes in order, so that all readers
/// of the node see the same messages.
#[derive(Clone, Debug)]
pub enum Mirror {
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
    /// This node's copy of a vbucket came into sync, or fell out of sync. Readers see only a copy that is in sync.
    InSync {
        /// The vbucket.
        vbucket: VBucketId,
        /// Whether the copy is in sync.
        is_in_sync: bool,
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
    /// The interests of the sending shard's subscriptions have changed. An interest is a set of patterns and
    /// key_partitions.
    Wants {
        /// The sending shard.
        shard: ShardId,
        /// The interests that were added or dropped.
        wants: Vec<Want>,
    },
    /// For the vbuckets of the sending shard, other nodes now relay every message that matches the interest `want`.
    /// Subscriptions with that interest wait for this notice before they begin.
    Covered {
        /// The shard that has subscriptions with this interest.
        shard: ShardId,
        /// The interest.
        want: WantId,
    },
}

/// A gRPC message to send on a link, in two pieces. The second one shares the bytes of a block, so that the block is
/// not copied.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The first piece, with the gRPC prefix.
    pub head: Bytes,
    /// The second piece; may be empty.
    pub body: Bytes,
}

impl From<Bytes> for Frame {
    fn from(head: Bytes) -> Self {
        Self { head, body: Bytes::new() }
    }
}

/// Actions that a shard requests from its caller. Each list is in the order in which the shard added them.
#[derive(Debug, Default)]
pub struct Outbox {
    /// Outcomes of pushes, for the requests that wait for them.
    pub replies: Vec<Reply>,
    /// Readers that have something to read.
    pub wake: Vec<SubscriptionId>,
    /// Readers to disconnect: their transport holds memory and makes no progress.
    pub cut: Vec<SubscriptionId>,
    /// Changes for the node's other shards. Empty when the node has one shard.
    pub mirror: Vec<Mirror>,
    /// The number of a block that this shard has evicted. The other shards must disconnect readers that still hold that
    /// block, or an older block of this shard.
    pub mirror_cut: Option<BlockSeq>,
    /// Frames for followers.
    pub to_followers: Vec<(SessionId, Frame)>,
    /// Some followers have not been notified of commits yet. The caller has to call
    /// [`Shard::send_late_notices`](crate::Shard::send_late_notices) after [`NOTICE_DELAY`](crate::NOTICE_DELAY).
    pub has_late_notices: bool,
    /// Frames for leaders.
    pub to_leaders: Vec<(InboundId, Frame)>,
    /// The caller has to close these links to followers, because the followers do not keep up.
    pub close_sessions: Vec<SessionId>,
    /// The caller has to close these links from leaders. The string is the reason.
    pub close_inbound: Vec<(InboundId, String)>,
    /// Proposals for the control plane.
    pub proposals: Proposals,
    /// Frames for the leaders that relay messages to this shard.
    pub to_owners: Vec<(UpstreamId, Frame)>,
    /// Relays that may have new messages to send to other nodes. The caller has to poll them.
    pub wake_relays: Vec<RelayId>,
    /// Requests to other nodes for history (messages from before a subscription opened). Each has the id, the process
    /// to ask, and the framed request.
    pub histories: Vec<(HistoryId, Member, Bytes)>,
}

impl Outbox {
    /// Whether there is nothing to carry out.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        // The pattern has no `..`, so the compiler reports a field that this function omits.
        let Self {
            replies,
            wake,
            cut,
            mirror,
            mirror_cut,
            to_followers,
            has_late_notices,
            to_leaders,
            close_sessions,
            close_inbound,
            proposals,
            to_owners,
            wake_relays,
            histories,
        } = self;
        let are_clients_quiet = replies.is_empty() && wake.is_empty() && cut.is_empty();
        let are_shards_quiet = mirror.is_empty() && mirror_cut.is_none();
        let are_followers_quiet = to_followers.is_empty() && !has_late_notices && close_sessions.is_empty();
        let are_leaders_quiet = to_leaders.is_empty() && close_inbound.is_empty();
        let are_relays_quiet = to_owners.is_empty() && wake_relays.is_empty() && histories.is_empty();
        let are_links_quiet = are_followers_quiet && are_leaders_quiet && are_relays_quiet;
        are_clients_quiet && are_shards_quiet && are_links_quiet && proposals.is_empty()
    }
}

/// Changes of the cluster state that a shard proposes to the control plane.
#[derive(Debug, Default)]
pub struct Proposals {
    /// ISR changes that this process proposes to the control plane.
    pub isr_changes: Vec<IsrChange>,
    /// Vbuckets whose leadership this process offers to give up, because too few followers keep up to reach `min_isr`.
    /// Each comes with its leader epoch.
    pub resign: Vec<(VBucketId, Epoch)>,
    /// Requests to reserve more offsets in the cluster state. A leader may assign only reserved offsets
    /// ([`broky_ring::lineage`]). A request `(vbucket, leader_epoch, Lineage(n))` reserves the offsets below `n << 40`.
    pub extend: Vec<(VBucketId, Epoch, Lineage)>,
}

impl Proposals {
    fn is_empty(&self) -> bool {
        let Self { isr_changes, resign, extend } = self;
        isr_changes.is_empty() && resign.is_empty() && extend.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outbox_with_late_notices_is_not_empty() {
        assert!(Outbox::default().is_empty());
        assert!(!Outbox { has_late_notices: true, ..Outbox::default() }.is_empty());
    }
}
