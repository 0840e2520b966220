//! Fetches *history* from other nodes: messages that were stored before a subscription opened. This node needs that for
//! *relayed* vbuckets, of which it has no in-sync copy, and for messages that it has
//! [evicted early](crate::Delivery::set_recently_copied). For those, another replica takes the part of the leader.
//!
//! A leader relays a vbucket from the moment when a client of this node first wants it. A subscription that starts at
//! an earlier offset reads the older part from the vbucket's leader, in a separate stream. Then it continues in this
//! node's feed. The leader serves the stream as a subscription with end offsets ([`crate::Delivery::open_part`]).
//!
//! The confirmation of a subscription contains its start offsets. For a subscription to the earliest messages, only the
//! leaders know these offsets. So the confirmation waits until each leader has reported its oldest offset. This node
//! cannot guess. If it confirmed offset 0 and the leader began at 100, the client would see 100 messages missing
//! without a gap.

use std::collections::{BTreeMap, VecDeque};

use broky_proto::frame;
use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::v1;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Fields, Part, delivered_messages};
use bytes::Bytes;
use prost::Message as _;

use crate::feed::vbucket_of;
use crate::latest::{Latest, TAG_RETAINED};
use crate::poll::{Content, Framed, Reader};

/// A range of one vbucket's messages from before a subscription opened. The node of the subscriber requests the range
/// from the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Range {
    /// The vbucket's newest lineage, as far as the reader knows.
    pub lineage: Lineage,
    /// The first offset. `None` for the oldest one that the leader has in memory.
    pub from: Option<Offset>,
    /// The offset after the last requested one.
    pub to: Offset,
    /// Whether the reader wants only the retained values from before `to`, instead of messages.
    pub is_latest: bool,
}

impl Range {
    /// The offset at which the reader continues in its own node's feed. A reader can want values beyond it.
    pub(crate) fn messages_end(&self) -> Offset {
        self.from.filter(|_| self.is_latest).map_or(self.to, |from| from.min(self.to))
    }
}

/// The history and the retained values that a subscription must receive before it reads the feed. History is the
/// messages from before the subscription opened. `lacking` has the offset ranges that other nodes have not sent
/// completely. `queue` has the deliveries that have arrived from other nodes and wait for the reader.
#[derive(Debug)]
pub struct Filling {
    lacking: BTreeMap<VBucketId, Range>,
    queue: VecDeque<Queued>,
    /// The start cursors of the subscription, ascending by vbucket. When a leader reports its start position, only the
    /// offset is copied here. The lineage stays as this node knew it when the subscription began. The client learns of
    /// a newer lineage later, from this node's feed.
    starts: Vec<v1::Cursor>,
    /// Whether the subscription's confirmation waits for leaders to report their start offsets.
    is_unconfirmed: bool,
    /// How far the reader has read this node's retained values. The reader gets them after the history from other
    /// nodes. `None` when the reader needs no more retained values.
    latest: Option<Latest>,
    /// Whether the subscription starts with the retained values.
    wants_latest: bool,
}

#[derive(Debug)]
enum Queued {
    /// An encoded `Delivery`.
    Delivery(Bytes),
    /// The leader's history stream for these vbuckets has ended. The flag is false if the stream broke early. This node
    /// then requests the rest again.
    End(Vec<VBucketId>, bool),
}

/// The result of [`Reader::poll_fill`]. `Waits` means
/// that nothing can be sent now. `Done` means that the reader has all history from other nodes, and all retained
/// values.
pub(crate) enum Filled {
    Frame(Framed),
    Waits,
    /// The search for retained values has paused, so that other readers can run. Poll again.
    Yield,
    Done,
}

impl Filling {
    /// Creates the state for a new subscription. `None` if the subscription needs neither history from other nodes nor
    /// retained values. `starts` has the start positions of the subscription, as far as this node knows them.
    pub(crate) fn new(
        lacking: &[(VBucketId, Range)],
        starts: &[v1::Cursor],
        latest: Option<Latest>,
    ) -> Option<Box<Self>> {
        let lacking: BTreeMap<_, _> = lacking.iter().copied().collect();
        let is_unconfirmed = lacking.values().any(|range| range.from.is_none());
        let wants_latest = latest.is_some();
        let is_needed = !lacking.is_empty() || wants_latest;
        is_needed.then(|| {
            Box::new(Self {
                lacking,
                queue: VecDeque::new(),
                starts: starts.to_vec(),
                is_unconfirmed,
                latest,
                wants_latest,
            })
        })
    }

