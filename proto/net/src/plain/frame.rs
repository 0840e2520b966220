//! The frames of the plain framing, and their parser.
//!
//! A frame is one byte for its kind, three for the length of its payload, four for its stream, and the payload. Numbers are
//! big-endian.
//!
//! Payloads are slices of the parser's buffer, and keep that buffer in memory. So the buffer is at most twice as large as
//! the frame, or twice [`READ_BYTES_MAX`].

use bytes::buf::Limit;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use thiserror::Error;

pub(super) const HEADER_BYTES: usize = 8;
/// The longest payload of [`Kind::Data`]: 1 MiB.
pub(super) const DATA_BYTES_MAX: usize = 1 << 20;
/// The longest payload of all other kinds: 16 KiB.
pub(super) const OTHER_BYTES_MAX: usize = 16 << 10;
/// The room for a read of small frames doubles while the reads fill it.
const READ_BYTES_MIN: usize = 4 << 10;
pub(super) const READ_BYTES_MAX: usize = 32 << 10;

/// The meaning of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Bytes of a stream.
    Data = 0,
    /// Begins a stream. In a call, the payload has the path and the headers.
    Open = 1,
    /// Accepts a stream. In a call, the payload has the status and the headers.
    Head = 2,
    /// Ends the sender's side of a stream. The payload has the trailers.
    End = 3,
    /// Ends both sides of a stream. The payload is a text with the reason.
    Reset = 4,
    /// Allows more data on a stream. The payload is the number of bytes, in four bytes.
    Credit = 5,
    /// Asks for a [`Kind::Pong`].
    Ping = 6,
    /// Answers a [`Kind::Ping`].
    Pong = 7,
    /// From a server: open no more streams. From a client: it has opened its last one.
    Leave = 8,
    /// The last frame to a peer that has broken the protocol. The payload is a text with the reason.
    Fail = 9,
}

/// A received frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The meaning of the frame.
    pub kind: Kind,
    /// The number of its stream. 0 for a frame that concerns the connection.
    pub stream: u32,
    /// The bytes after the header.
    pub payload: Bytes,
}

/// How a peer has broken the plain framing. The connection ends; open another one.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Fault {
    /// The first byte of a frame is no [`Kind`].
    #[error("a frame has the unknown kind {0}")]
    Unknown(u8),
    /// The header announces too long a payload.
    #[error("a frame {0:?} announces {1} bytes; the limit is {max}", max = .0.bytes_max())]
    TooLarge(Kind, usize),
    /// The connection has ended after this many bytes of a frame.
    #[error("the connection ended after {0} bytes of a frame")]
    Truncated(usize),
    /// The payload does not have the form of its kind.
    #[error("a frame {0:?} is malformed")]
    Malformed(Kind),
    /// This side, or the state of this stream, does not allow the frame.
    #[error("a frame {0:?} is not allowed on stream {1}")]
    Unexpected(Kind, u32),
    /// The peer has sent data without credit.
    #[error("stream {0} exceeds its window")]
    BeyondWindow(u32),
    /// The streams of the connection hold more unread bytes than this limit.
    #[error("the streams hold more than {0} unread bytes")]
    Unread(usize),
    /// The peer keeps asking for answers, and does not read them.
    #[error("the peer does not read the answers to its frames")]
    NotReading,
}

/// Splits the bytes of a connection into frames.
#[derive(Debug)]
pub(super) struct Parser {
    buffer: BytesMut,
    /// The size of the allocation behind `buffer`.
    allocated_bytes: usize,
    read_bytes: usize,
    /// The length of the incomplete frame at the start of `buffer`. 0 while its header is incomplete.
    frame_bytes: usize,
}

impl Kind {
    const ALL: [Self; 10] = [
        Self::Data,
        Self::Open,
        Self::Head,
        Self::End,
        Self::Reset,
        Self::Credit,
        Self::Ping,
        Self::Pong,
        Self::Leave,
        Self::Fail,
    ];

    pub(super) fn bytes_max(self) -> usize {
        if self == Self::Data { DATA_BYTES_MAX } else { OTHER_BYTES_MAX }
    }
}

/// The header of a frame with a payload of `len` bytes.
pub(super) fn header(kind: Kind, stream: u32, len: usize) -> [u8; HEADER_BYTES] {
    assert!(len <= kind.bytes_max(), "a frame {kind:?} of {len} bytes is too large");
    (((kind as u64) << 56) | ((len as u64) << 32) | u64::from(stream)).to_be_bytes()
}

impl Parser {
    pub(super) fn new() -> Self {
        Self { buffer: BytesMut::new(), allocated_bytes: 0, read_bytes: READ_BYTES_MIN, frame_bytes: 0 }
    }

