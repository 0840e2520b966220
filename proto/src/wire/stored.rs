//! Stored messages: a client's bytes, followed by the broker-assigned fields. Blocks, replication and deliveries all
//! use this form.

use bytes::BytesMut;

use super::message::{Fields, Span};
use super::reader::{LEN, Reader, WireError, expect_type};
use crate::id::{Epoch, Offset, VBucketId};

const TAG_MESSAGES: u8 = 1 << 3 | LEN;
const TAG_TS_CLUSTER: u8 = 10 << 3 | 1;
const TAG_CRC32: u8 = 11 << 3 | 5;
const TAG_TS_BROKER: u8 = 12 << 3 | 1;
const TAG_EPOCH: u8 = 13 << 3;
const TAG_VBUCKET: u8 = 14 << 3;
const TAG_OFFSET: u8 = 15 << 3 | 1;

/// Maximum size of the broker-assigned fields: crc32, ts_broker, epoch, vbucket and offset, each with its tag.
const ASSIGNED_MAX: usize = 5 + 9 + 11 + 4 + 9;
/// The most bytes that [`append_stored`] adds to a message below 4 GiB without a time to live: tag, length and
/// broker-assigned fields.
const OVERHEAD_MAX: usize = 1 + 5 + ASSIGNED_MAX;

/// The size of the additional field of a message with a time to live, with its tag.
pub const TS_CLUSTER_LEN: usize = 9;