    /// Gives a cursor the lineage in which the subscription has started, so that the client never sees the lineage decrease.
    /// While the reader gets its history, the leader or this node can reach a newer lineage before the other one.
    pub(crate) fn keep_lineage(&mut self, cursor: &mut v1::Cursor) {
        cursor.lineage = start_of(&mut self.starts, cursor.vbucket).map_or(cursor.lineage, |it| it.lineage);
    }

    /// Whether the reader still needs retained values of a vbucket from this node.
    pub(crate) fn needs_values(&self, vbucket: VBucketId) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.needs(vbucket))
    }

    /// The number of queued deliveries from other nodes. While it is high, the caller pauses the stream from the leader
    /// of `vbuckets`.
    ///
    /// Returns 0 until that leader has reported its start offsets, so that its stream is not paused. The queue drains
    /// only after the subscription is confirmed, and the confirmation needs these offsets. A pause would therefore
    /// never end.
    #[must_use]
    pub fn backlog(&self, vbuckets: &[VBucketId]) -> usize {
        if self.is_unheard(vbuckets) { 0 } else { self.queue.len() }
    }

    /// Whether the leader has yet to report the start offset of one of these vbuckets. Until then, the node cannot
    /// confirm the subscription.
    #[must_use]
    pub fn is_unheard(&self, vbuckets: &[VBucketId]) -> bool {
        let range = |vbucket| self.lacking.get(vbucket);
        vbuckets.iter().filter_map(range).any(|range| range.from.is_none())
    }

    /// Whether the subscription's confirmation still waits for start offsets from leaders.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed
    }

    /// Queues an encoded `Delivery` from another node. It holds retained values, or messages from before the
    /// subscription opened.
    pub(crate) fn push(&mut self, delivery: Bytes) {
        self.note_starts(&delivery);
        self.queue.push_back(Queued::Delivery(delivery));
    }

    /// Handles the end of a stream in which a leader sent older messages of `vbuckets`. `is_whole` is false if the
    /// stream broke.
    ///
    /// Returns the ranges for which the leader never reported a start offset. The caller must request them again at
    /// once, because the subscription cannot begin without these offsets.
    pub(crate) fn end(&mut self, mut vbuckets: Vec<VBucketId>, is_whole: bool) -> Vec<(VBucketId, Range)> {
        let mut unheard = Vec::new();
        if self.is_unconfirmed() {
            vbuckets.retain(|vbucket| match self.lacking.get(vbucket) {
                Some(range) if range.from.is_none() => {
                    unheard.push((*vbucket, *range));
                    false
                }
                Some(_) | None => true,
            });
        }
        if !vbuckets.is_empty() {
            self.queue.push_back(Queued::End(vbuckets, is_whole));
        }
        unheard
    }

    /// Completes the history of vbuckets that have no stream. Returns whether the reader has work now.
    pub(crate) fn complete(&mut self, vbuckets: &[VBucketId], missed: Bytes) -> bool {
        if !missed.is_empty() {
            self.queue.push_back(Queued::Delivery(missed));
        }
        if self.is_unconfirmed || !self.queue.is_empty() {
            self.queue.push_back(Queued::End(vbuckets.to_vec(), true));
            return true;
        }
        for vbucket in vbuckets {
            self.lacking.remove(vbucket);
        }
        self.lacking.is_empty()
    }

    /// Returns the start positions for the subscription's confirmation. `None` until all leaders have reported theirs.
    fn confirm(&mut self) -> Option<Vec<v1::Cursor>> {
        for (vbucket, range) in &self.lacking {
            let Offset(first) = range.from?;
            if let Some(start) = start_of(&mut self.starts, vbucket.0.into()) {
                start.offset = first;
            }
        }
        self.is_unconfirmed = false;
        Some(self.starts.clone())
    }

    /// Records the start offsets that a leader reports at the beginning of its history stream.
    fn note_starts(&mut self, delivery: &Bytes) {
        if self.is_unconfirmed()
            && !is_messages(delivery)
            && let Ok(decoded) = v1::Delivery::decode(delivery.clone())
        {
            for cursor in decoded.cursors {
                let vbucket = u16::try_from(cursor.vbucket).map(VBucketId).unwrap_or_default();
                if let Some(range) = self.lacking.get_mut(&vbucket) {
                    range.from.get_or_insert(Offset(cursor.offset));
                }
            }
        }
    }
}

