//! Passes the deliveries of a consumer group's subscription to the group, and encodes the responses to its members.

use std::collections::BTreeMap;
use std::rc::Rc;

use broky_group::{Group, GroupName, Incoming, Options};
use broky_proto::error::Refusal;
use broky_proto::frame::{Deframer, PREFIX_LEN, prefix};
use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use broky_proto::limits::{BACKLOG_OVERHEAD_BYTES, COUNTED_GAP_MAX, DELIVERY_BYTES_MAX};
use broky_proto::v1::{self, ConsumeResponse, Delivery, ErrorCode, GapReason, Open};
use broky_proto::wire::{Fields, scan_delivery, stored_messages};
use broky_shard::ReaderId;
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;

use crate::worker::Worker;

/// The messages of a group are copied into shared buffers of at most this size; a longer message has its own buffer. An
/// unacknowledged message keeps its whole buffer in memory, so the buffers are small.
const COPY_BYTES: usize = 1 << 10;

/// The subscription from which a consumer group gets the messages for its members.
pub(super) struct Source {
    worker: Rc<Worker>,
    id: ReaderId,
}

impl Source {
    pub(super) fn open(
        worker: &Rc<Worker>,
        group: &GroupName,
        options: &Options,
        start: v1::start::Start,
    ) -> Result<Self, Refusal> {
        let open = Open {
            patterns: options.patterns().to_vec(),
            key_partitions: options.key_partitions().to_vec(),
            start: Some(v1::Start { start: Some(start) }),
            name: format!("group {group}"),
            ..Open::default()
        };
        Ok(Self { worker: worker.clone(), id: worker.open_subscription(None, open, "")? })
    }

    /// Opens a subscription that resumes at the group's read position in each vbucket.
    pub(super) fn resume(worker: &Rc<Worker>, name: &GroupName, group: &Group) -> Result<Self, Refusal> {
        let cursor = |(vbucket, lineage, offset): (VBucketId, Lineage, Offset)| v1::Cursor {
            vbucket: u32::from(vbucket.0),
            lineage: lineage.0,
            offset: offset.0,
            epoch: 0,
        };
        let cluster_id = worker.shard.read().config().cluster.0.to_vec().into();
        let cursors = group.positions().map(cursor).collect();
        let resume = v1::Resume { cluster_id, cursors, ..v1::Resume::default() };
        Self::open(worker, name, group.options(), v1::start::Start::Resume(resume))
    }

    pub(super) fn id(&self) -> ReaderId {
        self.id
    }

    /// The next delivery, with its gRPC prefix. It includes expired messages, because the group must settle them too.
    ///
    /// # Errors
    /// The subscription has ended. Open another one.
    pub(super) async fn next(&self) -> Result<Bytes, Refusal> {
        let next = std::future::poll_fn(|cx| self.worker.poll_subscription(self.id, cx)).await;
        next.unwrap_or_else(|| Err(Refusal::new(ErrorCode::Unspecified, "the subscription has ended")))
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.worker.close_subscription(self.id);
    }
}

/// The messages of a delivery.
#[derive(Default)]
pub(super) struct Taken {
    /// Whether any of the messages has a time to live.
    pub(super) has_ttl: bool,
    /// The size of the messages, as a backlog counts it.
    pub(super) bytes: usize,
}

/// A message in a delivery.
struct Found {
    vbucket: VBucketId,
    offset: Offset,
    token: Token,
    stored_at: i64,
    /// `start..end` is the range of the message in the delivery, including its protobuf tag and length.
    start: usize,
    end: usize,
}

/// Passes the messages, gaps and cursors of a delivery to the group. `framed` includes the gRPC prefix.
///
/// # Errors
/// The delivery is invalid, which is a bug of this node.
pub(super) fn take_delivery(group: &mut Group, framed: Bytes) -> Result<Taken, Refusal> {
    let invalid = |error: String| Refusal::new(ErrorCode::Unspecified, format!("an invalid delivery: {error}"));
    let mut deframer = Deframer::new(usize::MAX);
    deframer.push(framed);
    let mut taken = Taken::default();
    while let Some(delivery) = deframer.next_message().map_err(|error| invalid(error.to_string()))? {
        let mut messages = Vec::new();
        let rest = scan_delivery(&delivery, |span, message, fields, _| {
            let len = span.len as usize;
            taken.has_ttl |= fields.ttl_ms > 0;
            messages.push(Found {
                vbucket: vbucket(fields.vbucket),
                offset: Offset(fields.offset),
                token: Token::of(fields.key_partition.of(message), fields.key.of(message)),
                stored_at: fields.ts_broker,
                start: span.start as usize - prost::length_delimiter_len(len) - 1,
                end: span.start as usize + len,
            });
        });
        let rest = rest.map_err(|error| invalid(error.to_string()))?;
        let rest = Delivery::decode(rest.as_slice()).map_err(|error| invalid(error.to_string()))?;
        for gap in rest.gaps {
            group.handle_gap(vbucket(gap.vbucket), Offset(gap.from), Offset(gap.to));
        }
        taken.bytes += messages.iter().map(|found| found.end - found.start + BACKLOG_OVERHEAD_BYTES).sum::<usize>();
        take_messages(group, &delivery, &messages);
        for cursor in rest.cursors {
            group.handle_cursor(vbucket(cursor.vbucket), Lineage(cursor.lineage), Offset(cursor.offset));
        }
    }
    Ok(taken)
}

