//! gRPC's length-prefixed framing: one byte of flags, four bytes of length, the message.
//!
//! [`Deframer`] joins the chunks of an HTTP/2 body into messages. When a message arrives in one chunk, it is returned
//! as a slice of that chunk, without a copy. Only a message that is spread over several chunks is copied. The announced
//! length is checked against a limit before any byte is kept. Memory grows with the received bytes, never with the
//! announced length.
//!
//! Source: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

/// The length of the prefix of each message.
pub const PREFIX_LEN: usize = 5;

/// Why a body is not a sequence of gRPC messages. The stream cannot be read further.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum FrameError {
    /// The flag byte is not 0. Compressed messages are not supported.
    #[error("compression flag {0}: messages must not be compressed")]
    Compressed(u8),
    /// The announced length exceeds the limit.
    #[error("a message of {len} bytes was announced; the limit is {max}")]
    TooLarge {
        /// The announced length, in bytes.
        len: usize,
        /// The maximum length of a message, in bytes.
        max: usize,
    },
    /// The body ended inside a message.
    #[error("the stream ended inside a message: {0} bytes of it had arrived")]
    Truncated(usize),
}

/// The prefix of a message of `len` bytes.
///
/// # Panics
/// When `len` exceeds 4 GiB. broky never builds such a message.
#[must_use]
pub fn prefix(len: usize) -> [u8; PREFIX_LEN] {
    #[expect(clippy::expect_used, reason = "a message of 4 GiB is a bug of ours")]
    let len = u32::try_from(len).expect("a message is below 4 GiB");
    let [a, b, c, d] = len.to_be_bytes();
    [0, a, b, c, d]
}

/// Encodes `message` with its prefix.
#[must_use]
pub fn encode(message: &impl prost::Message) -> Bytes {
    let len = message.encoded_len();
    let mut out = Vec::with_capacity(PREFIX_LEN + len);
    out.put_slice(&prefix(len));
    // `encode` would compute the length again.
    message.encode_raw(&mut out);
    out.into()
}

/// Encodes the header of a gRPC message that ends with a payload of `len` bytes. The caller sends the payload directly
/// after the header, so the payload is never copied.
///
/// The header consists of:
///
/// 1. the gRPC prefix
/// 2. the tag `outer` and a length, which start a nested message
/// 3. the fields of `meta`, inside the nested message
/// 4. the tag `inner` and `len`, which start the last field of the nested message: the payload
///
/// `outer` and `inner` must be one-byte protobuf tags of length-delimited fields.
#[must_use]
pub fn encode_head(outer: u8, meta: &impl prost::Message, inner: u8, len: usize) -> Bytes {
    let meta_len = meta.encoded_len();
    let inner_len = meta_len + 1 + prost::length_delimiter_len(len) + len;
    let outer_len = 1 + prost::length_delimiter_len(inner_len) + inner_len;
    // prost writes single bytes, which costs a call each with `BytesMut`.
    let mut out = Vec::with_capacity(PREFIX_LEN + outer_len - len);
    out.put_slice(&prefix(outer_len));
    out.put_u8(outer);
    // Encoding fails only when the buffer has no room, and this buffer has enough.
    let _ = prost::encode_length_delimiter(inner_len, &mut out);
    // `encode` would compute the length again.
    meta.encode_raw(&mut out);
    out.put_u8(inner);
    let _ = prost::encode_length_delimiter(len, &mut out);
    out.into()
}

/// Merges several encoded messages into one. For example, two `Delivery` messages with the entries `[a, b]` and `[c]`
/// become one with `[a, b, c]`. No decoding is necessary, because protobuf decoders read concatenated messages as one.
///
/// Each item of `framed` is one message with its gRPC prefix, and so is the result.
#[must_use]
pub fn join(framed: &[Bytes]) -> Bytes {
    let bodies = || framed.iter().map(|message| message.get(PREFIX_LEN..).unwrap_or_default());
    let len = bodies().map(<[u8]>::len).sum();
    let mut out = BytesMut::with_capacity(PREFIX_LEN + len);
    out.put_slice(&prefix(len));
    bodies().for_each(|body| out.put_slice(body));
    out.freeze()
}

/// Tag of the filler that [`fill_up`] adds: field 2047, length-delimited. No message defines this field, so decoders
/// skip it.
const FILLER_TAG: [u8; 2] = [0xfa, 0x7f];