impl Reader<'_> {
    /// Lets another replica send the rest of a resumed reader's history, if this node has evicted its `gaps` early. Per vbucket,
    /// `from` is the first unread offset. Returns false when the reader must get the gaps.
    ///
    /// The request has all vbuckets, because the node evicts the next ones while the reader waits.
    pub(crate) fn fetch_unread_history(&mut self, from: &VBucketMap<Offset>, gaps: &[v1::Gap]) -> bool {
        let Some(resuming) = self.subscription.resuming.as_deref().filter(|it| it.is_resumed) else { return false };
        let is_early = |gap: &v1::Gap| {
            Offset(gap.to) <= *resuming.history_ends.at(vbucket_of(gap))
                && self.feed.is_evicted_early(vbucket_of(gap), (Lineage(gap.lineage), Offset(gap.from)))
        };
        if gaps.is_empty() || !gaps.iter().all(is_early) {
            return false;
        }
        let (mut ranges, mut starts) = (Vec::new(), Vec::new());
        for (vbucket, view) in self.feed.views().filter(|(vbucket, _)| self.interest.may_want_vbucket(*vbucket)) {
            let first = resuming.start_of(vbucket).max(*from.at(vbucket));
            let to = *resuming.history_ends.at(vbucket);
            if first >= to {
                continue;
            }
            // Only this node's feed orders the messages around a loss, or around a change of their source.
            if first < view.seen().base || *resuming.since.at(vbucket) != view.since {
                return false;
            }
            ranges.push((vbucket, Range { lineage: view.seen().lineage(), from: Some(first), to, is_latest: false }));
            starts.push(view.cursor(vbucket, first));
        }
        let next = self.feed.at_or_after(resuming.opened_at);
        self.feed.blocks.note_behind(next);
        self.subscription.set_behind(next, 0);
        self.subscription.search = None;
        self.subscription.filling = Filling::new(&ranges, &starts, None);
        self.fills.push((self.id, ranges));
        true
    }

    /// Returns the next frame that the reader needs before it reads the feed. A pending confirmation comes first, then
    /// the history from other nodes, then the retained values of this node.
    pub(crate) fn poll_fill(&mut self) -> Filled {
        loop {
            let allowance = self.subscription.allowance();
            let Some(filling) = &mut self.subscription.filling else { return Filled::Done };
            if filling.is_unconfirmed() {
                let Some(cursors) = filling.confirm() else { return Filled::Waits };
                return Filled::Frame(Framed::copied(
                    self.info.confirmation(Vec::new(), cursors),
                    Content::Milestone,
                    0,
                ));
            }
            if filling.lacking.is_empty() {
                let Some(latest) = &mut filling.latest else {
                    // For a client, the flag `has_latest` marks the end of the retained values. When the reader is
                    // another node, the end of the stream marks it instead.
                    let has_latest = filling.wants_latest && self.subscription.is_local;
                    self.subscription.filling = None;
                    let mark = || frame::encode(&v1::Delivery { has_latest, ..v1::Delivery::default() });
                    return match has_latest {
                        true => Filled::Frame(Framed::copied(mark(), Content::Milestone, 0)),
                        false => Filled::Done,
                    };
                };
                let values = latest.read(self.retained, self.interest, allowance);
                self.work.count_entries(values.cost);
                if values.is_last {
                    filling.latest = None;
                }
                let messages = values.messages;
                let Some(framed) = values.into_frame() else {
                    if filling.latest.is_none() {
                        continue;
                    }
                    return if allowance == 0 { Filled::Waits } else { Filled::Yield };
                };
                self.subscription.spend_values(messages);
                self.work.count_copy(framed.len());
                let may_expire = self.retained.may_expire();
                return Filled::Frame(Framed { may_expire, ..Framed::copied(framed, Content::Other, messages) });
            }
            match filling.queue.pop_front() {
                None => return Filled::Waits,
                Some(Queued::End(vbuckets, true)) => {
                    for vbucket in vbuckets {
                        filling.lacking.remove(&vbucket);
                    }
                }
                Some(Queued::End(vbuckets, false)) => {
                    let rest = |vbucket: &VBucketId| Some((*vbucket, *filling.lacking.get(vbucket)?));
                    self.fills.push((self.id, vbuckets.iter().filter_map(rest).collect()));
                }
                Some(Queued::Delivery(delivery)) => {
                    let Some(taken) = take(filling, delivery, allowance) else { continue };
                    if let Some(rest) = taken.rest {
                        filling.queue.push_front(Queued::Delivery(rest));
                    }
                    let Some((framed, messages)) = taken.framed else { return Filled::Waits };
                    match taken.is_retained {
                        true => self.subscription.spend_values(messages),
                        false => self.subscription.spend(messages),
                    }
                    self.work.count_messages(messages);
                    self.count_gaps(&taken.gaps);
                    return Filled::Frame(Framed::copied(framed, Content::Other, messages));
                }
            }
        }
    }
}