    /// The next complete frame. After `None`, read into [`Parser::room`].
    #[inline]
    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, Fault> {
        let Some(&[code, high, middle, low, a, b, c, d]) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let kind = *Kind::ALL.get(usize::from(code)).ok_or(Fault::Unknown(code))?;
        let len = u32::from_be_bytes([0, high, middle, low]) as usize;
        if len > kind.bytes_max() {
            return Err(Fault::TooLarge(kind, len));
        }
        if self.buffer.len() < HEADER_BYTES + len {
            self.frame_bytes = HEADER_BYTES + len;
            return Ok(None);
        }
        self.frame_bytes = 0;
        self.buffer.advance(HEADER_BYTES);
        Ok(Some(Frame { kind, stream: u32::from_be_bytes([a, b, c, d]), payload: self.buffer.split_to(len).freeze() }))
    }

    /// The space for the next read. It is never empty.
    #[inline]
    pub(super) fn room(&mut self) -> Limit<&mut BytesMut> {
        // With the next header, a series of large frames needs no small reads.
        let whole = self.frame_bytes + HEADER_BYTES;
        let wanted = whole.max(self.read_bytes);
        let missing = wanted - self.buffer.len();
        let is_fitting = self.allocated_bytes <= 2 * wanted;
        let has_room = self.buffer.capacity() >= whole.max(self.buffer.len() + missing / 4);
        if !is_fitting || !(has_room || self.buffer.try_reclaim(missing)) {
            let mut buffer = BytesMut::with_capacity(wanted);
            buffer.extend_from_slice(&self.buffer);
            self.buffer = buffer;
            self.allocated_bytes = wanted;
        }
        (&mut self.buffer).limit(missing)
    }

    /// Records that a read has added `bytes`.
    #[inline]
    pub(super) fn note_read(&mut self, bytes: usize) {
        if self.frame_bytes > READ_BYTES_MAX {
            // The start of each large frame is copied once, so it should be short.
            self.read_bytes = READ_BYTES_MIN;
        } else if bytes > self.read_bytes / 2 {
            self.read_bytes = (2 * self.read_bytes).min(READ_BYTES_MAX);
        } else if bytes < self.read_bytes / 8 {
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
    }

    /// Checks that the connection has ended between two frames.
    pub(super) fn finish(&self) -> Result<(), Fault> {
        if self.buffer.is_empty() { Ok(()) } else { Err(Fault::Truncated(self.buffer.len())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `bytes` in reads of at most `step` bytes.
    fn parse(mut bytes: &[u8], step: usize) -> Result<Vec<Frame>, Fault> {
        let mut parser = Parser::new();
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let mut room = parser.room();
            let count = room.chunk_mut().len().min(step).min(bytes.len());
            assert!(count > 0);
            room.put_slice(bytes.split_off(..count).unwrap());
            parser.note_read(count);
            while let Some(frame) = parser.next_frame()? {
                assert!(parser.allocated_bytes <= 2 * READ_BYTES_MAX.max(frame.payload.len() + 2 * HEADER_BYTES));
                frames.push(frame);
            }
        }
        parser.finish().map(|()| frames)
    }

    fn encode(frames: &[Frame]) -> Vec<u8> {
        frames.iter().flat_map(|it| [&header(it.kind, it.stream, it.payload.len())[..], &it.payload].concat()).collect()
    }

    #[test]
    fn frames_of_any_size_survive_reads_of_any_size() {
        let lens = [0, 1, 4_087, 4_088, 4_089, 100_000, 3, DATA_BYTES_MAX, 20_000, 20_000, 7];
        let data = |(number, len)| Frame { kind: Kind::Data, stream: number, payload: vec![7; len].into() };
        let mut frames: Vec<_> = (u32::MAX - 20..).zip(lens).map(data).collect();
        frames.extend(Kind::ALL.map(|kind| Frame { kind, stream: 0, payload: Bytes::new() }));
        for step in [7, 1_000, 4_096, usize::MAX] {
            assert!(parse(&encode(&frames), step).unwrap() == frames, "{step}");
        }
    }

    #[test]
    fn every_truncation_is_reported() {
        let bytes = encode(&[Frame { kind: Kind::Open, stream: 1, payload: "/path".into() }]);
        (1..bytes.len()).for_each(|len| assert_eq!(parse(&bytes[..len], 3), Err(Fault::Truncated(len))));
    }

    #[test]
    fn bad_header_fails_before_its_payload_arrives() {
        assert_eq!(parse(b"\x0a\0\0\x01\0\0\0\x01", 8), Err(Fault::Unknown(10)));
        assert_eq!(parse(b"\0\x10\0\x01\0\0\0\x01", 8), Err(Fault::TooLarge(Kind::Data, DATA_BYTES_MAX + 1)));
        assert_eq!(parse(b"\x01\0\x40\x01\0\0\0\x01", 8), Err(Fault::TooLarge(Kind::Open, OTHER_BYTES_MAX + 1)));
    }
}