/// Pads `framed` to `len` or `len - 1` bytes. `framed` holds one or more messages with their prefixes. Some HTTP/2
/// libraries treat many small frames as an attack, so the broker sends longer ones.
///
/// The added bytes are a *filler*: a field in the last message that decoders skip. The shortest filler has three bytes.
/// If even that would exceed `len`, `framed` stays unchanged.
#[must_use]
pub fn fill_up(framed: Bytes, len: usize) -> Bytes {
    let missing = len.saturating_sub(framed.len());
    let Some(filler) = missing.checked_sub(FILLER_TAG.len() + 1) else { return framed };
    // A filler of 128 bytes or more needs a two-byte length field. Shorten the filler by one byte to stay within `len`.
    let filler = if filler < 0x80 { filler } else { filler - 1 };
    let (before, last) = framed.split_at(last_message(&framed));
    let body = last.get(PREFIX_LEN..).unwrap_or_default();
    let mut out = BytesMut::with_capacity(len);
    out.put_slice(before);
    out.put_slice(&prefix(body.len() + FILLER_TAG.len() + prost::length_delimiter_len(filler) + filler));
    out.put_slice(body);
    out.put_slice(&FILLER_TAG);
    // Encoding fails only when the buffer has no room, and this buffer grows.
    let _ = prost::encode_length_delimiter(filler, &mut out);
    out.put_bytes(0, filler);
    out.freeze()
}

/// The index in `framed` at which the prefix of the last message starts.
fn last_message(framed: &[u8]) -> usize {
    let mut start = 0;
    while let Some(&[_, a, b, c, d]) = framed.get(start..).and_then(|rest| rest.first_chunk::<PREFIX_LEN>()) {
        let end = start + PREFIX_LEN + u32::from_be_bytes([a, b, c, d]) as usize;
        if end >= framed.len() {
            break;
        }
        start = end;
    }
    start
}

/// Splits the chunks of an HTTP/2 body into the messages that they contain.
#[derive(Debug)]
pub struct Deframer {
    message_bytes_max: usize,
    /// Received bytes that [`Deframer::next_message`] has not returned yet.
    chunk: Bytes,
    /// The first bytes of a message that spans several chunks, gRPC prefix included. While `partial` holds bytes,
    /// `chunk` is empty.
    partial: BytesMut,
}

impl Deframer {
    /// Creates a deframer that rejects messages of more than `message_bytes_max` bytes.
    #[must_use]
    pub fn new(message_bytes_max: usize) -> Self {
        Self { message_bytes_max, chunk: Bytes::new(), partial: BytesMut::new() }
    }

    /// Adds the next chunk of the body. Before you add another chunk, call [`Deframer::next_message`] until it returns
    /// `None`.
    pub fn push(&mut self, chunk: Bytes) {
        if self.partial.is_empty() && self.chunk.is_empty() {
            self.chunk = chunk;
        } else {
            self.spill();
            self.partial.extend_from_slice(&chunk);
        }
    }

    /// The next complete message. `None` when more bytes must arrive first.
    ///
    /// # Errors
    /// See [`FrameError`]. The deframer cannot be used after an error.
    #[inline]
    pub fn next_message(&mut self) -> Result<Option<Bytes>, FrameError> {
        match (self.partial.is_empty(), self.chunk.is_empty()) {
            (true, true) => Ok(None),
            (true, false) => self.next_in_chunk(),
            (false, _) => self.next_in_partial(),
        }
    }

    fn next_in_partial(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(len) = self.message_len(&self.partial)? else { return Ok(None) };
        let whole = PREFIX_LEN + len;
        if self.partial.len() < whole {
            return Ok(None);
        }
        let mut joined = self.partial.split().freeze();
        self.chunk = joined.split_off(whole);
        joined.advance(PREFIX_LEN);
        Ok(Some(joined))
    }

    fn next_in_chunk(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(len) = self.message_len(&self.chunk)? else {
            self.spill();
            return Ok(None);
        };
        if self.chunk.len() < PREFIX_LEN + len {
            self.spill();
            return Ok(None);
        }
        self.chunk.advance(PREFIX_LEN);
        Ok(Some(self.chunk.split_to(len)))
    }

    /// Checks that the body ended between two messages.
    ///
    /// # Errors
    /// [`FrameError::Truncated`] when it ended inside a message.
    pub fn finish(&self) -> Result<(), FrameError> {
        match self.buffered() {
            0 => Ok(()),
            left => Err(FrameError::Truncated(left)),
        }
    }