/// The start positions in the first delivery of a subscription.
///
/// # Errors
/// The delivery is invalid, which is a bug of this node.
pub(super) fn start_positions(framed: &[u8]) -> Result<BTreeMap<VBucketId, (Lineage, Offset)>, Refusal> {
    let delivery = Delivery::decode(framed.get(PREFIX_LEN..).unwrap_or_default());
    let delivery =
        delivery.map_err(|error| Refusal::new(ErrorCode::Unspecified, format!("an invalid delivery: {error}")))?;
    let position = |cursor: v1::Cursor| (vbucket(cursor.vbucket), (Lineage(cursor.lineage), Offset(cursor.offset)));
    Ok(delivery.cursors.into_iter().map(position).collect())
}

/// Passes messages to the group. The group can keep them for long, so they are copied: a slice of the delivery would
/// keep a whole block in memory.
fn take_messages(group: &mut Group, delivery: &[u8], mut messages: &[Found]) {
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
        for &Found { vbucket, offset, token, stored_at, start, end } in copied {
            let body = copy.split_to(end - start);
            group.handle_message(Incoming { vbucket, offset, token, stored_at, body });
        }
        messages = later;
    }
}

/// Whether the time to live of a message has passed.
pub(super) fn is_expired(stored: &[u8], now_unix_ns: i64) -> bool {
    let message = stored_messages(stored).next().and_then(Result::ok);
    message
        .and_then(|(_, message)| Fields::scan(message).ok())
        .is_some_and(|fields| broky_delivery::is_expired(&fields, now_unix_ns))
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
    gaps: Vec<v1::Gap>,
}

impl Response {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.gaps.is_empty()
    }

    /// Whether a message of this size fits into the response. The first message always fits.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.messages.is_empty() || self.bytes + bytes <= DELIVERY_BYTES_MAX
    }

    pub(super) fn push(&mut self, message: Bytes, attempt: u32) {
        self.bytes += message.len();
        self.messages.push(message);
        self.attempts.push(attempt);
    }

    pub(super) fn push_gap(&mut self, vbucket: VBucketId, lineage: Lineage, gap: broky_group::Gap) {
        // The group does not store the reason for a gap, so infer it from the gap's length. After the loss of all
        // replicas, a vbucket's offsets jump by at least `COUNTED_GAP_MAX`. A gap from eviction is always shorter.
        let is_lost = gap.messages >= COUNTED_GAP_MAX;
        let reason = if is_lost { GapReason::Lost } else { GapReason::Evicted }.into();
        let (from, to) = (gap.from.0, gap.to.0);
        self.gaps.push(v1::Gap { vbucket: u32::from(vbucket.0), lineage: lineage.0, from, to, reason });
    }

    /// Removes all messages and gaps, and returns them as a framed `ConsumeResponse`.
    pub(super) fn take(&mut self) -> Bytes {
        let mut attempts = std::mem::take(&mut self.attempts);
        if attempts.iter().all(|attempt| *attempt == 1) {
            attempts.clear();
        }
        let rest = ConsumeResponse { attempts, gaps: std::mem::take(&mut self.gaps), ..ConsumeResponse::default() };
        let len = std::mem::take(&mut self.bytes) + rest.encoded_len();
        let mut framed = BytesMut::with_capacity(PREFIX_LEN + len);
        framed.put_slice(&prefix(len));
        self.messages.drain(..).for_each(|message| framed.put_slice(&message));
        // Encoding fails only when the buffer has no room, and this buffer has enough.
        let _ = rest.encode(&mut framed);
        framed.freeze()
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Epoch;
    use broky_proto::wire::{Stored, append_stored};

    use super::*;

    fn stored(offset: u64, payload: Vec<u8>) -> Bytes {
        let message = v1::Message { key: "k".into(), payload: payload.into(), ..v1::Message::default() };
        let assigned =
            Stored { crc32: 0, ts_broker: 0, epoch: Epoch(1), vbucket: VBucketId(3), offset: Offset(offset) };
        let mut block = BytesMut::new();
        append_stored(&mut block, &message.encode_to_vec(), &assigned);
        block.freeze()
    }

    #[test]
    fn messages_of_a_delivery_reach_a_member_unchanged() {
        let bodies: Vec<_> =
            (0..50_u8).map(|offset| stored(offset.into(), vec![7; 97 * usize::from(offset)])).collect();
        let delivery = [bodies.concat(), Delivery { has_latest: true, ..Delivery::default() }.encode_to_vec()].concat();
        let framed = [prefix(delivery.len()).as_slice(), &delivery].concat();
        let mut group = Group::new(broky_group::Clock::default(), Epoch(1), Options::default());
        let join = broky_group::Join {
            id: broky_group::MemberId(1),
            name: String::new(),
            weight: 1,
            credit: 100,
            options: broky_group::Stated::default(),
            held: Vec::new(),
            confirms_gaps: false,
        };
        group.join(broky_proto::time::Timestamp(1), join).unwrap();
        take_delivery(&mut group, framed.into()).unwrap();
        let mut out = broky_group::Outbox::default();
        group.flush(broky_proto::time::Timestamp(1), &mut out);
        let mut response = Response::default();
        out.assignments.into_iter().for_each(|it| response.push(it.body, it.attempt + 1));
        let framed = response.take();
        let sent = ConsumeResponse::decode(framed.get(PREFIX_LEN..).unwrap()).unwrap();
        assert_eq!(framed.get(..PREFIX_LEN).unwrap(), prefix(framed.len() - PREFIX_LEN));
        let expected = Delivery::decode(bodies.concat().as_slice()).unwrap();
        assert_eq!((sent.messages, sent.attempts), (expected.messages, vec![2; 50]));
        assert!(response.is_empty());
    }
}