/// The number of bytes of a varint.
#[inline]
pub(super) fn varint_len(value: u64) -> usize {
    let bits = 64 - (value | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

/// The fields that the broker assigns to a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stored {
    /// CRC-32 of key_partition, key and payload.
    pub crc32: u32,
    /// When the leader stored the message, in Unix nanoseconds.
    pub ts_broker: i64,
    /// The same moment on the cluster clock. Only a message with a time to live or a delay has it.
    pub ts_cluster: Option<i64>,
    /// Epoch of the leader that stores the message.
    pub epoch: Epoch,
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset in the log of its vbucket.
    pub offset: Offset,
}

/// The number of bytes that [`append_stored`] writes for a message of `message_len` bytes, tag and length included.
#[must_use]
pub fn stored_len(message_len: usize, stored: &Stored) -> usize {
    let body = message_len + assigned_len(stored);
    1 + varint_len(body as u64) + body
}

/// The most bytes [`append_stored`] can write for a message of `message_len` bytes. If the message may have a time to live,
/// pass [`Entry::len_to_store`](super::Entry::len_to_store).
#[inline]
#[must_use]
pub fn stored_len_max(message_len: usize) -> usize {
    message_len + OVERHEAD_MAX
}

#[inline]
fn assigned_len(stored: &Stored) -> usize {
    let ts_cluster_len = if stored.ts_cluster.is_some() { TS_CLUSTER_LEN } else { 0 };
    5 + 9 + ts_cluster_len + 1 + varint_len(stored.epoch.0) + 1 + varint_len(u64::from(stored.vbucket.0)) + 9
}

/// Appends a message of another block to `block`, with a new epoch and offset. Appends nothing unless [`append_stored`]
/// has written the message.
pub fn append_moved(block: &mut BytesMut, message: &[u8], epoch: Epoch, offset: Offset) {
    let Some((vbucket, _)) = stored_position(message) else { return };
    let Ok(fields) = Fields::scan(message) else { return };
    let position_len = |epoch: u64| 1 + varint_len(epoch) + 1 + varint_len(u64::from(vbucket.0)) + 9;
    let Some(kept) = message.len().checked_sub(position_len(fields.epoch)).and_then(|len| message.get(..len)) else {
        return;
    };
    put_varint(block, TAG_MESSAGES, (kept.len() + position_len(epoch.0)) as u64);
    block.extend_from_slice(kept);
    put_varint(block, TAG_EPOCH, epoch.0);
    put_varint(block, TAG_VBUCKET, u64::from(vbucket.0));
    put_fixed(block, TAG_OFFSET, offset.0.to_le_bytes());
}

/// Appends a client's encoded message to a block, followed by the broker-assigned fields.
///
/// Returns the range of the message in `block`, without its tag and length.
#[inline]
pub fn append_stored(block: &mut BytesMut, message: &[u8], stored: &Stored) -> Span {
    let body = message.len() + assigned_len(stored);
    put_varint(block, TAG_MESSAGES, body as u64);
    let start = block.len();
    block.extend_from_slice(message);
    put_fixed(block, TAG_CRC32, stored.crc32.to_le_bytes());
    put_fixed(block, TAG_TS_BROKER, stored.ts_broker.to_le_bytes());
    if let Some(ts_cluster) = stored.ts_cluster {
        put_fixed(block, TAG_TS_CLUSTER, ts_cluster.to_le_bytes());
    }
    put_varint(block, TAG_EPOCH, stored.epoch.0);
    put_varint(block, TAG_VBUCKET, u64::from(stored.vbucket.0));
    put_fixed(block, TAG_OFFSET, stored.offset.0.to_le_bytes());
    #[expect(clippy::cast_possible_truncation, reason = "a block holds one batch and is far below u32::MAX bytes")]
    Span { start: start as u32, len: body as u32 }
}

/// The vbucket and the offset of a message that [`append_stored`] has written. Reads only the message's last bytes, so
/// it is faster than a scan. `None` when the message does not end with these two fields.
#[inline]
#[must_use]
pub fn stored_position(message: &[u8]) -> Option<(VBucketId, Offset)> {
    let (rest, offset) = message.split_last_chunk()?;
    let vbucket = match *rest {
        [.., TAG_VBUCKET, low @ 0..0x80, TAG_OFFSET] => u16::from(low),
        [.., TAG_VBUCKET, low @ 0x80..=0xff, high @ 0..0x80, TAG_OFFSET] => {
            u16::from(low & 0x7f) | u16::from(high) << 7
        }
        [.., TAG_VBUCKET, low @ 0x80..=0xff, middle @ 0x80..=0xff, high @ 0..4, TAG_OFFSET] => {
            u16::from(low & 0x7f) | u16::from(middle & 0x7f) << 7 | u16::from(high) << 14
        }
        _ => return None,
    };
    Some((VBucketId(vbucket), Offset(u64::from_le_bytes(*offset))))
}

/// Appends a tag and up to eight bytes. `BYTES` is a constant, so that the compiler can copy without calling `memcpy`.
#[inline(always)]
#[expect(clippy::indexing_slicing, reason = "the callers pass at most eight bytes")]
fn put_fixed<const BYTES: usize>(block: &mut BytesMut, tag: u8, value: [u8; BYTES]) {
    let mut field = [tag; 9];
    field[1..=BYTES].copy_from_slice(&value);
    block.extend_from_slice(&field[..=BYTES]);
}

#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "seven bits at a time")]
fn put_varint(block: &mut BytesMut, tag: u8, value: u64) {
    match value {
        ..0x80 => put_fixed(block, tag, [value as u8]),
        0x80..0x4000 => put_fixed(block, tag, [value as u8 | 0x80, (value >> 7) as u8]),
        _ => put_long_varint(block, tag, value),
    }
}

#[expect(clippy::cast_possible_truncation, reason = "seven bits at a time")]
fn put_long_varint(block: &mut BytesMut, tag: u8, mut value: u64) {
    block.extend_from_slice(&[tag]);
    while value >= 0x80 {
        block.extend_from_slice(&[value as u8 | 0x80]);
        value >>= 7;
    }
    block.extend_from_slice(&[value as u8]);
}

/// Iterates over the messages of a block. Each item has a message's byte range in `block`, and the bytes in this range.
///
/// A block has the encoding of the repeated protobuf field `Delivery.messages`. At any other field, or at invalid
/// bytes, the iterator returns an error and ends.
pub fn stored_messages(block: &[u8]) -> impl Iterator<Item = Result<(Span, &[u8]), WireError>> {
    delivered_messages(block, Part::Messages)
}

/// Like [`stored_messages`], but `part` selects the protobuf field to read: the log messages or the retained values.
/// `delivery` must contain only this field. Any other field ends the iteration with an error.
pub fn delivered_messages(delivery: &[u8], part: Part) -> impl Iterator<Item = Result<(Span, &[u8]), WireError>> {
    let mut reader = Reader::new(delivery);
    let mut failed = false;
    std::iter::from_fn(move || {
        if failed || reader.is_done() {
            return None;
        }
        let next = next_message(&mut reader, part);
        failed = next.is_err();
        Some(next)
    })
}

#[inline]
fn next_message<'a>(reader: &mut Reader<'a>, part: Part) -> Result<(Span, &'a [u8]), WireError> {
    let (field, wire_type) = reader.tag()?;
    if field != part.field() {
        return Err(WireError::FieldNumber(u64::from(field)));
    }
    expect_type(field, wire_type, LEN)?;
    let message = reader.delimited()?;
    let start = reader.position() - message.len();
    let span = |value: usize| u32::try_from(value).map_err(|_| WireError::TooLong(value));
    Ok((Span { start: span(start)?, len: span(message.len())? }, message))
}

