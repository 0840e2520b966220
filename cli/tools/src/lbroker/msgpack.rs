//! Reads msgpack from a buffer that may end in the middle of a value.
//!
//! [`Cursor::value`] returns a whole value in its shortest encoding, which the original lbroker also sends to
//! subscribers. Most clients already use this encoding, and then the result is a slice of the buffer. [`Partial`]
//! remembers how far an incomplete value was read. So when more bytes arrive, the parser does not start over.
//!
//! No length field of the input causes an allocation. The parser tracks nested values with counters, without recursion.

use std::borrow::Cow;

use rmp::{Marker, encode};

use super::fault::Fault;

/// Maximum nesting depth of arrays and maps in a value. Subscribers must be able to decode the value, and common
/// msgpack libraries reject 1,024 levels. The limit leaves room for the `[topic, value]` array around the value.
const DEPTH_MAX: usize = 1_000;

/// Why no value was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Stop {
    /// The buffer ends in the middle of the value. At least this many bytes are missing.
    Incomplete(usize),
    /// The bytes are wrong, and more bytes cannot change that.
    Fault(Fault),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// A scalar value, or the header of an array or a map.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Token<'a> {
    /// Nil, a boolean or a float. These have one encoding.
    Fixed,
    Unsigned(u64),
    Negative(i64),
    Text(&'a [u8]),
    Binary(&'a [u8]),
    Extension(i8, &'a [u8]),
    Array(u32),
    /// A map with this number of entries.
    Map(u32),
}

impl Token<'_> {
    /// Number of elements of an array, or of keys and values of a map.
    fn children(self) -> u64 {
        match self {
            Self::Array(len) => len.into(),
            Self::Map(len) => u64::from(len) * 2,
            Self::Fixed
            | Self::Unsigned(_)
            | Self::Negative(_)
            | Self::Text(_)
            | Self::Binary(_)
            | Self::Extension(..) => 0,
        }
    }

    /// Appends the shortest encoding of this token to `out`. `raw` is its encoding in the input.
    ///
    /// A string that is not valid UTF-8 becomes binary data, as in the original lbroker. The msgpack libraries of many
    /// subscribers would reject it as a string.
    fn write(self, raw: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        // The conversion cannot fail, because msgpack's length fields have at most 32 bits.
        let len = |data: &[u8]| u32::try_from(data.len()).unwrap_or(u32::MAX);
        let (is_written, data): (bool, &[u8]) = match self {
            Self::Fixed => (true, raw),
            Self::Unsigned(value) => (encode::write_uint(out, value).is_ok(), &[]),
            Self::Negative(value) => (encode::write_sint(out, value).is_ok(), &[]),
            Self::Text(data) if std::str::from_utf8(data).is_ok() => {
                (encode::write_str_len(out, len(data)).is_ok(), data)
            }
            Self::Text(data) | Self::Binary(data) => (encode::write_bin_len(out, len(data)).is_ok(), data),
            Self::Extension(kind, data) => (encode::write_ext_meta(out, len(data), kind).is_ok(), data),
            Self::Array(len) => (encode::write_array_len(out, len).is_ok(), &[]),
            Self::Map(len) => (encode::write_map_len(out, len).is_ok(), &[]),
        };
        debug_assert!(is_written, "writing to a vector cannot fail");
        out.extend_from_slice(data);
        debug_assert!(out.len() - start <= raw.len() + 1, "only a text that becomes binary data can grow");
    }

    /// Whether an encoding of this length is the shortest one.
    fn is_shortest(self, len: usize) -> bool {
        let shortest = match self {
            Self::Fixed => len,
            Self::Unsigned(0..0x80) | Self::Negative(-32..) => 1,
            Self::Unsigned(0x80..0x100) | Self::Negative(-0x80..-32) => 2,
            Self::Unsigned(0x100..0x1_0000) | Self::Negative(-0x8000..-0x80) => 3,
            Self::Unsigned(0x1_0000..0x1_0000_0000) | Self::Negative(-0x8000_0000..-0x8000) => 5,
            Self::Unsigned(_) | Self::Negative(_) => 9,
            Self::Text(data) if std::str::from_utf8(data).is_err() => return false,
            Self::Text(data) if data.len() < 32 => 1 + data.len(),
            Self::Text(data) | Self::Binary(data) => long_header(data.len()) + data.len(),
            Self::Extension(_, data) if matches!(data.len(), 1 | 2 | 4 | 8 | 16) => 2 + data.len(),
            Self::Extension(_, data) => long_header(data.len()) + 1 + data.len(),
            Self::Array(0..16) | Self::Map(0..16) => 1,
            Self::Array(16..0x1_0000) | Self::Map(16..0x1_0000) => 3,
            Self::Array(_) | Self::Map(_) => 5,
        };
        len == shortest
    }
}

/// Size of the header for `len` bytes of data: msgpack's type byte, and the shortest length field.
fn long_header(len: usize) -> usize {
    match len {
        0..0x100 => 2,
        0x100..0x1_0000 => 3,
        _ => 5,
    }
}

/// A position in the input.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a> {
    /// The bytes after the position.
    pub(super) rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Reads a scalar value, or the header of an array or a map.
    #[inline]
    pub(super) fn token(&mut self) -> Result<Token<'a>, Stop> {
        let [marker] = self.array()?;
        Ok(match Marker::from_u8(marker) {
            Marker::Null | Marker::True | Marker::False => Token::Fixed,
            Marker::F32 => self.take(4).map(|_| Token::Fixed)?,
            Marker::F64 => self.take(8).map(|_| Token::Fixed)?,
            Marker::FixPos(value) => Token::Unsigned(value.into()),
            Marker::U8 => Token::Unsigned(u8::from_be_bytes(self.array()?).into()),
            Marker::U16 => Token::Unsigned(u16::from_be_bytes(self.array()?).into()),
            Marker::U32 => Token::Unsigned(u32::from_be_bytes(self.array()?).into()),
            Marker::U64 => Token::Unsigned(u64::from_be_bytes(self.array()?)),
            Marker::FixNeg(value) => signed(value.into()),
            Marker::I8 => signed(i8::from_be_bytes(self.array()?).into()),
            Marker::I16 => signed(i16::from_be_bytes(self.array()?).into()),
            Marker::I32 => signed(i32::from_be_bytes(self.array()?).into()),
            Marker::I64 => signed(i64::from_be_bytes(self.array()?)),
            Marker::FixStr(len) => Token::Text(self.take(len.into())?),
            Marker::Str8 => self.len8().and_then(|len| self.take(len)).map(Token::Text)?,
            Marker::Str16 => self.len16().and_then(|len| self.take(len)).map(Token::Text)?,
            Marker::Str32 => self.len32().and_then(|len| self.take(len)).map(Token::Text)?,
            Marker::Bin8 => self.len8().and_then(|len| self.take(len)).map(Token::Binary)?,
            Marker::Bin16 => self.len16().and_then(|len| self.take(len)).map(Token::Binary)?,
            Marker::Bin32 => self.len32().and_then(|len| self.take(len)).map(Token::Binary)?,
            Marker::FixExt1 => self.extension(1)?,
            Marker::FixExt2 => self.extension(2)?,
            Marker::FixExt4 => self.extension(4)?,
            Marker::FixExt8 => self.extension(8)?,
            Marker::FixExt16 => self.extension(16)?,
            Marker::Ext8 => self.len8().and_then(|len| self.extension(len))?,
            Marker::Ext16 => self.len16().and_then(|len| self.extension(len))?,
            Marker::Ext32 => self.len32().and_then(|len| self.extension(len))?,
            Marker::FixArray(len) => Token::Array(len.into()),
            Marker::Array16 => Token::Array(u16::from_be_bytes(self.array()?).into()),
            Marker::Array32 => Token::Array(u32::from_be_bytes(self.array()?)),
            Marker::FixMap(len) => Token::Map(len.into()),
            Marker::Map16 => Token::Map(u16::from_be_bytes(self.array()?).into()),
            Marker::Map32 => Token::Map(u32::from_be_bytes(self.array()?)),
            Marker::Reserved => return Err(Fault::ReservedByte.into()),
        })
    }

    /// Reads a whole value, with everything in it. Returns its shortest encoding.
    pub(super) fn value(&mut self) -> Result<Cow<'a, [u8]>, Stop> {
        let all = self.rest;
        let mut nesting = Nesting::default();
        let mut rewritten: Option<Vec<u8>> = None;
        loop {
            let before = self.rest;
            let token = self.token()?;
            let (raw, _) = before.split_at(before.len() - self.rest.len());
            // A non-negative number must get an unsigned encoding, as in the original lbroker. `is_shortest` alone
            // would miss some cases, because it only compares lengths: 65536 takes five bytes as `int32` and as
            // `uint32`.
            let is_signed = matches!((raw, token), ([0xd0..=0xd3, ..], Token::Unsigned(_)));
            if rewritten.is_some() || is_signed || !token.is_shortest(raw.len()) {
                let (same, _) = all.split_at(all.len() - before.len());
                token.write(raw, rewritten.get_or_insert_with(|| same.to_vec()));
            }
            if nesting.handle_value(token.children())? {
                let (value, _) = all.split_at(all.len() - self.rest.len());
                return Ok(rewritten.map_or(Cow::Borrowed(value), Cow::Owned));
            }
        }
    }

    /// Advances past a whole value. Returns a cursor at the start of that value.
    pub(super) fn skip(&mut self) -> Result<Self, Stop> {
        let start = *self;
        let mut nesting = Nesting::default();
        while !nesting.handle_value(self.token()?.children())? {}
        Ok(start)
    }

    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], Stop> {
        let Some((taken, rest)) = self.rest.split_at_checked(len) else {
            return Err(Stop::Incomplete(len - self.rest.len()));
        };
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    fn array<const LEN: usize>(&mut self) -> Result<[u8; LEN], Stop> {
        let Some((taken, rest)) = self.rest.split_first_chunk() else {
            return Err(Stop::Incomplete(LEN - self.rest.len()));
        };
        self.rest = rest;
        Ok(*taken)
    }

    fn len8(&mut self) -> Result<usize, Stop> {
        self.array().map(|bytes| u8::from_be_bytes(bytes).into())
    }

    fn len16(&mut self) -> Result<usize, Stop> {
        self.array().map(|bytes| u16::from_be_bytes(bytes).into())
    }

    fn len32(&mut self) -> Result<usize, Stop> {
        self.array().map(|bytes| usize::try_from(u32::from_be_bytes(bytes)).unwrap_or(usize::MAX))
    }

    fn extension(&mut self, len: usize) -> Result<Token<'a>, Stop> {
        let kind = i8::from_be_bytes(self.array()?);
        Ok(Token::Extension(kind, self.take(len)?))
    }
}

