//! The reader of protobuf primitives: bounds-checked, without allocation.
//!
//! It accepts only encodings that every standard decoder accepts. Decoders differ in the longest varint they read:
//!
//! | varint | C++ | upb (Python, Ruby, PHP) | Go, prost | protobuf.js 7 |
//! |---|---|---|---|---|
//! | tag, bytes | 5 | 5 | 10 | 5 |
//! | length, bytes | 5 | 5 (earlier: 10) | 10 | 5 |
//! | 32-bit value or bool, bytes | 10 | 10 | 10 | 1 to 5, or 10 |
//! | more than 64 bits | truncated | truncated | rejected | truncated |
//!
//! Sources: `parse_context.cc` and `upb/wire/reader.h` of protocolbuffers/protobuf, `protowire/wire.go` of protobuf-go,
//! `encoding/varint.rs` of prost, `src/reader.js` of protobuf.js.

use thiserror::Error;

/// Why bytes are not a valid encoded message. No message was stored. Do not retry: the same bytes fail again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum WireError {
    /// The value of a field exceeds the end of its message.
    #[error("truncated: a field reaches beyond the end of its message")]
    Truncated,
    /// A varint has more than ten bytes or more than 64 bits.
    #[error("a varint has more than 64 bits")]
    VarintOverflow,
    /// A tag, a length or a 32-bit value is encoded in more than five bytes, which some subscribers' decoders cannot
    /// read. As an exception, a 32-bit value may have exactly ten bytes.
    #[error("overlong: a varint of {0} bytes, where some decoders read 5 at the most")]
    Overlong(usize),
    /// A field number is zero or above 2^29 - 1.
    #[error("field number {0} is out of range")]
    FieldNumber(u64),
    /// A known field has a wrong wire type, or a field is a protobuf group, which broky does not support.
    #[error("field {field} has wire type {wire_type}")]
    WireType {
        /// The field's number.
        field: u32,
        /// The wire type in the message.
        wire_type: u8,
    },
    /// A header name is not UTF-8. Protobuf requires UTF-8 for strings.
    #[error("a header name is not UTF-8")]
    HeaderName,
    /// `uid` has neither 0 nor 20 bytes.
    #[error("uid has {0} bytes, not 20")]
    UidLength(usize),
    /// The message has 4 GiB or more, so its positions do not fit into 32 bits.
    #[error("a message of {0} bytes cannot be scanned")]
    TooLong(usize),
}

pub(super) const VARINT: u8 = 0;
pub(super) const FIXED64: u8 = 1;
pub(super) const LEN: u8 = 2;
pub(super) const FIXED32: u8 = 5;

const FIELD_NUMBER_MAX: u64 = (1 << 29) - 1;
/// The most bytes that this reader accepts in the varint of a tag, a length or a 32-bit value. Some protobuf decoders
/// read no more, so a longer varint could break subscribers. `varint32` has one exception: it also accepts exactly ten
/// bytes.
const SHORT_VARINT_BYTES_MAX: usize = 5;
/// The most bytes of any varint.
const VARINT_BYTES_MAX: usize = 10;

