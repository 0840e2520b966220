//! Finds the batches in fetched data. Their records stay encoded until they are pushed, because they take many times
//! the memory afterwards.
//!
//! Kafka stores and returns records in batches. The first batch can begin before the requested offset, and the last
//! batch can be cut short. A control batch (*marker*) ends a transaction. It takes an offset, but has no record for
//! applications. Kafka also returns the records of aborted transactions, together with a list of these transactions.

use std::collections::HashSet;

use bytes::Bytes;

use super::current::Header;
use super::legacy::Message;
use super::{Damage, Record};
use crate::kafka::wire::{Data, LeaderEpoch};

/// Size of the first two fields of a batch: base offset and batch length. The batch length does not count them.
const PREFIX_BYTES: usize = 12;
/// Position of the format's number, which Kafka calls `magic`. It is the same in all formats.
const FORMAT_AT: usize = 16;
/// The end of the key of a marker that aborts a transaction: type 0, after two bytes for a version.
const ABORT: [u8; 2] = [0; 2];

/// A batch of records.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The offset after the batch.
    pub(crate) end: u64,
    /// The epoch of the leader that stored the batch.
    pub(crate) epoch: Option<LeaderEpoch>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Current(Header),
    Legacy(Message),
    /// A marker, or records of an aborted transaction.
    Hidden,
}

impl Batch {
    /// Decodes the records for applications.
    pub(crate) fn records(&self) -> Result<Vec<Record>, Damage> {
        match &self.content {
            Content::Current(header) => header.records(),
            Content::Legacy(message) => message.records(),
            Content::Hidden => Ok(Vec::new()),
        }
    }
}

/// Returns the whole batches in the fetched data of one partition, up to the first damaged one.
///
/// # Errors
/// When the first batch is damaged.
pub(crate) fn batches(data: Data) -> Result<Vec<Batch>, Damage> {
    let Data { batches: mut rest, aborted: mut starts } = data;
    starts.sort_unstable_by(|one, two| two.cmp(one));
    let mut aborted = Aborted { starts, producers: HashSet::new() };
    let mut batches = Vec::new();
    while let Some(len) = first_batch_len(&rest) {
        match read(rest.split_to(len), &mut aborted) {
            Ok(batch) => batches.push(batch),
            Err(damage) if batches.is_empty() => return Err(damage),
            Err(_) => break,
        }
    }
    Ok(batches)
}

/// The size of the first batch. `None` when that batch is missing or cut short.
pub(crate) fn first_batch_len(bytes: &[u8]) -> Option<usize> {
    let len = bytes.get(..PREFIX_BYTES)?.last_chunk().copied().map(i32::from_be_bytes)?;
    // A negative length gives a batch that is too short, and so an error.
    Some(usize::try_from(len).unwrap_or(0) + PREFIX_BYTES).filter(|len| *len <= bytes.len())
}

fn read(bytes: Bytes, aborted: &mut Aborted) -> Result<Batch, Damage> {
    let (last, epoch, content) = match *bytes.get(FORMAT_AT).ok_or(Damage::Length)? {
        0 | 1 => Message::read(bytes).map(|message| (message.record.offset, None, Content::Legacy(message)))?,
        2 => {
            let header = Header::read(bytes)?;
            let (last, epoch) = (header.last, LeaderEpoch::from_wire(header.leader_epoch));
            (last, epoch, if aborted.hides(&header)? { Content::Hidden } else { Content::Current(header) })
        }
        format => return Err(Damage::Format(format)),
    };
    Ok(Batch { end: u64::try_from(last).map_err(|_| Damage::Length)? + 1, epoch, content })
}

/// The aborted transactions of a fetch.
struct Aborted {
    /// The first offset and the producer of those that begin after the current batch, in descending order.
    starts: Vec<(i64, i64)>,
    /// The producers that are inside an aborted transaction at the current batch.
    producers: HashSet<i64>,
}