fn signed(value: i64) -> Token<'static> {
    u64::try_from(value).map_or(Token::Negative(value), Token::Unsigned)
}

/// The arrays and maps that the parser has entered and not yet finished.
#[derive(Clone, Debug)]
struct Nesting {
    /// Number of values still to read in the innermost array or map.
    missing: u64,
    /// The value of `missing` for each enclosing level, the outermost first.
    outer: Vec<u64>,
}

impl Default for Nesting {
    fn default() -> Self {
        Self { missing: 1, outer: Vec::new() }
    }
}

impl Nesting {
    /// Records that the parser has read a scalar, or the header of an array or map with `children` values. Returns
    /// whether the outermost value is complete.
    #[inline]
    fn handle_value(&mut self, children: u64) -> Result<bool, Fault> {
        self.missing -= 1;
        if children > 0 {
            if self.outer.len() == DEPTH_MAX {
                return Err(Fault::TooDeep { depth_max: DEPTH_MAX });
            }
            self.outer.push(std::mem::replace(&mut self.missing, children));
        }
        while self.missing == 0 {
            let Some(outer) = self.outer.pop() else { return Ok(true) };
            self.missing = outer;
        }
        Ok(false)
    }
}

/// How far an incomplete value was read.
#[derive(Clone, Default, Debug)]
pub(super) struct Partial {
    read: usize,
    nesting: Nesting,
}

impl Partial {
    /// Resumes parsing where the previous call stopped. `bytes` must start at the first byte of the value. Returns
    /// `None` when the value is complete, and otherwise the minimum number of missing bytes.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> Result<Option<usize>, Fault> {
        let mut cursor = Cursor::new(bytes.get(self.read..).unwrap_or_default());
        loop {
            let token = match cursor.token() {
                Ok(token) => token,
                Err(Stop::Incomplete(missing)) => return Ok(Some(missing)),
                Err(Stop::Fault(fault)) => return Err(fault),
            };
            self.read = bytes.len() - cursor.rest.len();
            if self.nesting.handle_value(token.children())? {
                return Ok(None);
            }
        }
    }
}

#[cfg(test)]
#[path = "msgpack_tests.rs"]
mod tests;
