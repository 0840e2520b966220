//! The stamp at the start of each test message's payload. It has the message's producer and sequence number.

use std::hash::Hasher as _;

use broky_proto::id::{ProducerId, Sequence};
use rustc_hash::FxHasher;

use crate::history::Hash64;
use crate::padding::is_filled_with;

/// Identifies a test message by its producer and its sequence number. Each payload starts with these two numbers, so no
/// two payloads are equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::chaos) struct Stamp {
    pub(in crate::chaos) producer: ProducerId,
    /// The number of the message among all messages of its producer. The first message has the number 0.
    pub(in crate::chaos) sequence: Sequence,
}

const STAMP_BYTES: usize = 16;

impl Stamp {
    /// Makes a payload of `bytes` bytes that starts with the stamp: the producer and the sequence number. A payload has
    /// at least 16 bytes, the size of the stamp.
    pub(super) fn payload(self, bytes: usize) -> Vec<u8> {
        let padding = vec![b'.'; bytes.saturating_sub(STAMP_BYTES)];
        [&self.producer.0.to_be_bytes()[..], &self.sequence.0.to_be_bytes(), &padding].concat()
    }

    /// Reads the stamp (producer and sequence number) at the start of a payload. `None` when the payload is not from a
    /// producer of this workload.
    pub(in crate::chaos) fn of(payload: &[u8]) -> Option<Self> {
        let (producer, rest) = payload.split_first_chunk()?;
        let (sequence, rest) = rest.split_first_chunk()?;
        let [producer, sequence] = [producer, sequence].map(|number| u64::from_be_bytes(*number));
        let stamp = Self { producer: ProducerId(producer), sequence: Sequence(sequence) };
        is_filled_with(rest, b'.').then_some(stamp)
    }
}

/// The checksum of a message, computed in the same way as by the broker: over key_partition, key and payload, in this
/// order.
pub(in crate::chaos) fn checksum(key_partition: &[u8], key: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    [key_partition, key, payload].into_iter().for_each(|part| crc.update(part));
    crc.finalize()
}

/// A hash of a payload. It does not use CRC-32, so it can detect corruption that the message's CRC-32 checksum misses.
pub(in crate::chaos) fn hash64(payload: &[u8]) -> Hash64 {
    let mut hasher = FxHasher::default();
    hasher.write(payload);
    Hash64(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_tells_its_stamp() {
        let stamp = Stamp { producer: ProducerId(3), sequence: Sequence(1 << 40) };
        for bytes in [0, 16, 64] {
            assert_eq!(Stamp::of(&stamp.payload(bytes)), Some(stamp));
        }
        assert_eq!(Stamp::of(b"too short"), None);
        assert_eq!(Stamp::of(&[b'x'; 64]), None);
    }
}