impl Aborted {
    /// Whether the next batch has no records for applications.
    fn hides(&mut self, batch: &Header) -> Result<bool, Damage> {
        while let Some((_, producer)) = self.starts.pop_if(|(first, _)| *first <= batch.last) {
            self.producers.insert(producer);
        }
        if !batch.is_marker() {
            return Ok(batch.is_transactional() && self.producers.contains(&batch.producer));
        }
        if batch.records()?.iter().any(|marker| marker.key.as_ref().and_then(|key| key.get(2..4)) == Some(&ABORT)) {
            self.producers.remove(&batch.producer);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType};

    use super::*;

    /// A record of a producer. Producer -1 uses no transactions.
    fn record(producer: i64, offset: i64) -> Record {
        Record {
            transactional: producer >= 0,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: 0,
            producer_id: producer,
            producer_epoch: 0,
            timestamp_type: TimestampType::Creation,
            offset,
            sequence: offset.try_into().unwrap(),
            timestamp: 0,
            key: None,
            value: Some(Bytes::from_static(b"x")),
            headers: Default::default(),
        }
    }

    fn marker(producer: i64, offset: i64, is_commit: bool) -> Record {
        let key = Some(Bytes::from(vec![0, 0, 0, u8::from(is_commit)]));
        Record { control: true, key, ..record(producer, offset) }
    }

    fn data(batches: &[&[Record]], aborted: &[(i64, i64)]) -> Data {
        let mut bytes = BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression: Compression::None };
        for batch in batches {
            RecordBatchEncoder::encode(&mut bytes, *batch, &options).unwrap();
        }
        Data { batches: bytes.freeze(), aborted: aborted.iter().map(|(producer, first)| (*first, *producer)).collect() }
    }

    fn decode(bytes: &[u8], aborted: Vec<(i64, i64)>) -> Result<(Vec<i64>, u64), Damage> {
        let batches = batches(Data { batches: Bytes::copy_from_slice(bytes), aborted })?;
        let records = batches.iter().map(Batch::records).collect::<Result<Vec<_>, _>>()?;
        Ok((records.iter().flatten().map(|record| record.offset).collect(), batches.last().map_or(0, |it| it.end)))
    }

    fn offsets(data: Data) -> (Vec<i64>, u64) {
        decode(&data.batches, data.aborted).unwrap()
    }

    #[test]
    fn records_of_aborted_transactions_are_left_out() {
        let batches: [&[Record]; 8] = [
            &[record(1, 0)],
            &[marker(1, 1, true)],
            &[record(1, 2), record(1, 3)],
            &[record(2, 4)],
            &[record(-1, 5)],
            &[marker(1, 6, false)],
            &[record(1, 7)],
            &[marker(1, 8, true)],
        ];
        assert_eq!(offsets(data(&batches, &[(1, 2)])), (vec![0, 4, 5, 7], 9));
    }

    #[test]
    fn transaction_markers_advance_the_next_offset() {
        assert_eq!(offsets(data(&[&[marker(1, 7, true)]], &[])), (vec![], 8));
    }

    #[test]
    fn batch_that_is_cut_short_waits_for_the_next_fetch() {
        let first = data(&[&[record(-1, 4), record(-1, 5)]], &[]).batches.len();
        let whole = data(&[&[record(-1, 4), record(-1, 5)], &[record(-1, 6)]], &[]).batches;
        for len in 0..whole.len() {
            let expected = if len < first { (vec![], 0) } else { (vec![4, 5], 6) };
            assert_eq!(decode(&whole[..len], Vec::new()).unwrap(), expected, "{len} bytes");
        }
        assert_eq!(decode(&whole, Vec::new()).unwrap(), (vec![4, 5, 6], 7));
    }

    #[test]
    fn damaged_data_are_rejected() {
        let whole = data(&[&[record(-1, 0)]], &[]).batches;
        for bit in 8 * FORMAT_AT..8 * whole.len() {
            let mut bytes = whole.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes, Vec::new()).is_err(), "bit {bit}");
            assert_eq!(decode(&[&whole[..], &bytes].concat(), Vec::new()).unwrap(), (vec![0], 1), "bit {bit}");
        }
        assert!(decode(&[0xff; 80], Vec::new()).is_err());
        assert!(decode(&[0; 80], Vec::new()).is_err());
    }

    proptest::proptest! {
        /// Brokers check the checksum of a producer's batch, but not every broker checks its records.
        #[test]
        fn wrong_records_with_a_valid_checksum_cause_no_panic(changes: Vec<(u8, u8)>) {
            let mut bytes = data(&[&[record(-1, 0), record(-1, 1)]], &[]).batches.to_vec();
            let (head, checked) = bytes.split_at_mut(FORMAT_AT + 5);
            for (at, byte) in changes.iter().take(3) {
                checked[usize::from(*at) % checked.len()] = *byte;
            }
            head[FORMAT_AT + 1..].copy_from_slice(&crc32c::crc32c(checked).to_be_bytes());
            proptest::prop_assert!(!matches!(decode(&bytes, Vec::new()), Err(Damage::Checksum)));
        }
    }
}
