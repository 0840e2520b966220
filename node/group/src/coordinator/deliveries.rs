//! Passes the deliveries of a consumer group's subscription to the group, and encodes the responses to its members.

use std::collections::BTreeMap;

use broky_proto::error::Refusal;
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use broky_proto::limits::{BACKLOG_OVERHEAD_BYTES, COUNTED_GAP_MAX, DELIVERY_BYTES_MAX};
use broky_proto::v1::{self, ConsumeResponse, Delivery, ErrorCode, GapReason};
use broky_proto::wire::{Fields, Terms, stored_messages};
use broky_records::scan_frame;
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;

use super::Step;
use super::context::Context;
use crate::group::Group;
use crate::jobs::Incoming;
use crate::options::WhenFull;
use crate::outbox::Assignment;
use crate::progress::Set;
use crate::record::Gap;

/// The messages of a group are copied into shared buffers of at most this size; a longer message has its own buffer. An
/// unacknowledged message keeps its whole buffer in memory, so the buffers are small.
const COPY_BYTES: usize = 1 << 10;

/// A message in a delivery.
struct Found {
    vbucket: VBucketId,
    offset: Offset,
    token: Token,
    stored_at: i64,
    expires_at: Option<i64>,
    has_terms: bool,
    /// `start..end` is the range of the message in the delivery, including its protobuf tag and length.
    start: usize,
    end: usize,
}

/// The content of a delivery.
pub(super) struct Taken {
    /// The size of the messages, as a backlog counts it.
    pub(super) bytes: usize,
    /// The vbuckets with a cursor.
    pub(super) cursors: Set,
    /// Whether the cursors are at the end of the log. The history from another node begins with cursors too.
    pub(super) is_at_end: bool,
}

/// Passes the messages, gaps and cursors of a delivery to the group. `framed` includes the gRPC prefix.
///
/// # Errors
/// The delivery is invalid, which is a bug of this node. Or the node has evicted messages that another one may have pinned: a new
/// subscription asks that node.
pub(super) fn take_delivery(cx: &mut Context<'_>, group: &mut Group, framed: Bytes) -> Result<Taken, Refusal> {
    let mut messages = Vec::new();
    let mut skipped = BTreeMap::new();
    let rest: Delivery = scan_frame(&framed, |range, message, fields| {
        if group.skips(fields.key.of(message)) {
            skipped.insert(vbucket(fields.vbucket), Offset(fields.offset));
            return;
        }
        if fields.has_terms
            && Terms::of(message, &fields).restored(message).is_some_and(|it| it.group != cx.site.name.as_str())
        {
            return;
        }
        messages.push(Found {
            vbucket: vbucket(fields.vbucket),
            offset: Offset(fields.offset),
            token: Token::of(fields.key_partition.of(message), fields.key.of(message)),
            stored_at: fields.ts_broker,
            expires_at: fields.expires_at(),
            has_terms: fields.has_terms,
            start: range.start,
            end: range.end,
        });
    })?;
    if group.options().when_full() == WhenFull::Reject && rest.gaps.iter().any(|gap| gap.reason() == GapReason::Slow) {
        return Err(Refusal::new(
            ErrorCode::SlowSubscriber,
            "this node has evicted messages that the group has not read",
        ));
    }
    for gap in rest.gaps {
        group.handle_gap(vbucket(gap.vbucket), Offset(gap.from), Offset(gap.to));
        cx.observe(Step::Gap(vbucket(gap.vbucket), Offset(gap.from)..Offset(gap.to)), group);
    }
    let bytes = messages.iter().map(|found| found.end - found.start + BACKLOG_OVERHEAD_BYTES).sum();
    let mut taken = Taken { bytes, cursors: Set::default(), is_at_end: rest.heartbeat.is_some() };
    take_messages(cx, group, &framed, &messages);
    skipped.into_iter().for_each(|(vbucket, offset)| group.pass(vbucket, offset));
    for cursor in rest.cursors {
        taken.cursors.insert(vbucket(cursor.vbucket));
        group.handle_cursor(vbucket(cursor.vbucket), Lineage(cursor.lineage), Offset(cursor.offset));
        cx.observe(Step::Cursor(vbucket(cursor.vbucket), Offset(cursor.offset)), group);
    }
    Ok(taken)
}

/// The start positions in the first delivery of a subscription.
///
/// # Errors
/// The delivery is invalid, which is a bug of this node.
pub(super) fn start_positions(framed: &[u8]) -> Result<BTreeMap<VBucketId, (Lineage, Offset)>, Refusal> {
    let delivery: Delivery = scan_frame(framed, |_, _, _| {})?;
    let position = |cursor: v1::Cursor| (vbucket(cursor.vbucket), (Lineage(cursor.lineage), Offset(cursor.offset)));
    Ok(delivery.cursors.into_iter().map(position).collect())
}

