//! Requests older messages (*history*) from the leaders of vbuckets, for subscriptions at this node that start in the
//! past. When a request fails, the shard repeats it.

use std::collections::BTreeMap;

use broky_delivery::{Range, SubscriptionId};
use broky_proto::data_v1::{History, HistoryRange};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Member, VBucketId};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;

use crate::outbox::{HistoryId, Outbox};
use crate::shard::Shard;

type Ranges = Vec<(VBucketId, Range)>;

/// Requests to other nodes for *history*: messages from before a subscription opened. `open` has the requests that were
/// sent. `waiting` has the requests that cannot be sent yet, because their vbuckets have no leader.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    next: u64,
    open: BTreeMap<HistoryId, (SubscriptionId, Vec<VBucketId>)>,
    waiting: Vec<(SubscriptionId, Ranges)>,
}

impl Shard {
    /// Whether a subscription at this node waits for older messages from another node.
    #[must_use]
    pub fn has_histories(&self) -> bool {
        !self.upstreams.histories.open.is_empty() || !self.upstreams.histories.waiting.is_empty()
    }

    /// Requests older messages from the leaders of the vbuckets, for subscriptions that start in the past.
    pub(crate) fn ask_for_histories(&mut self, out: &mut Outbox) {
        let mut wanted = std::mem::take(&mut self.upstreams.histories.waiting);
        wanted.append(&mut self.delivery.take_fills());
        for (id, ranges) in wanted {
            let Some(interest) = self.delivery.interest(id) else { continue };
            let (patterns, key_partitions) = interest.to_parts();
            let mut by_member: BTreeMap<Member, Ranges> = BTreeMap::new();
            let mut waiting = Vec::new();
            for (vbucket, range) in ranges {
                match self.cluster.leader_of(vbucket) {
                    Some(leader) if leader == self.config.me => {
                        // This node now leads the vbucket. End the subscription: when the client opens it again, it
                        // reads the history from this node's memory.
                        let reason = format!("vbucket {vbucket} has moved to this node");
                        self.delivery.end(id, Refusal::new(ErrorCode::NotReady, reason));
                        out.woken_parts.push(id);
                    }
                    Some(leader) => by_member.entry(leader).or_default().push((vbucket, range)),
                    None => waiting.push((vbucket, range)),
                }
            }
            if !waiting.is_empty() {
                self.upstreams.histories.waiting.push((id, waiting));
            }
            for (member, ranges) in by_member {
                self.upstreams.histories.next += 1;
                let name = HistoryId(self.upstreams.histories.next);
                let vbuckets = ranges.iter().map(|(vbucket, _)| *vbucket).collect();
                self.upstreams.histories.open.insert(name, (id, vbuckets));
                let ranges = ranges.iter().map(|(vbucket, range)| HistoryRange {
                    vbucket: u32::from(vbucket.0),
                    lineage: range.lineage.0,
                    has_from: range.from.is_some(),
                    from: range.from.unwrap_or_default().0,
                    to: range.to.0,
                    is_latest: range.is_latest,
                });
                let (patterns, key_partitions) = (patterns.clone(), key_partitions.clone());
                let history = History { patterns, key_partitions, ranges: ranges.collect() };
                out.histories.push((name, member, frame::encode(&history)));
            }
        }
    }

    /// Queues older messages from another node for the subscription that requested them.
    pub fn handle_history(&mut self, name: HistoryId, delivery: Bytes, out: &mut Outbox) {
        if let Some((id, _)) = self.upstreams.histories.open.get(&name) {
            self.delivery.handle_fill(*id, delivery, &mut out.woken_parts);
        }
    }

    /// Handles the end of a stream of older messages from another node. `is_whole` is false when the stream broke.
    pub fn handle_history_end(&mut self, name: HistoryId, is_whole: bool, out: &mut Outbox) {
        if let Some((id, vbuckets)) = self.upstreams.histories.open.remove(&name) {
            self.delivery.handle_fill_end(id, vbuckets, is_whole, &mut out.woken_parts);
        }
    }

    /// Whether the request `name` for older messages still waits for the leader to report their start offsets. This
    /// node cannot confirm the subscription without these offsets.
    #[must_use]
    pub fn is_history_unheard(&self, name: HistoryId) -> bool {
        let open = self.upstreams.histories.open.get(&name);
        open.is_some_and(|(id, vbuckets)| self.delivery.filling(*id).is_some_and(|it| it.is_unheard(vbuckets)))
    }

    /// The length of the delivery queue of the subscription for which the request `name` fetches older messages. `None`
    /// when the subscription no longer needs these messages.
    ///
    /// The caller applies backpressure: it stops reading from the leader while the result is high. The result is 0
    /// until the leader has reported the offsets at which these messages start. The subscription cannot begin without
    /// those offsets, so an earlier stop would leave the queue full for ever.
    #[must_use]
    pub fn history_backlog(&self, name: HistoryId) -> Option<usize> {
        let (id, vbuckets) = self.upstreams.histories.open.get(&name)?;
        Some(self.delivery.filling(*id)?.backlog(vbuckets))
    }
}
