//! The protocol between fanout and a service instance.
//!
//! The instance sends its id as a line of text. After that, each side sends frames: the length of a protobuf message as
//! four bytes, little-endian, and then the message. fanout sends only [`Record`], and the instance sends only [`Ack`].
//! Protobuf leaves out fields that are zero. So the acknowledgement of offset 0 in partition 0 is an empty message.
//!
//! The fuzz target `fanout_frames` compiles this file on its own. So this file must not import other parts of the
//! crate.

use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message as _;
use thiserror::Error;

/// Maximum length of a connection's first line, which holds the id of the service instance.
pub(crate) const LINE_BYTES_MAX: usize = 1024;
/// Maximum length of an instance's message. An acknowledgement has at most 22 bytes. The rest is room for fields that a
/// later version could add.
pub(crate) const ACK_BYTES_MAX: usize = 1024;
/// Size of the length prefix before each message.
const PREFIX_BYTES: usize = 4;

/// The partition and offset of a record. The instance acknowledges the record with both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RecordId {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
}

impl RecordId {
    /// The id of an ack request: a probe that the instance must acknowledge.
    pub(crate) const ACK_REQUEST: Self = Self { partition: -1, offset: -1 };
}

/// A message to an instance: a record, or a probe that the instance must acknowledge (an *ack request*).
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Record {
    #[prost(int32, tag = "1")]
    pub(crate) partition: i32,
    #[prost(int64, tag = "2")]
    pub(crate) offset: i64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) value: Bytes,
    #[prost(bool, tag = "4")]
    pub(crate) is_ack_request: bool,
}

impl Record {
    pub(crate) fn new(id: RecordId, value: Bytes) -> Self {
        Self { partition: id.partition, offset: id.offset, value, is_ack_request: false }
    }

    pub(crate) fn ack_request() -> Self {
        Self { is_ack_request: true, ..Self::new(RecordId::ACK_REQUEST, Bytes::new()) }
    }

    /// Appends the record to `out` as a frame. Returns false, and appends nothing, when the record exceeds `i32::MAX`
    /// bytes.
    pub(crate) fn append(&self, out: &mut BytesMut) -> bool {
        let Ok(len) = i32::try_from(self.encoded_len()) else { return false };
        out.extend_from_slice(&len.to_le_bytes());
        // A `BytesMut` grows, so the message always fits.
        self.encode(out).is_ok()
    }
}

/// The message with which an instance acknowledges a record.
#[derive(Clone, PartialEq, prost::Message)]
struct Ack {
    #[prost(int32, tag = "1")]
    partition: i32,
    #[prost(int64, tag = "2")]
    offset: i64,
}

/// The first line of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Greeting {
    /// An instance with this id wants records.
    Instance(Bytes),
    /// A health check: answer `+PONG`, and close the connection.
    Ping,
}

/// Why the bytes of a connection break the protocol. The connection must end.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum FrameError {
    #[error("its first line has more than {LINE_BYTES_MAX} bytes")]
    LongLine,
    #[error("its first line is empty, and must be the id of the instance")]
    EmptyLine,
    #[error("it sent a frame of {0} bytes; an acknowledgement has at most {ACK_BYTES_MAX}")]
    Length(i32),
    #[error("it sent a frame that is no acknowledgement: {0}")]
    Message(#[from] prost::DecodeError),
}

/// Takes the first line from the received bytes. Returns `None` while the line is incomplete.
pub(crate) fn take_greeting(received: &mut BytesMut) -> Result<Option<Greeting>, FrameError> {
    let Some(end) = received.iter().take(LINE_BYTES_MAX + 1).position(|byte| *byte == b'\n') else {
        return if received.len() > LINE_BYTES_MAX { Err(FrameError::LongLine) } else { Ok(None) };
    };
    let line = received.split_to(end).freeze();
    received.advance(1);
    match &line[..] {
        b"" => Err(FrameError::EmptyLine),
        b"-PING" => Ok(Some(Greeting::Ping)),
        _ => Ok(Some(Greeting::Instance(line))),
    }
}