struct Taken {
    framed: Option<(Bytes, u32)>,
    gaps: Vec<v1::Gap>,
    rest: Option<Bytes>,
    /// Whether `framed` holds retained values, not log messages.
    is_retained: bool,
}

/// Takes as many messages from a delivery as the reader may receive now. Returns `None` if the delivery holds nothing
/// for the reader.
fn take(filling: &mut Filling, delivery: Bytes, allowance: u64) -> Option<Taken> {
    let is_retained = delivery.first() == Some(&TAG_RETAINED);
    if !is_messages(&delivery) && !is_retained {
        let mut decoded = v1::Delivery::decode(delivery).ok()?;
        let gaps = decoded.gaps;
        for gap in &gaps {
            note(&mut filling.lacking, gap.vbucket, Offset(gap.to));
        }
        for cursor in &mut decoded.cursors {
            filling.keep_lineage(cursor);
            note(&mut filling.lacking, cursor.vbucket, Offset(cursor.offset));
        }
        if gaps.is_empty() && decoded.cursors.is_empty() {
            return None;
        }
        let framed =
            frame::encode(&v1::Delivery { gaps: gaps.clone(), cursors: decoded.cursors, ..v1::Delivery::default() });
        return Some(Taken { framed: Some((framed, 0)), gaps, rest: None, is_retained });
    }
    let (mut taken, mut end) = (0_u32, 0);
    let part = if is_retained { Part::Retained } else { Part::Messages };
    for (span, message) in delivered_messages(&delivery, part).flatten() {
        if u64::from(taken) >= allowance {
            break;
        }
        if !is_retained && let Ok(fields) = Fields::scan(message) {
            note(&mut filling.lacking, fields.vbucket, Offset(fields.offset).plus(1));
        }
        taken += 1;
        end = (span.start + span.len) as usize;
    }
    let rest = (end < delivery.len()).then(|| delivery.slice(end..));
    let framed = (taken > 0).then(|| {
        let mut framed = Vec::with_capacity(frame::PREFIX_LEN + end);
        framed.extend_from_slice(&frame::prefix(end));
        #[expect(clippy::indexing_slicing, reason = "the scan found a message that ends there")]
        framed.extend_from_slice(&delivery[..end]);
        (Bytes::from(framed), taken)
    });
    Some(Taken { framed, gaps: Vec::new(), rest, is_retained })
}

/// The first byte of an encoded delivery that holds messages: the tag of field 1, length-delimited.
const TAG_MESSAGES: u8 = 1 << 3 | 2;

fn is_messages(delivery: &Bytes) -> bool {
    delivery.first() == Some(&TAG_MESSAGES)
}

fn start_of(starts: &mut [v1::Cursor], vbucket: u32) -> Option<&mut v1::Cursor> {
    let at = starts.binary_search_by_key(&vbucket, |start| start.vbucket).ok()?;
    starts.get_mut(at)
}

fn note(lacking: &mut BTreeMap<VBucketId, Range>, vbucket: u32, next: Offset) {
    let known = u16::try_from(vbucket).ok().and_then(|vbucket| lacking.get_mut(&VBucketId(vbucket)));
    if let Some(range) = known {
        range.from = Some(range.from.map_or(next, |from| from.max(next)));
    }
}
