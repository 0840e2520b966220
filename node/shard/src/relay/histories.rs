//! Requests older messages (*history*) from the leaders of vbuckets, for subscriptions at this node that start in the
//! past. When a request fails, the shard repeats it. For its own vbuckets, it asks [another replica](crate::feed::copied).

use std::collections::BTreeMap;

use broky_delivery::{Delivery, HEARTBEAT_SLOTS, Range, SubscriptionId};
use broky_proto::data_v1::{History, HistoryRange};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Member, VBucketId};
use broky_proto::v1::{self, ErrorCode};
use bytes::Bytes;
use prost::Message as _;

use crate::cluster_view::ClusterView;
use crate::feed::copied::Copied;
use crate::ids::HistoryId;
use crate::outbox::Outbox;

type Ranges = Vec<(VBucketId, Range)>;

/// Another replica has failed when a reader has waited for it for this many heartbeat slots: 4.5 s. A follower may never learn
/// that the requested messages are committed.
const WAIT_SLOTS: usize = 5 * HEARTBEAT_SLOTS;

/// Requests to other nodes for *history*: messages from before a subscription opened. `open` has the requests that were
/// sent. `waiting` has the requests that cannot be sent yet, because their vbuckets have no leader.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    next: u64,
    open: BTreeMap<HistoryId, Request>,
    waiting: Vec<(SubscriptionId, Ranges)>,
}

#[derive(Debug)]
struct Request {
    id: SubscriptionId,
    /// Empty when the shard has given up the request, and only waits for the end of its stream.
    vbuckets: Vec<VBucketId>,
    member: Member,
    /// Whether this node's own log can serve the reader instead.
    has_fallback: bool,
    is_answered: bool,
    /// The heartbeat slots for which the reader has waited for the next delivery.
    waited_slots: usize,
}

/// The gaps of an encoded delivery. Decoding skips its messages.
#[derive(prost::Message)]
struct Gaps {
    #[prost(message, repeated, tag = "2")]
    gaps: Vec<v1::Gap>,
}

/// Fetches history from other nodes.
pub(crate) struct Fetcher<'a> {
    pub(crate) me: Member,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) delivery: &'a mut Delivery,
    pub(crate) histories: &'a mut Histories,
    pub(crate) copied: &'a mut Copied,
}

impl Histories {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.waiting.is_empty()
    }

    pub(crate) fn is_unheard(&self, name: HistoryId, delivery: &Delivery) -> bool {
        let open = self.open.get(&name);
        open.is_some_and(|Request { id, vbuckets, .. }| delivery.filling(*id).is_some_and(|it| it.is_unheard(vbuckets)))
    }

    pub(crate) fn backlog(&self, name: HistoryId, delivery: &Delivery) -> Option<usize> {
        let request = self.open.get(&name).filter(|it| !it.vbuckets.is_empty())?;
        let backlog = delivery.filling(request.id)?.backlog(&request.vbuckets);
        // Otherwise a slow reader would make a replica look silent.
        Some(if request.has_fallback && !request.is_answered { 0 } else { backlog })
    }
}