/// Takes the next acknowledgement from the received bytes. Returns `None` while the frame is incomplete.
pub(crate) fn take_ack(received: &mut BytesMut) -> Result<Option<RecordId>, FrameError> {
    let Some(prefix) = received.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let signed = i32::from_le_bytes(*prefix);
    let len = usize::try_from(signed).ok().filter(|len| *len <= ACK_BYTES_MAX).ok_or(FrameError::Length(signed))?;
    if received.len() < PREFIX_BYTES + len {
        return Ok(None);
    }
    received.advance(PREFIX_BYTES);
    let Ack { partition, offset } = Ack::decode(received.split_to(len))?;
    Ok(Some(RecordId { partition, offset }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(partition: i32, offset: i64) -> RecordId {
        RecordId { partition, offset }
    }

    fn frame(record: &Record) -> Vec<u8> {
        let mut out = BytesMut::new();
        assert!(record.append(&mut out));
        out.to_vec()
    }

    /// Records are encoded exactly as by the original tool.
    #[test]
    fn records_have_the_bytes_of_the_original() {
        let abc = Bytes::from_static(b"abc");
        assert_eq!(frame(&Record::new(id(1, 5), abc.clone())), b"\x09\0\0\0\x08\x01\x10\x05\x1a\x03abc");
        assert_eq!(frame(&Record::new(id(0, 0), abc)), b"\x05\0\0\0\x1a\x03abc");
        assert_eq!(frame(&Record::new(id(0, 0), Bytes::new())), [0; 4]);
        let minus_one = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        let request = [&[24, 0, 0, 0, 8], &minus_one[..], &[16], &minus_one, &[32, 1]].concat();
        assert_eq!(frame(&Record::ack_request()), request);
    }

    /// Acks in the original tool's encoding are decoded, even when they arrive in pieces.
    #[test]
    fn acks_of_the_original_are_understood_however_they_are_cut() {
        let minus_one = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        let all = [&[4, 0, 0, 0, 8, 1, 16, 5], &[0; 4][..], &[22, 0, 0, 0, 8], &minus_one, &[16], &minus_one].concat();
        for chunk in 1..=all.len() {
            let (mut received, mut acks) = (BytesMut::new(), Vec::new());
            for bytes in all.chunks(chunk) {
                received.extend_from_slice(bytes);
                while let Some(ack) = take_ack(&mut received).unwrap() {
                    acks.push(ack);
                }
            }
            assert_eq!(acks, [id(1, 5), id(0, 0), RecordId::ACK_REQUEST], "chunks of {chunk}");
            assert!(received.is_empty());
        }
    }

    #[test]
    fn wrong_frames_are_rejected() {
        let take = |bytes: &[u8]| take_ack(&mut BytesMut::from(bytes));
        assert_eq!(take(&[0xff; 4]), Err(FrameError::Length(-1)));
        assert_eq!(take(&1025_i32.to_le_bytes()), Err(FrameError::Length(1025)));
        assert!(matches!(take(&[1, 0, 0, 0, 8]), Err(FrameError::Message(_))), "a field without a value");
        assert!(matches!(take(&[2, 0, 0, 0, 0x0a, 0]), Err(FrameError::Message(_))), "a field of another type");
        assert_eq!(take(&[4, 0, 0, 0, 0x1a, 2, 0, 0]), Ok(Some(id(0, 0))), "an unknown field");
        assert_eq!(take(&[1, 0, 0]), Ok(None));
    }

    #[test]
    fn first_line_is_an_id_or_a_ping() {
        let greet = |bytes: &[u8]| take_greeting(&mut BytesMut::from(bytes));
        assert_eq!(greet(b"INSTANCE_0\nrest"), Ok(Some(Greeting::Instance(Bytes::from_static(b"INSTANCE_0")))));
        assert_eq!(greet(b"-PING\n"), Ok(Some(Greeting::Ping)));
        assert_eq!((greet(b"half"), greet(b"\n")), (Ok(None), Err(FrameError::EmptyLine)));
        assert_eq!(greet(&[b'x'; LINE_BYTES_MAX + 1]), Err(FrameError::LongLine));
        assert!(greet(&[&[b'x'; LINE_BYTES_MAX][..], b"\n"].concat()).is_ok());
    }
}
