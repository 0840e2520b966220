//! Actions that a shard requests, because it does no I/O itself. Its caller carries them out after each call.

use std::collections::BTreeSet;

use broky_delivery::{Delivery, RelayId, SubscriptionId};
use broky_proto::id::{Epoch, Lineage, Member, NodeId, VBucketId};
use broky_replication::link::LinkNotice;
use broky_ring::command::{Command, IsrChange};
use bytes::Bytes;

use crate::ids::{HistoryId, InboundId, ReaderId, SessionId, UpstreamId};
use crate::outcome::Reply;
use crate::post::{Handed, Posts};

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
    pub wake: Vec<ReaderId>,
    /// Parts of subscriptions that have something to read. [`Shard::take_posts`](crate::Shard::take_posts) serves them.
    pub(crate) woken_parts: Vec<SubscriptionId>,
    /// Messages that other workers have handed to this shard. The caller has to route or store them, in this order.
    pub handed: Vec<Handed>,
    /// The shard has stored retained values with a time to live, or has evictable ones. The caller has to call
    /// [`Shard::expire_values`](crate::Shard::expire_values) and [`Shard::evict_values`](crate::Shard::evict_values).
    pub has_expiring_values: bool,
    /// The shard has opened vbuckets after a [recovery](crate::Shard::take_recovered). The caller has to start their groups
    /// and MQTT hosts, as for a new map.
    pub has_recovered: bool,
    /// Pins take much memory. The caller has to call [`Shard::ask_floors`](crate::Shard::ask_floors).
    pub wants_floors: bool,
    /// Readers to disconnect: their transport holds memory and makes no progress.
    pub cut: Vec<ReaderId>,
    /// Messages for the node's other workers. The caller takes them with
    /// [`Shard::take_posts`](crate::Shard::take_posts).
    pub(crate) posts: Posts,
    /// The vbuckets that subscriptions want have changed. The caller has to compare its links with
    /// [`Shard::wanted_upstreams`](crate::Shard::wanted_upstreams).
    pub has_new_wants: bool,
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
    /// Events for the log and the metrics.
    pub link_notices: Vec<LinkNotice>,
    /// Proposals for the control plane.
    pub proposals: Proposals,
    /// Frames for the leaders that relay messages to this shard.
    pub to_upstreams: Vec<(UpstreamId, Frame)>,
    /// Relays that may have new messages to send to other nodes. The caller has to poll them.
    pub wake_relays: Vec<RelayId>,
    /// Requests to other nodes for history (messages from before a subscription opened). Each has the id, the process
    /// to ask, and the framed request.
    pub histories: Vec<(HistoryId, Member, Bytes)>,
}

impl Outbox {
    /// Whether there are messages for other workers.
    #[inline]
    #[must_use]
    pub fn has_posts(&self) -> bool {
        !self.posts.is_empty()
    }

    /// Whether there is nothing to carry out.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_local_actions() && !self.has_link_actions()
    }

    /// Lists the relays that may have new messages.
    #[inline]
    pub(crate) fn collect_woken_relays(&mut self, delivery: &mut Delivery) {
        let woken = delivery.relays().take_woken();
        if !woken.is_empty() {
            self.wake_relays.extend(woken);
        }
    }

    #[inline]
    fn has_local_actions(&self) -> bool {
        // The pattern has no `..`, so the compiler reports a field that neither function checks.
        let Self {
            replies,
            wake,
            woken_parts,
            handed,
            has_expiring_values,
            has_recovered,
            wants_floors,
            cut,
            posts,
            has_new_wants,
            to_followers: _,
            has_late_notices: _,
            to_leaders: _,
            close_sessions: _,
            close_inbound: _,
            link_notices: _,
            proposals: _,
            to_upstreams: _,
            wake_relays: _,
            histories: _,
        } = self;
        let are_clients_quiet = replies.is_empty() && wake.is_empty() && woken_parts.is_empty() && cut.is_empty();
        let are_shards_quiet = posts.is_empty() && handed.is_empty() && !has_new_wants && !has_expiring_values;
        !are_clients_quiet || !are_shards_quiet || *has_recovered || *wants_floors
    }

    /// Whether an action concerns other nodes or the control plane.
    #[inline]
    #[must_use]
    pub fn has_link_actions(&self) -> bool {
        let are_followers_quiet =
            self.to_followers.is_empty() && !self.has_late_notices && self.close_sessions.is_empty();
        let are_leaders_quiet = self.to_leaders.is_empty() && self.close_inbound.is_empty();
        let are_relays_quiet = self.to_upstreams.is_empty() && self.wake_relays.is_empty() && self.histories.is_empty();
        let are_others_quiet = self.link_notices.is_empty() && self.proposals.is_empty();
        !(are_followers_quiet && are_leaders_quiet && are_relays_quiet && are_others_quiet)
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
    /// Draining nodes that have the best copy of a vbucket. They can take its lead only after the drain has ended.
    pub undrain: BTreeSet<NodeId>,
}

impl Proposals {
    /// Whether there is no proposal.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let Self { isr_changes, resign, extend, undrain } = self;
        isr_changes.is_empty() && resign.is_empty() && extend.is_empty() && undrain.is_empty()
    }

    /// The commands with which the shard's process `leader` makes these proposals.
    pub fn into_commands(self, leader: Member) -> impl Iterator<Item = Command> {
        let Self { isr_changes, resign, extend, undrain } = self;
        let alter = (!isr_changes.is_empty()).then_some(Command::AlterIsr { leader, changes: isr_changes });
        let resign = (!resign.is_empty()).then_some(Command::Resign { leader, vbuckets: resign });
        let extend =
            extend.into_iter().map(move |(vbucket, epoch, end)| Command::ExtendLineage { leader, vbucket, epoch, end });
        let undrain = undrain.into_iter().map(|node| Command::Undrain { node });
        alter.into_iter().chain(resign).chain(extend).chain(undrain)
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
