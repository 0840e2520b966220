//! Finds the records in fetched data.
//!
//! Kafka stores and returns records in batches. The first batch can begin before the requested offset, and the last
//! batch can be cut short. A control batch (*marker*) ends a transaction. It takes an offset, but has no record for
//! applications. Kafka also returns the records of aborted transactions, together with a list of these transactions.

use std::collections::HashSet;
use std::io::Read as _;

use bytes::{Buf as _, Bytes};
use kafka_protocol::compression::{Decompressor as _, Gzip, Snappy};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::records::{Compression, Record, RecordBatchDecoder};

use super::protocol::KafkaError;

/// Size of the first two fields of a batch: base offset and batch length. The batch length does not count them.
const PREFIX_BYTES: usize = 12;
/// Position of `lastOffsetDelta` in a batch.
const LAST_OFFSET_AT: usize = 23;
/// Position of `producerId` in a batch.
const PRODUCER_AT: usize = 43;
/// Position of `attributes` in a batch.
const ATTRIBUTES_AT: usize = 21;
const TRANSACTIONAL: i16 = 1 << 4;
const MARKER: i16 = 1 << 5;
/// The key of the marker that aborts a transaction: version 0, type 0.
const ABORT: [u8; 4] = [0; 4];

/// Decodes the fetched batches of one partition. Returns the records from offset `next` on, without aborted records and
/// transaction markers. Also returns the offset for the next fetch.
pub(crate) fn records(data: PartitionData, next: u64) -> Result<(Vec<Record>, u64), KafkaError> {
    let mut starts: Vec<(i64, i64)> = data
        .aborted_transactions
        .unwrap_or_default()
        .into_iter()
        .map(|aborted| (aborted.first_offset, aborted.producer_id.0))
        .collect();
    starts.sort_unstable();
    let mut starts = starts.into_iter().peekable();
    // The ids of the producers that are inside an aborted transaction at the current offset.
    let mut aborted = HashSet::new();
    let mut rest = data.records.unwrap_or_default();
    let (mut records, mut end) = (Vec::new(), next);
    while let Some(batch) = take_batch(&mut rest)? {
        let last = batch.slice(..8).get_i64().saturating_add(batch.slice(LAST_OFFSET_AT..).get_i32().into());
        let attributes = batch.slice(ATTRIBUTES_AT..).get_i16();
        let producer = batch.slice(PRODUCER_AT..).get_i64();
        while let Some((_, producer)) = starts.next_if(|(first, _)| *first <= last) {
            aborted.insert(producer);
        }
        end = end.max(u64::try_from(last).map_err(KafkaError::malformed)? + 1);
        if attributes & MARKER == 0 && attributes & TRANSACTIONAL != 0 && aborted.contains(&producer) {
            continue;
        }
        let decoded = RecordBatchDecoder::decode_with_custom_compression(&mut batch.clone(), Some(decompress));
        let decoded = decoded.map_err(KafkaError::malformed)?.records;
        if attributes & MARKER != 0 {
            let is_abort = decoded.iter().any(|record| record.key.as_deref() == Some(&ABORT));
            if is_abort {
                aborted.remove(&producer);
            }
            continue;
        }
        records.extend(
            decoded.into_iter().filter(|record| u64::try_from(record.offset).is_ok_and(|offset| offset >= next)),
        );
    }
    Ok((records, end))
}

/// Decompresses the records of a batch. This function decodes LZ4 and zstd itself: the features of kafka-protocol would
/// add a C library for LZ4.
fn decompress(bytes: &mut Bytes, compression: Compression) -> anyhow::Result<Bytes> {
    match compression {
        Compression::None => Ok(bytes.clone()),
        Compression::Gzip => Gzip::decompress(bytes, |plain| Ok(plain.clone())),
        Compression::Snappy => Snappy::decompress(bytes, |plain| Ok(plain.clone())),
        Compression::Lz4 => {
            let mut plain = Vec::new();
            lz4_flex::frame::FrameDecoder::new(bytes.as_ref()).read_to_end(&mut plain)?;
            Ok(plain.into())
        }
        Compression::Zstd => Ok(zstd::decode_all(bytes.as_ref())?.into()),
    }
}

/// Takes the next complete batch.
fn take_batch(rest: &mut Bytes) -> Result<Option<Bytes>, KafkaError> {
    if rest.len() < PREFIX_BYTES {
        return Ok(None);
    }
    let len = usize::try_from(rest.slice(8..).get_i32()).map_err(KafkaError::malformed)? + PREFIX_BYTES;
    if rest.len() < len {
        return Ok(None);
    }
    if len < PRODUCER_AT + 8 {
        return Err(KafkaError::malformed("a batch is too short"));
    }
    Ok(Some(rest.split_to(len)))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::messages::ProducerId;
    use kafka_protocol::messages::fetch_response::AbortedTransaction;
    use kafka_protocol::records::{RecordBatchEncoder, RecordEncodeOptions, TimestampType};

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
            sequence: 0,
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

    fn data(batches: &[&[Record]], aborted: &[(i64, i64)]) -> PartitionData {
        let mut bytes = BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression: Compression::None };
        for batch in batches {
            RecordBatchEncoder::encode(&mut bytes, *batch, &options).unwrap();
        }
        let aborted = aborted.iter().map(|(producer, first)| {
            AbortedTransaction::default().with_producer_id(ProducerId(*producer)).with_first_offset(*first)
        });
        PartitionData::default().with_records(Some(bytes.freeze())).with_aborted_transactions(Some(aborted.collect()))
    }

    fn offsets(data: PartitionData, next: u64) -> (Vec<i64>, u64) {
        let (records, end) = records(data, next).unwrap();
        (records.iter().map(|record| record.offset).collect(), end)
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
        assert_eq!(offsets(data(&batches, &[(1, 2)]), 0), (vec![0, 4, 5, 7], 9));
    }

    #[test]
    fn transaction_markers_advance_the_next_offset() {
        assert_eq!(offsets(data(&[&[marker(1, 7, true)]], &[]), 7), (vec![], 8));
    }

    #[test]
    fn batch_can_begin_earlier_and_the_last_one_can_be_cut() {
        let whole = data(&[&[record(-1, 4), record(-1, 5)], &[record(-1, 6)]], &[]);
        assert_eq!(offsets(whole.clone(), 5), (vec![5, 6], 7));
        let bytes = whole.records.unwrap();
        let cut = PartitionData::default().with_records(Some(bytes.slice(..bytes.len() - 1)));
        assert_eq!(offsets(cut, 5), (vec![5], 6));
    }

    #[test]
    fn damaged_data_are_rejected() {
        let mut bytes = data(&[&[record(-1, 0)]], &[]).records.unwrap().to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        assert!(records(PartitionData::default().with_records(Some(bytes.into())), 0).is_err());
        assert!(records(PartitionData::default().with_records(Some(vec![0xff; 80].into())), 0).is_err());
        assert!(records(PartitionData::default().with_records(Some(vec![0; 80].into())), 0).is_err());
    }
}
