//! Encodes the messages, recalls and gaps that a member gets in one response.

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::limits::{COUNTED_GAP_MAX, DELIVERY_BYTES_MAX};
use broky_proto::v1::{self, ConsumeResponse, GapReason};
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;

use crate::coordinator::reading::expires_at;
use crate::outbox::Assignment;
use crate::record::Gap;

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

/// The rest of a stored message's time to live, rounded up to milliseconds. 0 for a message without one.
fn ttl_left_ms(stored: &[u8], cluster_ns: i64) -> u32 {
    let left_ns = expires_at(stored).map_or(0, |end| end.saturating_sub(cluster_ns).max(0).unsigned_abs());
    u32::try_from(left_ns.div_ceil(1_000_000)).unwrap_or(u32::MAX)
}
