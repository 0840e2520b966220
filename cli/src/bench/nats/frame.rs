//! Builds the NATS `PUB` frames of a benchmark. All messages reuse one frame. Only the digits of the key and the
//! [`Stamp`] at the start of the payload change.

use super::super::check::{STAMP_BYTES, Stamp};
use super::super::subject::{KEY_DIGITS, SUBJECT, digits};

/// Length of each subject (the key of a NATS message). The length is fixed, so that neither the sender nor the parser
/// has to search for the end of a subject.
pub(super) fn subject_len(keys: usize) -> usize {
    if keys == 1 { SUBJECT.len() } else { SUBJECT.len() + 1 + KEY_DIGITS }
}

/// The bytes of one message in NATS's protocol.
pub(super) struct Frame {
    bytes: Vec<u8>,
    stamp_at: usize,
    stamp_len: usize,
    /// Index of the key's digits in `bytes`. `None` when there is only one key.
    key_at: Option<usize>,
}

impl Frame {
    /// Builds the frame. `reply` is the subject to which the server sends an answer for each message.
    pub(super) fn new(size: usize, keys: usize, reply: Option<&str>) -> Self {
        let (subject, key_at) = match keys {
            1 => (SUBJECT.to_owned(), None),
            _ => (format!("{SUBJECT}.{:0width$}", 0, width = KEY_DIGITS), Some("PUB ".len() + SUBJECT.len() + 1)),
        };
        let mut bytes = match reply {
            Some(reply) => format!("PUB {subject} {reply} {size}\r\n").into_bytes(),
            None => format!("PUB {subject} {size}\r\n").into_bytes(),
        };
        let stamp_at = bytes.len();
        bytes.resize(stamp_at + size, b'.');
        bytes.extend_from_slice(b"\r\n");
        Self { bytes, stamp_at, stamp_len: size.min(STAMP_BYTES), key_at }
    }

    /// Appends the frame of the next message to `buffer`. Its payload begins with this stamp (number and send time).
    #[inline]
    pub(super) fn append(&mut self, stamp: Stamp, buffer: &mut Vec<u8>) {
        let encoded = stamp.encode();
        let place = self.bytes.get_mut(self.stamp_at..self.stamp_at + self.stamp_len);
        if let (Some(place), Some(encoded)) = (place, encoded.get(..self.stamp_len)) {
            place.copy_from_slice(encoded);
        }
        if let Some(place) = self.key_at.and_then(|at| self.bytes.get_mut(at..at + KEY_DIGITS)) {
            place.copy_from_slice(&digits(stamp.key));
        }
        buffer.extend_from_slice(&self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_carries_key_and_stamp() {
        let stamp = Stamp { publisher: 0, key: 427, sequence: 5, intended_ns: 6 };
        let mut buffer = Vec::new();
        Frame::new(18, 1000, None).append(stamp, &mut buffer);
        let expected = [b"PUB b.0427 18\r\n".as_slice(), &stamp.encode(), b"..\r\n"].concat();
        assert_eq!(buffer, expected);
    }

    #[test]
    fn frame_carries_the_reply_subject() {
        let stamp = Stamp { publisher: 0, key: 427, sequence: 5, intended_ns: 6 };
        let mut buffer = Vec::new();
        Frame::new(16, 1000, Some("_INBOX.7")).append(stamp, &mut buffer);
        let expected = [b"PUB b.0427 _INBOX.7 16\r\n".as_slice(), &stamp.encode(), b"\r\n"].concat();
        assert_eq!(buffer, expected);
    }

    #[test]
    fn a_payload_too_short_for_a_stamp_holds_its_beginning() {
        let stamp = Stamp { publisher: 0x4141, key: 0, sequence: 5, intended_ns: 6 };
        let mut buffer = Vec::new();
        Frame::new(2, 1, None).append(stamp, &mut buffer);
        assert_eq!(buffer, b"PUB b 2\r\nAA\r\n");
    }
}