/// The part of a delivery that a message is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// `messages`: the next messages of the log.
    Messages,
    /// `retained`: the retained values at the start of a subscription.
    Retained,
}

impl Part {
    /// The number of the protobuf field that holds this part.
    #[inline]
    fn field(self) -> u32 {
        match self {
            Self::Messages => 1,
            Self::Retained => 6,
        }
    }
}

/// Scans an encoded `Delivery`. Passes the range, the bytes and the fields of each message to `on_message`. Returns all
/// other fields of the delivery in encoded form.
///
/// # Errors
/// The first encoding error in the delivery or in one of its messages.
pub fn scan_delivery<'a>(
    delivery: &'a [u8],
    mut on_message: impl FnMut(Span, &'a [u8], Fields, Part),
) -> Result<Vec<u8>, WireError> {
    let mut rest = Vec::new();
    let mut reader = Reader::new(delivery);
    while !reader.is_done() {
        let before = reader.position();
        let (field, wire_type) = reader.tag()?;
        let part = [Part::Messages, Part::Retained].into_iter().find(|part| part.field() == field);
        if let Some(part) = part {
            expect_type(field, wire_type, LEN)?;
            let message = reader.delimited()?;
            let start = reader.position() - message.len();
            let span = |value: usize| u32::try_from(value).map_err(|_| WireError::TooLong(value));
            on_message(Span { start: span(start)?, len: span(message.len())? }, message, Fields::scan(message)?, part);
        } else {
            reader.skip(field, wire_type)?;
            rest.extend_from_slice(delivery.get(before..reader.position()).unwrap_or_default());
        }
    }
    Ok(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_read_for_every_vbucket() {
        for vbucket in (0..=u16::MAX).map(VBucketId) {
            // The epoch and the offset have bytes that look like the tags.
            let (epoch, offset) = (Epoch(TAG_VBUCKET.into()), Offset(u64::from_le_bytes([TAG_OFFSET; 8])));
            let mut block = BytesMut::new();
            let span = append_stored(
                &mut block,
                b"",
                &Stored { crc32: 1, ts_broker: 1, ts_cluster: None, epoch, vbucket, offset },
            );
            assert_eq!(stored_position(span.of(&block)), Some((vbucket, offset)));
        }
        assert_eq!(stored_position(&[0; 30]), None);
    }

    /// Stores a message with a time to live of 1 ms and these further bytes. Returns when it expires.
    fn expiry(more: &[u8], ts_cluster: Option<i64>) -> Option<i64> {
        let message = [&[8 << 3, 1], more].concat();
        let stored =
            Stored { crc32: 1, ts_broker: 5, ts_cluster, epoch: Epoch(1), vbucket: VBucketId(2), offset: Offset(3) };
        let mut block = BytesMut::new();
        let span = append_stored(&mut block, &message, &stored);
        assert_eq!(block.len(), stored_len(message.len(), &stored));
        assert_eq!(stored_position(span.of(&block)), Some((stored.vbucket, stored.offset)));
        Fields::scan(span.of(&block)).unwrap().expires_at()
    }

    #[test]
    fn time_to_live_begins_at_the_cluster_clock_or_else_at_the_wall_clock() {
        assert_eq!((expiry(&[], Some(7)), expiry(&[], None)), (Some(1_000_007), Some(1_000_005)));
    }

    #[test]
    fn cluster_clock_of_a_client_is_ignored() {
        for forged in [&[TAG_TS_CLUSTER; 9][..], &[10 << 3, 1]] {
            assert_eq!((expiry(forged, Some(7)), expiry(forged, None)), (Some(1_000_007), Some(1_000_005)));
        }
    }

    #[test]
    fn stored_len_equals_the_appended_length() {
        for (epoch, vbucket, len) in [(1, 0, 0), (127, 127, 90), (128, 128, 100), (u64::MAX, u16::MAX, 20_000)] {
            let message = vec![0_u8; len];
            let stored = Stored {
                crc32: 1,
                ts_broker: -1,
                ts_cluster: None,
                epoch: Epoch(epoch),
                vbucket: VBucketId(vbucket),
                offset: Offset(u64::MAX),
            };
            let mut block = BytesMut::new();
            let span = append_stored(&mut block, &message, &stored);
            assert_eq!(block.len(), stored_len(len, &stored));
            assert!(block.len() <= stored_len_max(len));
            assert_eq!(span.start as usize + span.len as usize, block.len());
        }
    }
}