impl Fetcher<'_> {
    /// Requests older messages from other nodes, for subscriptions that start in the past.
    #[inline]
    pub(crate) fn ask_for_histories(&mut self, out: &mut Outbox) {
        let mut wanted = std::mem::take(&mut self.histories.waiting);
        wanted.append(&mut self.delivery.take_fills());
        for (id, ranges) in wanted {
            let Some(interest) = self.delivery.interest(id) else { continue };
            let (patterns, key_partitions) = interest.to_parts();
            let mut by_member: BTreeMap<(Member, bool), Ranges> = BTreeMap::new();
            let mut waiting = Vec::new();
            for (vbucket, range) in ranges {
                let has_fallback = !range.is_latest && self.cluster.is_in_sync(vbucket);
                let source = if has_fallback {
                    Some(self.copied.choose_replica(self.me, &self.cluster.assignment(vbucket).isr, self.delivery))
                } else {
                    self.cluster.leader_of(vbucket)
                };
                match source {
                    Some(source) if source == self.me => {
                        // End the subscription: when the client opens it again, it reads the history from this node's
                        // memory.
                        let reason = format!("no other node can send the history of vbucket {vbucket}");
                        self.delivery.end(id, Refusal::new(ErrorCode::NotReady, reason));
                        out.woken_parts.push(id);
                    }
                    Some(source) => by_member.entry((source, has_fallback)).or_default().push((vbucket, range)),
                    None => waiting.push((vbucket, range)),
                }
            }
            if !waiting.is_empty() {
                self.histories.waiting.push((id, waiting));
            }
            for ((member, has_fallback), ranges) in by_member {
                self.histories.next += 1;
                let name = HistoryId(self.histories.next);
                let vbuckets = ranges.iter().map(|(vbucket, _)| *vbucket).collect();
                let request = Request { id, vbuckets, member, has_fallback, is_answered: false, waited_slots: 0 };
                self.histories.open.insert(name, request);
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

    pub(crate) fn handle_history(&mut self, name: HistoryId, delivery: Bytes, out: &mut Outbox) {
        let Some(request) = self.histories.open.get_mut(&name).filter(|it| !it.vbuckets.is_empty()) else {
            return;
        };
        (request.is_answered, request.waited_slots) = (true, 0);
        let id = request.id;
        if request.has_fallback && self.has_more_than(&delivery) {
            self.give_up_history(name, out);
        } else {
            self.delivery.handle_fill(id, delivery, &mut out.woken_parts);
        }
    }

    pub(crate) fn handle_history_end(&mut self, name: HistoryId, is_whole: bool, out: &mut Outbox) {
        let has_failed = |it: &Request| it.has_fallback && !it.is_answered && self.delivery.filling(it.id).is_some();
        if self.histories.open.get(&name).is_some_and(has_failed) {
            self.give_up_history(name, out);
        }
        if let Some(Request { id, vbuckets, .. }) = self.histories.open.remove(&name) {
            self.delivery.handle_fill_end(id, vbuckets, is_whole, &mut out.woken_parts);
        }
    }

    /// Counts a heartbeat slot, and gives up the replicas for which readers have waited too long.
    pub(crate) fn watch_histories(&mut self, out: &mut Outbox) {
        self.copied.count_pause(self.delivery);
        let mut late = Vec::new();
        for (name, request) in self.histories.open.iter_mut().filter(|(_, it)| it.has_fallback) {
            let is_awaited = self.delivery.filling(request.id).is_some_and(|it| it.backlog(&request.vbuckets) == 0);
            request.waited_slots = if is_awaited { request.waited_slots + 1 } else { 0 };
            late.extend((request.waited_slots > WAIT_SLOTS).then_some(*name));
        }
        late.into_iter().for_each(|name| self.give_up_history(name, out));
    }

    /// Whether this node's log has messages that a delivery reports as a gap.
    fn has_more_than(&self, delivery: &Bytes) -> bool {
        let is_here = |gap: &v1::Gap| {
            let view = u16::try_from(gap.vbucket).ok().and_then(|id| self.delivery.feed().find(VBucketId(id)));
            view.is_some_and(|view| view.log().start().0 < gap.to)
        };
        Gaps::decode(delivery.clone()).is_ok_and(|decoded| decoded.gaps.iter().any(is_here))
    }

    /// Lets the reader request the rest of its history from the next replica.
    fn give_up_history(&mut self, name: HistoryId, out: &mut Outbox) {
        let Some(request) = self.histories.open.get_mut(&name) else { return };
        request.has_fallback = false;
        let (id, member, vbuckets) = (request.id, request.member, std::mem::take(&mut request.vbuckets));
        self.copied.note_failed_replica(member);
        self.delivery.handle_fill_end(id, vbuckets, false, &mut out.woken_parts);
    }
}
