//! Divides fetched Kafka records into *runs*: records with consecutive offsets. Each run becomes one push request.
//!
//! A record's producer sequence number is its Kafka offset plus one, because sequence numbers start at 1. Within a
//! request, sequence numbers must be consecutive. So a run ends at each hole in Kafka's offsets. Compaction and
//! transaction markers leave such holes.

use broky_client::Message;
use bytes::Bytes;
use kafka_protocol::records::Record;

use super::position::Topic;
use super::{OFFSET_HEADER, PARTITION_HEADER};

/// A push request has at most this many bytes, unless a single record is larger.
const RUN_BYTES_MAX: usize = 1 << 20;
/// A push request has at most this many records.
const RUN_RECORDS_MAX: usize = 10_000;
/// Kafka's timestamps are in milliseconds.
const NS_PER_MS: i64 = 1_000_000;

/// Kafka records with consecutive offsets, converted to the messages of one push request.
#[derive(Debug)]
pub(crate) struct Run {
    /// The offset of the first record.
    pub(crate) first: u64,
    pub(crate) messages: Vec<Message>,
    bytes: usize,
}

impl Run {
    /// The producer sequence number of the record at this Kafka offset. Sequences start at 1.
    pub(crate) fn sequence(offset: u64) -> u64 {
        offset + 1
    }

    /// The offset after the last record.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.messages.len() as u64
    }
}

/// Divides the records of a partition into runs with consecutive offsets. Ignores records before `next`.
pub(crate) fn runs(topic: &Topic, partition: i32, next: u64, records: Vec<Record>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    let mut next = next;
    for record in records {
        let Some(offset) = u64::try_from(record.offset).ok().filter(|offset| *offset >= next) else { continue };
        next = offset + 1;
        let bytes = size(&record);
        let message = message(topic, partition, offset, record);
        let open = runs.last_mut().filter(|run| {
            run.end() == offset && run.bytes + bytes <= RUN_BYTES_MAX && run.messages.len() < RUN_RECORDS_MAX
        });
        match open {
            Some(run) => {
                run.bytes += bytes;
                run.messages.push(message);
            }
            None => runs.push(Run { first: offset, messages: vec![message], bytes }),
        }
    }
    runs
}

fn size(record: &Record) -> usize {
    let headers = record.headers.iter().map(|(name, value)| name.len() + value.as_ref().map_or(0, Bytes::len));
    headers.sum::<usize>() + [&record.key, &record.value].into_iter().flatten().map(Bytes::len).sum::<usize>()
}

/// Converts a Kafka record to a broky message. The record's key, partition and offset become additional headers. A null
/// value becomes an empty payload with the header `kafka-null`.
fn message(topic: &Topic, partition: i32, offset: u64, record: Record) -> Message {
    let is_null = record.value.is_none();
    let mut message = Message::new(topic.name.clone(), record.value.unwrap_or_default())
        .key_partition(topic.key_partition(partition))
        .ts_producer(record.timestamp.saturating_mul(NS_PER_MS));
    for (name, value) in record.headers {
        message = message.header(name.to_string(), value.unwrap_or_default());
    }
    if let Some(key) = record.key {
        message = message.header("kafka-key", key);
    }
    if is_null {
        message = message.header("kafka-null", "");
    }
    message.header(PARTITION_HEADER, partition.to_string()).header(OFFSET_HEADER, offset.to_string())
}

#[cfg(test)]
mod tests {
    use kafka_protocol::records::TimestampType;

    use super::*;

    fn record(offset: i64, bytes: usize) -> Record {
        Record {
            transactional: false,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: 0,
            producer_id: -1,
            producer_epoch: 0,
            timestamp_type: TimestampType::Creation,
            offset,
            sequence: 0,
            timestamp: 0,
            key: Some(Bytes::from_static(b"k")),
            value: Some(vec![b'x'; bytes].into()),
            headers: Default::default(),
        }
    }

    fn divide(next: u64, records: Vec<Record>) -> Vec<(u64, usize)> {
        let topic = Topic { source: "kafka".to_owned(), name: "t".to_owned() };
        runs(&topic, 3, next, records).iter().map(|run| (run.first, run.messages.len())).collect()
    }

    #[test]
    fn run_ends_at_a_hole_in_the_offsets() {
        let records = [0, 1, 2, 4, 5, 9].map(|offset| record(offset, 1));
        assert_eq!(divide(1, records.into()), [(1, 2), (4, 2), (9, 1)]);
    }

    #[test]
    fn run_ends_at_its_limits() {
        let records = (0..4).map(|offset| record(offset, RUN_BYTES_MAX / 2 - 1)).collect();
        assert_eq!(divide(0, records), [(0, 2), (2, 2)]);
        assert_eq!(divide(0, vec![record(0, 2 * RUN_BYTES_MAX), record(1, 1)]), [(0, 1), (1, 1)]);
        let records = (0..20_001).map(|offset| record(offset, 0)).collect();
        assert_eq!(divide(0, records), [(0, 10_000), (10_000, 10_000), (20_000, 1)]);
    }

    #[test]
    fn repeated_records_are_ignored() {
        let records = [5, 6, 6, 5, 7].map(|offset| record(offset, 1));
        assert_eq!(divide(0, records.into()), [(5, 3)]);
    }
}
