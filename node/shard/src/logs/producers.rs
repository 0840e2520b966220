//! The deduplication state of a vbucket as a frame or a saved file carries it.

use broky_proto::data_v1::{self, SyncedVBucket};
use broky_proto::id::{Offset, ProducerId, Sequence};
use broky_proto::replicate::PeerError;
use broky_replication::{DedupPart, ProducerState, RetryKey, SequenceRun};

/// No producer pushes more in a row. Sums of such counts do not overflow.
const RUN_MESSAGES_MAX: u64 = 1 << 56;

/// The caller sets the fields about the log.
pub(crate) fn encode_part(part: DedupPart) -> SyncedVBucket {
    SyncedVBucket {
        producers: part.producers.into_iter().map(encode_producer).collect(),
        has_forgotten: part.has_forgotten,
        retry_keys: part.keys.iter().flat_map(|key| [key.id.0, key.sequence.0, key.offset.0]).collect(),
        marks: part.marks.iter().map(|mark| mark.0).collect(),
        ..SyncedVBucket::default()
    }
}

pub(crate) fn decode_part(part: &SyncedVBucket) -> Result<DedupPart, PeerError> {
    let (keys, []) = part.retry_keys.as_chunks() else { return Err(PeerError::Lengths) };
    let key = |&[id, sequence, offset]: &[u64; 3]| RetryKey {
        offset: offset_of(offset),
        id: ProducerId(id),
        sequence: Sequence(sequence),
    };
    Ok(DedupPart {
        producers: part.producers.iter().map(decode_producer).collect::<Result<_, _>>()?,
        keys: keys.iter().map(key).collect(),
        has_forgotten: part.has_forgotten,
        marks: part.marks.iter().copied().map(Offset).collect(),
    })
}

fn encode_producer(known: ProducerState) -> data_v1::ProducerState {
    data_v1::ProducerState {
        id: known.id.0,
        last: known.last.0,
        used: known.used.0,
        run_firsts: known.runs.iter().map(|run| run.first.0).collect(),
        run_counts: known.runs.iter().map(|run| run.count).collect(),
        run_offsets: known.runs.iter().map(|run| run.offset.0).collect(),
        has_dropped: known.has_dropped,
    }
}

fn decode_producer(known: &data_v1::ProducerState) -> Result<ProducerState, PeerError> {
    if [known.run_counts.len(), known.run_offsets.len()] != [known.run_firsts.len(); 2] {
        return Err(PeerError::Lengths);
    }
    let overflows = |(offset, count): (&u64, &u64)| *count > RUN_MESSAGES_MAX || offset.checked_add(*count).is_none();
    if known.run_offsets.iter().zip(&known.run_counts).any(overflows) {
        return Err(PeerError::Malformed("a run of a producer ends beyond the last offset".to_owned()));
    }
    let runs = known.run_firsts.iter().zip(&known.run_counts).zip(&known.run_offsets);
    let run = |((first, count), offset): ((&u64, &u64), &u64)| SequenceRun {
        first: Sequence(*first),
        count: *count,
        offset: Offset(*offset),
    };
    Ok(ProducerState {
        id: ProducerId(known.id),
        last: Sequence(known.last),
        runs: runs.map(run).collect(),
        has_dropped: known.has_dropped,
        used: offset_of(known.used),
    })
}

/// No message has the last offset. With that of a faulty leader, the end of a range would overflow.
fn offset_of(number: u64) -> Offset {
    Offset(number.min(u64::MAX - 1))
}
