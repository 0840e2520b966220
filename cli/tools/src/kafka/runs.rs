//! Divides fetched Kafka records into *runs*: records with consecutive offsets. Each run becomes one push request.
//!
//! A record's producer sequence number is its Kafka offset plus one, because sequence numbers start at 1. Within a
//! request, sequence numbers must be consecutive. So a run ends at each hole in Kafka's offsets. Compaction and
//! transaction markers leave such holes. A run also ends with a leader epoch, because the producer id changes there.
//!
//! A node rejects an oversized message alone, and stores the later ones of the request. After that, the record could
//! never be stored in its place. So a record that may be too large is a run of its own.

use std::fmt::Write as _;
use std::iter::Peekable;
use std::vec;

use broky_client::Message;
use bytes::Bytes;

use super::position::Position;
use super::records::{Batch, Damage, Record};
use super::store::Topic;
use super::wire::LeaderEpoch;
use super::{OFFSET_HEADER, PARTITION_HEADER};

/// A push request has at most this many bytes, unless a single record is larger.
const RUN_BYTES_MAX: usize = 1 << 20;
/// Encoding adds at most this to a record, besides the topic's name: the lengths, the time, and the added headers.
const MESSAGE_OVERHEAD_BYTES: usize = 160;
/// Encoding adds at most this to a header.
const HEADER_OVERHEAD_BYTES: usize = 16;
/// Kafka's timestamps are in milliseconds.
const NS_PER_MS: i64 = 1_000_000;

/// Kafka records with consecutive offsets, converted to the messages of one push request.
#[derive(Debug)]
pub(super) struct Run {
    /// The offset of the first record.
    pub(super) first: u64,
    pub(super) messages: Vec<Message>,
    /// The position after the last record.
    pub(super) after: Position,
}

/// The runs of some batches. It decodes one batch at a time.
pub(super) struct Runs {
    labels: Labels,
    /// The size above which a record gets its own run.
    alone_above: usize,
    /// The position after the records that were taken.
    position: Position,
    batches: vec::IntoIter<Batch>,
    /// The rest of the current batch, its end and its epoch.
    current: (Peekable<vec::IntoIter<Record>>, u64, Option<LeaderEpoch>),
    /// Why the next batch cannot be decoded.
    damage: Option<Damage>,
}

/// The parts that all messages of a partition share.
struct Labels {
    key: Bytes,
    key_partition: Bytes,
    partition: Bytes,
}

impl Run {
    /// The producer sequence number of the record at this Kafka offset. Sequences start at 1.
    pub(super) fn sequence(offset: u64) -> u64 {
        offset + 1
    }
}

impl Runs {
    /// Records before `position` are ignored. `message_bytes_max` is the limit of the nodes.
    pub(super) fn new(
        topic: &Topic,
        partition: i32,
        message_bytes_max: usize,
        position: Position,
        batches: Vec<Batch>,
    ) -> Self {
        let labels = Labels {
            key: topic.name.clone().into(),
            key_partition: topic.key_partition(partition).into(),
            partition: partition.to_string().into(),
        };
        let current = (Vec::new().into_iter().peekable(), position.next, None);
        Self { labels, alone_above: message_bytes_max, position, batches: batches.into_iter(), current, damage: None }
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// The next run. `None` after the last one.
    ///
    /// # Errors
    /// At a batch that cannot be decoded, after the runs of all earlier batches.
    pub(super) fn next(&mut self) -> Result<Option<Run>, Damage> {
        let Some((first, _)) = self.peek() else { return self.damage.take().map_or(Ok(None), Err) };
        let (mut run, mut bytes) = (Run { first, messages: Vec::new(), after: self.position }, 0);
        while let Some((offset, size)) = self.peek() {
            let is_large = size > self.alone_above;
            let is_next = offset == run.after.next && self.current.2 == run.after.epoch.map(|epoch| epoch.number);
            let fits = is_next && bytes + size <= RUN_BYTES_MAX && !is_large;
            let Some(record) = self.current.0.next_if(|_| fits || run.messages.is_empty()) else { break };
            run.messages.push(self.labels.message(offset, record));
            self.position = self.position.after(offset + 1, self.current.2);
            (run.after, bytes) = (self.position, bytes + size);
            if is_large {
                break;
            }
        }
        Ok(Some(run))
    }

    /// The offset of the next record, and an upper bound of its message's size.
    fn peek(&mut self) -> Option<(u64, usize)> {
        while self.damage.is_none() {
            let (records, end, epoch) = &mut self.current;
            if let Some(record) = records.peek() {
                match u64::try_from(record.offset) {
                    Ok(offset) if (self.position.next..*end).contains(&offset) => {
                        return Some((offset, self.labels.size(record)));
                    }
                    Ok(offset) if offset >= *end => self.damage = Some(Damage::Length),
                    Ok(_) | Err(_) => drop(records.next()),
                }
                continue;
            }
            self.position = self.position.after(*end, *epoch);
            let batch = self.batches.next()?;
            match batch.records() {
                Ok(records) => self.current = (records.into_iter().peekable(), batch.end, batch.epoch),
                Err(damage) => self.damage = Some(damage),
            }
        }
        None
    }
}

impl Labels {
    fn size(&self, record: &Record) -> usize {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        // An invalid byte of a name becomes three characters.
        let headers = record.headers.iter().map(|(name, value)| 3 * name.len() + len(value) + HEADER_OVERHEAD_BYTES);
        let shared = self.key.len() + self.key_partition.len() + MESSAGE_OVERHEAD_BYTES;
        shared + len(&record.key) + len(&record.value) + headers.sum::<usize>()
    }

