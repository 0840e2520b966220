//! Passes the deliveries of a consumer group's subscription to the group, and encodes the responses to its members.

use broky_group::{Assignment, Gap, Incoming};
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use broky_proto::v1::{self, ConsumeResponse, Delivery, Heartbeat};
use broky_proto::wire::scan_delivery;
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;

use super::coordinator::Running;
use crate::sim::frames::deframed;
use crate::sim::world::World;

/// The messages and gaps of one response to a member.
#[derive(Default)]
pub(super) struct Response {
    /// The encoded messages, each with its protobuf tag and length.
    messages: BytesMut,
    rest: ConsumeResponse,
}

impl Response {
    pub(super) fn push(&mut self, assigned: &Assignment) {
        self.messages.put_slice(&assigned.body);
        self.rest.attempts.push(assigned.attempt);
    }

    pub(super) fn push_gap(&mut self, vbucket: VBucketId, gap: Gap) {
        let (vbucket, from, to) = (u32::from(vbucket.0), gap.from.0, gap.to.0);
        self.rest.gaps.push(v1::Gap { vbucket, from, to, ..v1::Gap::default() });
    }

    /// Encodes the response as a gRPC frame. Sets the `heartbeat` field if the response has no messages.
    pub(super) fn into_frame(mut self) -> Bytes {
        self.rest.heartbeat = self.messages.is_empty().then(Heartbeat::default);
        let len = self.messages.len() + self.rest.encoded_len();
        let mut framed = BytesMut::with_capacity(PREFIX_LEN + len);
        framed.put_slice(&prefix(len));
        framed.put_slice(&self.messages);
        self.rest.encode(&mut framed).unwrap();
        framed.freeze()
    }
}

fn vbucket(number: u32) -> VBucketId {
    VBucketId(u16::try_from(number).unwrap())
}

impl World {
    /// Decodes a delivery that the coordinator has read from its subscription, and passes the content to the consumer
    /// group.
    pub(super) fn take_read(&mut self, group: usize, running: &mut Running, frame: Bytes) {
        let delivery = deframed(frame);
        let mut messages = Vec::new();
        let rest = scan_delivery(&delivery, |span, message, fields, _| {
            let len = span.len as usize;
            let start = span.start as usize - prost::length_delimiter_len(len) - 1;
            // Copy the bytes, because a slice would keep the node's whole block in memory.
            let body = Bytes::copy_from_slice(&delivery[start..span.start as usize + len]);
            let token = Token::of(fields.key_partition.of(message), fields.key.of(message));
            let (vbucket, offset) = (vbucket(fields.vbucket), Offset(fields.offset));
            messages.push(Incoming { vbucket, offset, token, stored_at: fields.ts_broker, body });
        });
        let rest = Delivery::decode(rest.unwrap().as_slice()).unwrap();
        for gap in &rest.gaps {
            let vbucket = vbucket(gap.vbucket);
            self.checks.groups.note_lost(group, vbucket, gap.from, gap.to);
            running.view.handle_gap(vbucket, gap.from, gap.to);
            running.group.handle_gap(vbucket, Offset(gap.from), Offset(gap.to));
        }
        for incoming in messages {
            if running.view.handle_message(&incoming) {
                self.checks.groups.note_skipped(group, incoming.vbucket, incoming.offset.0..incoming.offset.0 + 1);
            }
            running.group.handle_message(incoming);
        }
        for cursor in &rest.cursors {
            let vbucket = vbucket(cursor.vbucket);
            running.view.handle_cursor(vbucket, cursor.offset);
            running.group.handle_cursor(vbucket, Lineage(cursor.lineage), Offset(cursor.offset));
        }
    }
}