    /// The number of bytes kept for a message that is not complete.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.partial.len() + self.chunk.len()
    }

    /// Stops sharing memory with the returned messages. Otherwise the deframer keeps that memory for the next message.
    pub fn release(&mut self) {
        self.partial = BytesMut::from(&self.partial[..]);
        self.chunk = Bytes::copy_from_slice(&self.chunk);
    }

    fn spill(&mut self) {
        let chunk = std::mem::take(&mut self.chunk);
        self.partial.extend_from_slice(&chunk);
    }

    fn message_len(&self, bytes: &[u8]) -> Result<Option<usize>, FrameError> {
        let Some(&[flag, a, b, c, d]) = bytes.first_chunk::<PREFIX_LEN>() else { return Ok(None) };
        if flag != 0 {
            return Err(FrameError::Compressed(flag));
        }
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if len > self.message_bytes_max {
            return Err(FrameError::TooLarge { len, max: self.message_bytes_max });
        }
        Ok(Some(len))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::v1;

    fn framed(messages: &[&[u8]]) -> Vec<u8> {
        messages.iter().flat_map(|message| [&prefix(message.len())[..], message].concat()).collect()
    }

    #[test]
    fn joined_deliveries_hold_the_messages_of_all() {
        let delivery = |keys: &[&'static str]| {
            let message =
                |key: &&'static str| v1::Message { key: Bytes::from_static(key.as_bytes()), ..Default::default() };
            v1::Delivery { messages: keys.iter().map(message).collect(), ..Default::default() }
        };
        let parts = [encode(&delivery(&["a", "b"])), encode(&delivery(&[])), encode(&delivery(&["c"]))];
        assert_eq!(join(&parts), encode(&delivery(&["a", "b", "c"])));
    }

    #[test]
    fn filled_up_messages_decode_to_the_same() {
        let response = |count: u32| {
            let reason = "x".repeat(count as usize);
            v1::PushResponse {
                outcomes: vec![v1::Outcome { count, reason, ..Default::default() }],
                ..Default::default()
            }
        };
        for (count, len) in (0..300).flat_map(|count| [(count, 127), (count, 255)]) {
            let plain = [encode(&response(1)), encode(&response(count))].concat();
            let filled = fill_up(Bytes::from(plain.clone()), len);
            assert!(plain.len() + 2 >= len || (len - 1..=len).contains(&filled.len()), "{} of {len}", filled.len());
            let mut deframer = Deframer::new(1024);
            deframer.push(filled);
            for count in [1, count] {
                let message = deframer.next_message().unwrap().unwrap();
                assert_eq!(v1::PushResponse::decode(message), Ok(response(count)));
            }
            deframer.finish().unwrap();
        }
    }

    #[test]
    fn any_split_gives_the_same_messages() {
        let messages: [&[u8]; 4] = [b"", b"a", b"hello world", b""];
        let body = framed(&messages);
        for step in 1..=body.len() {
            let mut deframer = Deframer::new(64);
            let mut got = Vec::new();
            for chunk in body.chunks(step) {
                deframer.push(Bytes::copy_from_slice(chunk));
                while let Some(message) = deframer.next_message().unwrap() {
                    got.push(message);
                }
            }
            assert_eq!(got, messages, "chunks of {step}");
            deframer.finish().unwrap();
        }
    }

    #[test]
    fn whole_message_is_not_copied() {
        let chunk = Bytes::from(framed(&[b"hello"]));
        let mut deframer = Deframer::new(64);
        deframer.push(chunk.clone());
        let message = deframer.next_message().unwrap().unwrap();
        assert_eq!(message.as_ptr(), chunk[PREFIX_LEN..].as_ptr());
    }

    #[test]
    fn announced_length_over_the_limit_is_refused_before_it_arrives() {
        let mut deframer = Deframer::new(4);
        deframer.push(Bytes::copy_from_slice(&prefix(5)));
        assert_eq!(deframer.next_message(), Err(FrameError::TooLarge { len: 5, max: 4 }));
    }

    #[test]
    fn compression_is_refused() {
        for flag in [1, 2, 255] {
            let mut deframer = Deframer::new(4);
            deframer.push(Bytes::copy_from_slice(&[flag, 0, 0, 0, 0]));
            assert_eq!(deframer.next_message(), Err(FrameError::Compressed(flag)));
        }
    }

    #[test]
    fn end_inside_a_message_is_an_error() {
        let mut deframer = Deframer::new(4);
        deframer.push(Bytes::copy_from_slice(&prefix(3)));
        assert_eq!(deframer.next_message(), Ok(None));
        assert_eq!(deframer.finish(), Err(FrameError::Truncated(PREFIX_LEN)));
    }
}