    /// Converts a Kafka record to a broky message. The record's key, partition and offset become additional headers. A
    /// null value becomes an empty payload with the header `kafka-null`.
    fn message(&self, offset: u64, record: Record) -> Message {
        let is_null = record.value.is_none();
        let mut message = Message::new(self.key.clone(), record.value.unwrap_or_default())
            .key_partition(self.key_partition.clone())
            .ts_producer(record.timestamp_ms.max(0).saturating_mul(NS_PER_MS));
        for (name, value) in record.headers {
            message = message.header(header_name(&name), value.unwrap_or_default());
        }
        if let Some(key) = record.key {
            message = message.header("kafka-key", key);
        }
        if is_null {
            message = message.header("kafka-null", "");
        }
        message.header(PARTITION_HEADER, self.partition.clone()).header(OFFSET_HEADER, offset.to_string())
    }
}

/// Writes each byte that is not UTF-8 as `%XX`, so that different names stay different.
fn header_name(bytes: &[u8]) -> String {
    let mut name = String::new();
    for chunk in bytes.utf8_chunks() {
        name += chunk.valid();
        // Writing to a string cannot fail.
        let _ = chunk.invalid().iter().try_for_each(|byte| write!(name, "%{byte:02X}"));
    }
    name
}

#[cfg(test)]
mod tests {
    use broky_client::AsMessage as _;
    use broky_proto::v1;
    use prost::Message as _;

    use super::*;

    fn record(offset: i64, bytes: usize) -> Record {
        Record { offset, value: Some(vec![b'x'; bytes].into()), ..Record::default() }
    }

    fn runs(next: u64, message_bytes_max: usize, records: Vec<Record>) -> Runs {
        let topic = Topic { source: "kafka".to_owned(), name: "t".repeat(249) };
        let runs = Runs::new(&topic, i32::MAX, message_bytes_max, Position::new(next, None), Vec::new());
        Runs { current: (records.into_iter().peekable(), 100, None), ..runs }
    }

    fn divide(mut runs: Runs) -> Vec<(u64, usize)> {
        std::iter::from_fn(|| runs.next().unwrap()).map(|run| (run.first, run.messages.len())).collect()
    }

    #[test]
    fn run_ends_at_a_hole_in_the_offsets() {
        let records = [0, 1, 2, 4, 5, 9].map(|offset| record(offset, 1));
        assert_eq!(divide(runs(1, usize::MAX, records.into())), [(1, 2), (4, 2), (9, 1)]);
    }

    #[test]
    fn run_ends_at_its_limit() {
        let records = (0..4).map(|offset| record(offset, RUN_BYTES_MAX * 2 / 5)).collect();
        assert_eq!(divide(runs(0, usize::MAX, records)), [(0, 2), (2, 2)]);
        assert_eq!(divide(runs(0, usize::MAX, vec![record(0, 2 * RUN_BYTES_MAX), record(1, 1)])), [(0, 1), (1, 1)]);
    }

    #[test]
    fn record_that_may_be_too_large_is_alone() {
        let records = (0..).zip([1, 1, 3900, 1, 1]).map(|(offset, bytes)| record(offset, bytes)).collect();
        assert_eq!(divide(runs(0, 4096, records)), [(0, 2), (2, 1), (3, 2)]);
    }

    #[test]
    fn repeated_records_are_ignored() {
        let records = [5, 6, 6, 5, 7].map(|offset| record(offset, 1));
        assert_eq!(divide(runs(0, usize::MAX, records.into())), [(5, 3)]);
    }

    #[test]
    fn size_is_an_upper_bound() {
        let (labels, large) = (runs(0, 0, Vec::new()).labels, Some(Bytes::from(vec![0; 3 << 20])));
        let headers = vec![(Bytes::from_static(b"\xff\xfe"), large.clone())];
        for value in [None, large.clone()] {
            let record = Record { offset: 0, timestamp_ms: 1, key: large.clone(), value, headers: headers.clone() };
            let (bound, message) = (labels.size(&record), labels.message(u64::MAX, record));
            let message = message.as_message();
            let encoded = v1::Message {
                key: message.key.to_vec().into(),
                key_partition: message.key_partition.to_vec().into(),
                payload: message.payload.to_vec().into(),
                ts_producer: message.ts_producer,
                headers: message.headers.iter().cloned().collect(),
                ..Default::default()
            };
            assert!(encoded.encoded_len() <= bound, "{} > {bound}", encoded.encoded_len());
        }
    }
}
