//! Encodes records as Kafka stores them: in record batches (format 2), or in message sets (formats 0 and 1).

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::wire::Writer;

/// The producer's timestamp of a batch's first record, in milliseconds. Each further record is 1 ms later.
pub(crate) const CREATE_TIME_MS: i64 = 1_700_000_000_000;

/// Records that a producer has sent together.
#[derive(Clone, Default)]
pub(crate) struct Batch {
    pub(crate) values: Vec<Vec<u8>>,
    /// The key of each record.
    pub(crate) key: Vec<u8>,
    /// The headers of each record.
    pub(crate) headers: Vec<(&'static [u8], &'static [u8])>,
    /// Format 0 or 1, instead of 2.
    pub(crate) old_format: Option<u8>,
    /// Format 2 is compressed with zstd, and the older formats with gzip.
    pub(crate) is_compressed: bool,
    /// The broker's timestamp, for a topic with `LogAppendTime`.
    pub(crate) append_time_ms: Option<i64>,
    /// The producer id, if the batch is part of a transaction.
    pub(crate) transaction: Option<i64>,
    /// How the transaction ends, if the batch is a marker.
    pub(crate) marker: Option<Marker>,
}

/// The end of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Marker {
    Abort = 0,
    Commit = 1,
}

impl Batch {
    pub(crate) fn of(values: &[impl AsRef<str>]) -> Self {
        let values = values.iter().map(|value| value.as_ref().into()).collect();
        Self { values, key: b"k".into(), ..Self::default() }
    }

    pub(crate) fn marker(producer: i64, marker: Marker) -> Self {
        let (key, values) = (vec![0, 0, 0, marker as u8], vec![vec![0; 6]]);
        Self { key, values, transaction: Some(producer), marker: Some(marker), ..Self::default() }
    }

    /// The bytes in the log, when the first record has this offset.
    pub(super) fn encode(&self, first: i64, leader_epoch: i64) -> Vec<u8> {
        self.old_format.map_or_else(|| self.record_batch(first, leader_epoch), |magic| self.message_set(first, magic))
    }

    pub(super) fn count(&self) -> i64 {
        self.values.len().try_into().unwrap()
    }

    fn record_batch(&self, first: i64, leader_epoch: i64) -> Vec<u8> {
        let records = (0..).zip(&self.values).map(|(delta, value)| self.record(delta, value));
        let mut records = records.collect::<Vec<_>>().concat();
        if self.is_compressed {
            records = ruzstd::encoding::compress_to_vec(&records[..], ruzstd::encoding::CompressionLevel::Fastest);
        }
        let attributes = u8::from(self.is_compressed) << 2
            | u8::from(self.append_time_ms.is_some()) << 3
            | u8::from(self.transaction.is_some()) << 4
            | u8::from(self.marker.is_some()) << 5;
        let last_delta = self.count() - 1;
        let producer_epoch_and_sequence = if self.transaction.is_some() { 0 } else { -1 };
        let mut checked = Writer::default();
        checked.int(2, attributes).int(4, last_delta);
        // With `LogAppendTime`, the broker overwrites only the maximum timestamp.
        checked.int(8, CREATE_TIME_MS).int(8, self.append_time_ms.unwrap_or(CREATE_TIME_MS + last_delta));
        checked.int(8, self.transaction.unwrap_or(-1)).int(6, producer_epoch_and_sequence);
        checked.int(4, self.count()).raw(&records);
        let mut batch = Writer::default();
        batch.int(8, first).int(4, checked.bytes.len() + 9).int(4, leader_epoch).int(1, 2);
        batch.int(4, crc32c::crc32c(&checked.bytes)).raw(&checked.bytes);
        batch.bytes
    }

    /// Encodes a record. `delta` is its distance from the first timestamp and the first offset of the batch.
    fn record(&self, delta: i64, value: &[u8]) -> Vec<u8> {
        let mut fields = Writer::default();
        fields.int(1, 0).zigzag(delta).zigzag(delta);
        fields.zigzag(self.key.len()).raw(&self.key).zigzag(value.len()).raw(value).zigzag(self.headers.len());
        for (name, value) in &self.headers {
            fields.zigzag(name.len()).raw(name).zigzag(value.len()).raw(value);
        }
        let mut record = Writer::default();
        record.zigzag(fields.bytes.len()).raw(&fields.bytes);
        record.bytes
    }

    /// A compressed set is the value of one wrapper message, which has the offset of the set's last message. The inner
    /// offsets are absolute in format 0, and relative in format 1 (KIP-31).
    fn message_set(&self, first: i64, magic: u8) -> Vec<u8> {
        let message = |offset: i64, attributes: u8, time_ms: i64, key: Option<&[u8]>, value: &[u8]| {
            let mut checked = Writer::default();
            checked.raw(&[magic, attributes]);
            if magic == 1 {
                checked.int(8, time_ms);
            }
            checked.length(4, key.map(<[u8]>::len)).raw(key.unwrap_or_default()).bytes(value);
            let mut message = Writer::default();
            message.int(8, offset).int(4, checked.bytes.len() + 4);
            message.int(4, crc32fast::hash(&checked.bytes)).raw(&checked.bytes);
            message.bytes
        };
        let base = if self.is_compressed && magic == 1 { 0 } else { first };
        let inner =
            |(delta, value): (i64, &Vec<u8>)| message(base + delta, 0, CREATE_TIME_MS + delta, Some(&self.key), value);
        let set: Vec<u8> = (0..).zip(&self.values).flat_map(inner).collect();
        if !self.is_compressed {
            return set;
        }
        let attributes = 1 | u8::from(self.append_time_ms.is_some()) << 3;
        let last_delta = self.count() - 1;
        let time_ms = self.append_time_ms.unwrap_or(CREATE_TIME_MS + last_delta);
        message(first + last_delta, attributes, time_ms, None, &gzip(&set))
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}
