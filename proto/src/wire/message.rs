//! The fields of one encoded `Message`, found in place.

use std::sync::LazyLock;

use super::reader::{FIXED32, FIXED64, LEN, Reader, VARINT, WireError, expect_type};
use crate::limits::UID_BYTES;

/// An empty hasher to clone for each message. A clone is faster than `Hasher::new`, which detects the CPU's features on
/// each call.
static FRESH_HASHER: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);

/// A range of bytes inside a message.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Span {
    /// Distance from the message's first byte, in bytes.
    pub start: u32,
    /// Length in bytes.
    pub len: u32,
}

impl Span {
    /// The bytes of `message` in this range. Empty when the range is not inside `message`.
    #[inline]
    #[must_use]
    pub fn of(self, message: &[u8]) -> &[u8] {
        let start = self.start as usize;
        message.get(start..start + self.len as usize).unwrap_or_default()
    }
}

/// The fields of one encoded `Message`. Absent fields have their default.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Fields {
    /// Field 1: the bytes that determine the vbucket. If the field is empty, the key determines it.
    pub key_partition: Span,
    /// Field 2: the key, which subscribers match with patterns.
    pub key: Span,
    /// Field 3: the client's data.
    pub payload: Span,
    /// Field 4: the timestamp that the producer set, in Unix nanoseconds.
    pub ts_producer: i64,
    /// Field 5: the unique id that a client can give the message. Empty or 20 bytes.
    pub uid: Span,
    /// Field 6: the number of headers. Decode the whole message to get the headers.
    pub headers: u32,
    /// Field 7: whether the message becomes the retained value of its key.
    pub retain: bool,
    /// Field 8: the time to live in milliseconds. 0 for no limit.
    pub ttl_ms: u32,
    /// Field 11: the checksum that the broker assigned.
    pub crc32: u32,
    /// Field 12: when the leader stored the message, in Unix nanoseconds.
    pub ts_broker: i64,
    /// Field 10: when the leader stored a message with a time to live, a delay or `evictable`, on the cluster clock. Equals
    /// `ts_broker` for other messages, and when a node of version 0.3.0 or older has stored the message.
    pub ts_cluster: i64,
    /// Field 13: the epoch of the leader that stored the message.
    pub epoch: u64,
    /// Field 14: the message's vbucket.
    pub vbucket: u32,
    /// Field 15: the message's offset in its vbucket.
    pub offset: u64,
    /// Whether the message has any of the fields 16 to 22, or 24: see [`Terms`](super::Terms).
    pub has_terms: bool,
}

impl Fields {
    /// When the message expires, on the cluster clock. `None` for a message without a time to live.
    #[must_use]
    pub fn expires_at(&self) -> Option<i64> {
        (self.ttl_ms > 0).then(|| self.ts_cluster.saturating_add(i64::from(self.ttl_ms) * 1_000_000))
    }

    /// Whether the message's time to live has passed.
    #[must_use]
    pub fn is_expired(&self, cluster_ns: i64) -> bool {
        self.expires_at().is_some_and(|at| at < cluster_ns)
    }

    /// Finds and validates every field of an encoded `Message`. As in protobuf, the last value of a field wins.
    ///
    /// # Errors
    /// The first violation; see [`WireError`].
    #[inline]
    pub fn scan(message: &[u8]) -> Result<Self, WireError> {
        if u32::try_from(message.len()).is_err() {
            return Err(WireError::TooLong(message.len()));
        }
        let mut fields = Self::default();
        let mut reader = Reader::new(message);
        fields.read_usual(&mut reader)?;
        if reader.is_done() { Ok(fields) } else { fields.read_rest(reader) }
    }

    /// The fast path of the scan: reads the common fields, if they appear in ascending field order. Encoders write them
    /// in this order, and testing for one expected tag is much faster than decoding any tag.
    #[inline(always)]
    fn read_usual(&mut self, reader: &mut Reader<'_>) -> Result<(), WireError> {
        self.read_if_next(1, LEN, reader)?;
        self.read_if_next(2, LEN, reader)?;
        self.read_if_next(3, LEN, reader)?;
        self.read_if_next(4, FIXED64, reader)?;
        self.read_if_next(11, FIXED32, reader)?;
        self.read_if_next(12, FIXED64, reader)?;
        self.read_if_next(13, VARINT, reader)?;
        self.read_if_next(14, VARINT, reader)?;
        self.read_if_next(15, FIXED64, reader)
    }

    #[inline(always)]
    fn read_if_next(&mut self, field: u8, wire_type: u8, reader: &mut Reader<'_>) -> Result<(), WireError> {
        if reader.take_tag(field, wire_type) { self.read(field.into(), wire_type, reader) } else { Ok(()) }
    }

