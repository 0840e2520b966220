//! Passes the deliveries of a consumer group's subscription to the group.

use std::collections::BTreeMap;

use broky_proto::error::Refusal;
use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::v1::{self, Delivery, ErrorCode, GapReason};
use broky_proto::wire::{Fields, Terms, stored_messages};
use broky_records::scan_frame;
use bytes::{Bytes, BytesMut};

use crate::coordinator::driver::{Context, Step};
use crate::group::Group;
use crate::jobs::Incoming;
use crate::options::WhenFull;
use crate::progress::Set;

/// The messages of a group are copied into shared buffers of at most this size; a longer message has its own buffer. An
/// unacknowledged message keeps its whole buffer in memory, so the buffers are small.
const COPY_BYTES: usize = 1 << 10;

/// A message in a delivery.
struct FoundMessage {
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
pub(crate) struct DeliverySummary {
    /// The size of the messages, as a backlog counts it.
    pub(crate) bytes: usize,
    /// The vbuckets with a cursor.
    pub(crate) cursors: Set,
    /// Whether the cursors are at the end of the log. The history from another node begins with cursors too.
    pub(crate) is_at_end: bool,
}

/// Passes the messages, gaps and cursors of a delivery to the group. `framed` includes the gRPC prefix.
///
/// # Errors
/// The delivery is invalid, which is a bug of this node. Or the node has evicted messages that another one may have pinned: a new
/// subscription asks that node.
pub(crate) fn take_delivery(
    cx: &mut Context<'_>,
    group: &mut Group,
    framed: Bytes,
) -> Result<DeliverySummary, Refusal> {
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
        messages.push(FoundMessage {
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
    let mut summary = DeliverySummary { bytes, cursors: Set::default(), is_at_end: rest.heartbeat.is_some() };
    take_messages(cx, group, &framed, &messages);
    skipped.into_iter().for_each(|(vbucket, offset)| group.pass(vbucket, offset));
    for cursor in rest.cursors {
        summary.cursors.insert(vbucket(cursor.vbucket));
        group.handle_cursor(vbucket(cursor.vbucket), Lineage(cursor.lineage), Offset(cursor.offset));
        cx.observe(Step::Cursor(vbucket(cursor.vbucket), Offset(cursor.offset)), group);
    }
    Ok(summary)
}

/// The start positions in the first delivery of a subscription.
///
/// # Errors
/// The delivery is invalid, which is a bug of this node.
pub(crate) fn start_positions(framed: &[u8]) -> Result<BTreeMap<VBucketId, (Lineage, Offset)>, Refusal> {
    let delivery: Delivery = scan_frame(framed, |_, _, _| {})?;
    let position = |cursor: v1::Cursor| (vbucket(cursor.vbucket), (Lineage(cursor.lineage), Offset(cursor.offset)));
    Ok(delivery.cursors.into_iter().map(position).collect())
}

/// Passes messages to the group. The group can keep them for long, so they are copied: a slice of the delivery would
/// keep a whole block in memory.
fn take_messages(cx: &mut Context<'_>, group: &mut Group, delivery: &[u8], mut messages: &[FoundMessage]) {
    while !messages.is_empty() {
        let mut copy = BytesMut::new();
        let mut count = 0;
        for FoundMessage { start, end, .. } in messages {
            if count > 0 && copy.len() + end - start > COPY_BYTES {
                break;
            }
            copy.extend_from_slice(delivery.get(*start..*end).unwrap_or_default());
            count += 1;
        }
        let (copied, later) = messages.split_at(count);
        let mut copy = copy.freeze();
        for &FoundMessage { vbucket, offset, token, stored_at, expires_at, has_terms, start, end } in copied {
            let incoming = Incoming { vbucket, offset, token, stored_at, has_terms, body: copy.split_to(end - start) };
            cx.observe(Step::Message(&incoming), group);
            group.handle_message(incoming);
            expires_at.into_iter().for_each(|cluster_ns| group.set_expiry(vbucket, offset, cluster_ns));
        }
        messages = later;
    }
}

/// When the time to live of a stored message ends, on the cluster clock.
pub(crate) fn expires_at(stored: &[u8]) -> Option<i64> {
    Fields::scan(stored_messages(stored).next()?.ok()?.1).ok()?.expires_at()
}

/// Converts a vbucket number from a delivery. This node has encoded the delivery itself, so the number always fits.
fn vbucket(number: u32) -> VBucketId {
    VBucketId(u16::try_from(number).unwrap_or(u16::MAX))
}