/// A cursor over encoded bytes.
pub(super) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    pub(super) fn position(&self) -> usize {
        self.at
    }

    pub(super) fn is_done(&self) -> bool {
        self.at >= self.bytes.len()
    }

    #[inline(always)]
    pub(super) fn varint(&mut self) -> Result<u64, WireError> {
        let (value, len) = match self.bytes.get(self.at..).unwrap_or_default() {
            [low @ ..0x80, ..] => (u64::from(*low), 1),
            [low, high @ ..0x80, ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, 2),
            rest => long_varint(rest)?,
        };
        self.at += len;
        Ok(value)
    }

    /// Skips the next tag if it is the one-byte tag of this field and wire type. `field` must be below 16.
    #[inline(always)]
    pub(super) fn take_tag(&mut self, field: u8, wire_type: u8) -> bool {
        if self.bytes.get(self.at) != Some(&(field << 3 | wire_type)) {
            return false;
        }
        self.at += 1;
        true
    }

    /// Reads the varint of a 32-bit or bool field. Accepts one to five bytes, or exactly ten: protobuf encodes a
    /// negative int32 in ten bytes. The result can exceed 32 bits, so the caller must truncate it for a 32-bit field.
    #[inline(always)]
    pub(super) fn varint32(&mut self) -> Result<u64, WireError> {
        let start = self.at;
        let value = self.varint()?;
        match self.at - start {
            VARINT_BYTES_MAX => Ok(value),
            len => check_short(len).map(|()| value),
        }
    }

    /// The next field's number and wire type.
    #[inline(always)]
    pub(super) fn tag(&mut self) -> Result<(u32, u8), WireError> {
        let start = self.at;
        let tag = self.varint()?;
        let number = tag >> 3;
        if number == 0 || number > FIELD_NUMBER_MAX {
            return Err(WireError::FieldNumber(number));
        }
        check_short(self.at - start)?;
        // Both casts are lossless: the field number is below 2^29, and the wire type has three bits.
        #[expect(clippy::cast_possible_truncation, reason = "bounded on the lines above")]
        Ok((number as u32, (tag & 7) as u8))
    }

    #[inline]
    pub(super) fn fixed32(&mut self) -> Result<u32, WireError> {
        let bytes = self.bytes.get(self.at..).and_then(|rest| rest.first_chunk::<4>()).ok_or(WireError::Truncated)?;
        self.at += 4;
        Ok(u32::from_le_bytes(*bytes))
    }

    #[inline]
    pub(super) fn fixed64(&mut self) -> Result<u64, WireError> {
        let bytes = self.bytes.get(self.at..).and_then(|rest| rest.first_chunk::<8>()).ok_or(WireError::Truncated)?;
        self.at += 8;
        Ok(u64::from_le_bytes(*bytes))
    }

    /// The bytes of a length-delimited field.
    #[inline(always)]
    pub(super) fn delimited(&mut self) -> Result<&'a [u8], WireError> {
        let start = self.at;
        let len = usize::try_from(self.varint()?).map_err(|_| WireError::Truncated)?;
        let end = self.at.checked_add(len).ok_or(WireError::Truncated)?;
        let value = self.bytes.get(self.at..end).ok_or(WireError::Truncated)?;
        check_short(self.at - start)?;
        self.at = end;
        Ok(value)
    }

    /// Skips the value of an unknown field.
    pub(super) fn skip(&mut self, field: u32, wire_type: u8) -> Result<(), WireError> {
        match wire_type {
            VARINT => self.varint().map(drop),
            FIXED64 => self.fixed64().map(drop),
            LEN => self.delimited().map(drop),
            FIXED32 => self.fixed32().map(drop),
            _ => Err(WireError::WireType { field, wire_type }),
        }
    }
}

/// The length-delimited fields of an encoded message, in their order and with their repeats. Ends at invalid bytes.
pub fn delimited_fields(message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    let mut reader = Reader::new(message);
    std::iter::from_fn(
        #[inline(always)]
        move || {
            loop {
                match reader.tag().ok()? {
                    (field, LEN) => return Some((field, reader.delimited().ok()?)),
                    (field, wire_type) => reader.skip(field, wire_type).ok()?,
                }
            }
        },
    )
}

/// The varint at the start of `bytes`, and its length. The function takes no `&mut Reader`, so that the compiler can
/// keep the caller's `Reader` in registers.
pub(super) fn long_varint(bytes: &[u8]) -> Result<(u64, usize), WireError> {
    let mut value = 0_u64;
    for at in 0..VARINT_BYTES_MAX {
        let byte = *bytes.get(at).ok_or(WireError::Truncated)?;
        let bits = u64::from(byte & 0x7f);
        if at == VARINT_BYTES_MAX - 1 && bits > 1 {
            return Err(WireError::VarintOverflow);
        }
        value |= bits << (7 * at);
        if byte < 0x80 {
            return Ok((value, at + 1));
        }
    }
    Err(WireError::VarintOverflow)
}

/// Rejects a varint of `len` bytes if some standard protobuf decoders cannot read it.
#[inline]
fn check_short(len: usize) -> Result<(), WireError> {
    if len <= SHORT_VARINT_BYTES_MAX { Ok(()) } else { Err(WireError::Overlong(len)) }
}

/// Checks that a known field has the wire type of its definition.
#[inline]
pub(super) fn expect_type(field: u32, wire_type: u8, expected: u8) -> Result<(), WireError> {
    if wire_type == expected { Ok(()) } else { Err(WireError::WireType { field, wire_type }) }
}
