//! Requests older messages (*history*) from the leaders of vbuckets, for subscriptions at this node that start in the
//! past. When a request fails, the shard repeats it. For its own vbuckets, it asks [another replica](crate::feed::copied).
//!
//! While other requests are open, readers share [joint requests](super::joint). Each leader has at most one of these at a time.

use std::collections::{BTreeMap, VecDeque};

use broky_delivery::{Delivery, HEARTBEAT_SLOTS, Range, SubscriptionId};
use broky_proto::data_v1::{History, HistoryRange};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{MapVersion, Member, VBucketId};
use broky_proto::v1::{self, ErrorCode};
use bytes::Bytes;
use prost::Message as _;

use super::joint::{Joint, Party};
use crate::cluster_view::ClusterView;
use crate::feed::copied::Copied;
use crate::ids::HistoryId;
use crate::outbox::Outbox;

pub(super) type Ranges = Vec<(VBucketId, Range)>;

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
    /// The map by which those vbuckets have no leader.
    waiting_at: MapVersion,
    joint: BTreeMap<HistoryId, (Member, Joint)>,
    /// The readers for the next joint request to each leader.
    queued: BTreeMap<Member, VecDeque<(SubscriptionId, Ranges)>>,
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
        self.open.is_empty() && self.waiting.is_empty() && self.joint.is_empty()
    }

    pub(crate) fn is_joint(&self, name: HistoryId) -> bool {
        self.joint.contains_key(&name)
    }

    pub(crate) fn is_unheard(&self, name: HistoryId, delivery: &Delivery) -> bool {
        let open = self.open.get(&name);
        open.is_some_and(|Request { id, vbuckets, .. }| delivery.filling(*id).is_some_and(|it| it.is_unheard(vbuckets)))
    }

    pub(crate) fn backlog(&self, name: HistoryId, delivery: &Delivery) -> Option<usize> {
        if let Some((_, joint)) = self.joint.get(&name) {
            return joint.readers.iter().any(|reader| delivery.filling(reader.id).is_some()).then_some(0);
        }
        let request = self.open.get(&name).filter(|it| !it.vbuckets.is_empty())?;
        let backlog = delivery.filling(request.id)?.backlog(&request.vbuckets);
        // Otherwise a slow reader would make a replica look silent.
        Some(if request.has_fallback && !request.is_answered { 0 } else { backlog })
    }

    /// Sends `history`, with these ranges.
    fn send(&mut self, member: Member, history: History, ranges: &Ranges, out: &mut Outbox) -> HistoryId {
        self.next += 1;
        let name = HistoryId(self.next);
        let ranges = ranges.iter().map(|(vbucket, range)| HistoryRange {
            vbucket: u32::from(vbucket.0),
            lineage: range.lineage.0,
            has_from: range.from.is_some(),
            from: range.from.unwrap_or_default().0,
            to: range.to.0,
            is_latest: range.is_latest,
        });
        out.histories.push((name, member, frame::encode(&History { ranges: ranges.collect(), ..history })));
        name
    }
}

impl Fetcher<'_> {
    /// Requests older messages from other nodes, for subscriptions that start in the past.
    #[inline]
    pub(crate) fn ask_for_histories(&mut self, out: &mut Outbox) {
        if std::mem::replace(&mut self.histories.waiting_at, self.cluster.version) != self.cluster.version {
            for (id, ranges) in std::mem::take(&mut self.histories.waiting) {
                self.ask_for(id, ranges, out);
            }
        }
        for (id, ranges) in self.delivery.take_fills() {
            self.ask_for(id, ranges, out);
        }
    }

    fn ask_for(&mut self, id: SubscriptionId, ranges: Ranges, out: &mut Outbox) {
        let Some(interest) = self.delivery.interest(id) else { return };
        let is_joint = !self.histories.is_empty() && Joint::suits(interest, &ranges);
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
            if is_joint && !has_fallback {
                self.histories.queued.entry(member).or_default().push_back((id, ranges));
                self.ask_jointly(member, out);
            } else {
                self.ask_alone(id, member, has_fallback, &ranges, out);
            }
        }
    }

    fn ask_alone(&mut self, id: SubscriptionId, member: Member, has_fallback: bool, ranges: &Ranges, out: &mut Outbox) {
        let Some(interest) = self.delivery.interest(id) else { return };
        let (patterns, key_partitions) = interest.to_parts();
        let name = self.histories.send(member, History { patterns, key_partitions, ranges: Vec::new() }, ranges, out);
        let vbuckets = vbuckets_of(ranges);
        let request = Request { id, vbuckets, member, has_fallback, is_answered: false, waited_slots: 0 };
        self.histories.open.insert(name, request);
    }

    /// Sends the next joint request to a leader, unless one is open.
    fn ask_jointly(&mut self, member: Member, out: &mut Outbox) {
        if self.histories.joint.values().any(|(asked, _)| *asked == member) {
            return;
        }
        let Some(queue) = self.histories.queued.get_mut(&member) else { return };
        let mut joint = Joint::default();
        while !joint.is_full()
            && let Some((id, ranges)) = queue.pop_front()
        {
            if !leads(self.cluster, member, &ranges) {
                // The reader then asks the new leaders.
                self.delivery.handle_fill_end(id, vbuckets_of(&ranges), false, &mut out.woken_parts);
            } else if let Some(interest) = self.delivery.interest(id) {
                joint.add(id, interest, ranges);
            }
        }
        if joint.readers.is_empty() {
            self.histories.queued.remove(&member);
            return;
        }
        let history = History { patterns: std::mem::take(&mut joint.patterns), ..History::default() };
        let name = self.histories.send(member, history, &joint.ranges(), out);
        self.histories.joint.insert(name, (member, joint));
    }

    /// Ends a joint request. `is_whole` says whether its answer is complete.
    fn end_joint(&mut self, name: HistoryId, is_whole: bool, out: &mut Outbox) {
        let Some((member, joint)) = self.histories.joint.remove(&name) else { return };
        let has_progress = is_whole || joint.readers.iter().any(|reader| reader.asks_alone);
        for Party { id, ranges, asks_alone, missed, .. } in joint.readers {
            // One reader's range can make the leader refuse each joint request. So after a failure, the readers ask alone.
            if asks_alone || !has_progress && leads(self.cluster, member, &ranges) {
                self.ask_alone(id, member, false, &ranges, out);
            } else if is_whole {
                self.delivery.complete_fill(id, &vbuckets_of(&ranges), missed.encode_to_vec().into());
            } else {
                self.delivery.handle_fill_end(id, vbuckets_of(&ranges), false, &mut out.woken_parts);
            }
        }
        self.ask_jointly(member, out);
    }

    pub(crate) fn handle_history(&mut self, name: HistoryId, delivery: Bytes, out: &mut Outbox) {
        if self.histories.joint.get_mut(&name).is_some_and(|(_, joint)| !joint.handle_delivery(&delivery)) {
            self.end_joint(name, false, out);
        }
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
        self.end_joint(name, is_whole, out);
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
        // A poll can cause a request, and an idle shard has no tick for seconds.
        self.ask_for_histories(out);
        self.copied.count_pause(self.delivery);
        self.histories.waiting.retain(|(id, _)| self.delivery.filling(*id).is_some());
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

fn vbuckets_of(ranges: &Ranges) -> Vec<VBucketId> {
    ranges.iter().map(|(vbucket, _)| *vbucket).collect()
}

fn leads(cluster: &ClusterView, member: Member, ranges: &Ranges) -> bool {
    ranges.iter().all(|(vbucket, _)| cluster.leader_of(*vbucket) == Some(member))
}