    fn read_rest(mut self, mut reader: Reader<'_>) -> Result<Self, WireError> {
        while !reader.is_done() {
            let (field, wire_type) = reader.tag()?;
            self.read(field, wire_type, &mut reader)?;
        }
        match self.uid.len as usize {
            0 | UID_BYTES => Ok(self),
            other => Err(WireError::UidLength(other)),
        }
    }

    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "protobuf defines a uint32 as the low half of its varint")]
    fn read(&mut self, field: u32, wire_type: u8, reader: &mut Reader<'_>) -> Result<(), WireError> {
        match field {
            1 => self.key_partition = span(field, wire_type, reader)?,
            2 => self.key = span(field, wire_type, reader)?,
            3 => self.payload = span(field, wire_type, reader)?,
            4 => self.ts_producer = fixed64(field, wire_type, reader)?.cast_signed(),
            5 => self.uid = span(field, wire_type, reader)?,
            6 => {
                expect_type(field, wire_type, LEN)?;
                check_header(reader.delimited()?)?;
                self.headers += 1;
            }
            7 => self.retain = varint32(field, wire_type, reader)? != 0,
            8 => self.ttl_ms = varint32(field, wire_type, reader)? as u32,
            // Saved messages can have a client's field 10 of any type, so another type must not be an error.
            10 if wire_type == FIXED64 => self.ts_cluster = reader.fixed64()?.cast_signed(),
            11 => {
                expect_type(field, wire_type, FIXED32)?;
                self.crc32 = reader.fixed32()?;
            }
            // Leaders of all versions append field 12 to the client's bytes. So a client's field 10 never counts.
            12 => {
                self.ts_broker = fixed64(field, wire_type, reader)?.cast_signed();
                self.ts_cluster = self.ts_broker;
            }
            13 => self.epoch = varint(field, wire_type, reader)?,
            14 => self.vbucket = varint32(field, wire_type, reader)? as u32,
            15 => self.offset = fixed64(field, wire_type, reader)?,
            16..=22 | 24 => {
                self.has_terms = true;
                reader.skip(field, wire_type)?;
            }
            _ => reader.skip(field, wire_type)?,
        }
        Ok(())
    }

    /// The CRC-32 that the broker assigns. It covers key_partition, key and payload of `message`, in this order.
    #[inline]
    #[must_use]
    pub fn checksum(&self, message: &[u8]) -> u32 {
        self.token_and_checksum(message).1
    }

    /// The message's token and its checksum, in one pass. The token is the CRC-32 of key_partition, or of the key if
    /// key_partition is empty. The checksum continues this CRC over the remaining key and payload bytes.
    #[inline]
    #[must_use]
    pub fn token_and_checksum(&self, message: &[u8]) -> (u32, u32) {
        let (first, second) =
            if self.key_partition.len > 0 { (self.key_partition, self.key) } else { (self.key, Span::default()) };
        let mut crc = FRESH_HASHER.clone();
        crc.update(first.of(message));
        let token = crc.clone().finalize();
        if second.len > 0 {
            crc.update(second.of(message));
        }
        crc.update(self.payload.of(message));
        (token, crc.finalize())
    }
}

#[inline(always)]
pub(super) fn span(field: u32, wire_type: u8, reader: &mut Reader<'_>) -> Result<Span, WireError> {
    expect_type(field, wire_type, LEN)?;
    let len = reader.delimited()?.len();
    // Both casts are lossless, because `Fields::scan` rejects messages longer than `u32::MAX` bytes.
    #[expect(clippy::cast_possible_truncation, reason = "positions inside a message of at most u32::MAX bytes")]
    Ok(Span { start: (reader.position() - len) as u32, len: len as u32 })
}

#[inline]
pub(super) fn fixed64(field: u32, wire_type: u8, reader: &mut Reader<'_>) -> Result<u64, WireError> {
    expect_type(field, wire_type, FIXED64)?;
    reader.fixed64()
}

#[inline(always)]
pub(super) fn varint(field: u32, wire_type: u8, reader: &mut Reader<'_>) -> Result<u64, WireError> {
    expect_type(field, wire_type, VARINT)?;
    reader.varint()
}

#[inline(always)]
pub(super) fn varint32(field: u32, wire_type: u8, reader: &mut Reader<'_>) -> Result<u64, WireError> {
    expect_type(field, wire_type, VARINT)?;
    reader.varint32()
}

/// Validates a `map<string, bytes>` entry: field 1 is the name, field 2 the value.
fn check_header(entry: &[u8]) -> Result<(), WireError> {
    let mut reader = Reader::new(entry);
    while !reader.is_done() {
        let (field, wire_type) = reader.tag()?;
        match field {
            1 => {
                expect_type(field, wire_type, LEN)?;
                std::str::from_utf8(reader.delimited()?).map_err(|_| WireError::HeaderName)?;
            }
            2 => {
                expect_type(field, wire_type, LEN)?;
                reader.delimited()?;
            }
            _ => reader.skip(field, wire_type)?,
        }
    }
    Ok(())
}