/// Passes messages to the group. The group can keep them for long, so they are copied: a slice of the delivery would
/// keep a whole block in memory.
fn take_messages(cx: &mut Context<'_>, group: &mut Group, delivery: &[u8], mut messages: &[Found]) {
    while !messages.is_empty() {
        let mut copy = BytesMut::new();
        let mut count = 0;
        for Found { start, end, .. } in messages {
            if count > 0 && copy.len() + end - start > COPY_BYTES {
                break;
            }
            copy.extend_from_slice(delivery.get(*start..*end).unwrap_or_default());
            count += 1;
        }
        let (copied, later) = messages.split_at(count);
        let mut copy = copy.freeze();
        for &Found { vbucket, offset, token, stored_at, expires_at, has_terms, start, end } in copied {
            let incoming = Incoming { vbucket, offset, token, stored_at, has_terms, body: copy.split_to(end - start) };
            cx.observe(Step::Message(&incoming), group);
            group.handle_message(incoming);
            expires_at.into_iter().for_each(|cluster_ns| group.set_expiry(vbucket, offset, cluster_ns));
        }
        messages = later;
    }
}

/// When the time to live of a stored message ends, on the cluster clock.
pub(super) fn expires_at(stored: &[u8]) -> Option<i64> {
    Fields::scan(stored_messages(stored).next()?.ok()?.1).ok()?.expires_at()
}

/// The rest of a stored message's time to live, rounded up to milliseconds. 0 for a message without one.
fn ttl_left_ms(stored: &[u8], cluster_ns: i64) -> u32 {
    let left_ns = expires_at(stored).map_or(0, |end| end.saturating_sub(cluster_ns).max(0).unsigned_abs());
    u32::try_from(left_ns.div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

/// Converts a vbucket number from a delivery. This node has encoded the delivery itself, so the number always fits.
fn vbucket(number: u32) -> VBucketId {
    VBucketId(u16::try_from(number).unwrap_or(u16::MAX))
}

/// Collects the messages and gaps that one `Group::flush` assigns to a member, so that the member gets them in one
/// response.
#[derive(Default)]
pub(super) struct Response {
    /// Each message with its tag and length, as in a block.
    messages: Vec<Bytes>,
    bytes: usize,
    attempts: Vec<u32>,
    retried: Vec<u32>,
    gaps: Vec<v1::Gap>,
    recalled: Vec<v1::MessagePlace>,
}

impl Response {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.gaps.is_empty() && self.recalled.is_empty()
    }

    /// Whether a message of this size fits into the response. The first message always fits.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.messages.is_empty() || self.bytes + bytes <= DELIVERY_BYTES_MAX
    }

    pub(super) fn push(&mut self, Assignment { body: message, attempt, is_retried, .. }: Assignment) {
        if is_retried {
            self.retried.extend(u32::try_from(self.messages.len()));
        }
        self.bytes += message.len();
        self.messages.push(message);
        self.attempts.push(attempt);
    }

    pub(super) fn push_recall(&mut self, vbucket: VBucketId, offset: Offset) {
        self.recalled.push(v1::MessagePlace { vbucket: vbucket.0.into(), offset: offset.0 });
    }

    pub(super) fn push_gap(&mut self, vbucket: VBucketId, lineage: Lineage, gap: Gap) {
        self.gaps.push(encode_gap(vbucket, lineage, gap));
    }

    /// Empties the response, and returns it as a framed `ConsumeResponse`. `cluster_ns` is the cluster clock, if any
    /// message may have a time to live.
    pub(super) fn take(&mut self, cluster_ns: Option<i64>) -> Bytes {
        let mut attempts = std::mem::take(&mut self.attempts);
        if attempts.iter().all(|attempt| *attempt == 1) {
            attempts.clear();
        }
        let left = |now| self.messages.iter().map(|message| ttl_left_ms(message, now)).collect();
        let rest = ConsumeResponse {
            ttl_left_ms: cluster_ns.map(left).unwrap_or_default(),
            recalled: std::mem::take(&mut self.recalled),
            retried: std::mem::take(&mut self.retried),
            attempts,
            gaps: std::mem::take(&mut self.gaps),
            ..ConsumeResponse::default()
        };
        let len = std::mem::take(&mut self.bytes) + rest.encoded_len();
        let mut framed = BytesMut::with_capacity(PREFIX_LEN + len);
        framed.put_slice(&prefix(len));
        self.messages.drain(..).for_each(|message| framed.put_slice(&message));
        // Encoding fails only when the buffer has no room, and this buffer has enough.
        let _ = rest.encode(&mut framed);
        framed.freeze()
    }
}

pub(super) fn encode_gap(vbucket: VBucketId, lineage: Lineage, gap: Gap) -> v1::Gap {
    // The group does not store the reason for a gap, so infer it from the gap's length. After the loss of all
    // replicas, a vbucket's offsets jump by at least `COUNTED_GAP_MAX`. A gap from eviction is always shorter.
    let is_lost = gap.messages >= COUNTED_GAP_MAX;
    let reason = if is_lost { GapReason::Lost } else { GapReason::Evicted }.into();
    let (from, to) = (gap.from.0, gap.to.0);
    v1::Gap { vbucket: u32::from(vbucket.0), lineage: lineage.0, from, to, reason }
}
