//! The two records of a chunk, in protobuf. The bodies of a decoded chunk are slices of its record.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::limits::BATCH_BYTES_MAX;
use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::chunks::MESSAGES_MAX;
use crate::failure::Failure;
use crate::jobs::Job;
use crate::record::{BacklogRecord, Mark, RecordError, VERSION, check_version, malformed};

/// The name of a record with saved messages is this prefix and the number of its chunk.
pub const CHUNK_PREFIX: &str = broky_proto::system::JOBS;
/// The name of a record with the states of saved messages is this prefix and the number of their chunk.
pub const STATES_PREFIX: &str = "states/";
/// A record must fit into one push. A chunk omits a longer body, so a failover reports that message as lost.
const BODY_BYTES_MAX: usize = BATCH_BYTES_MAX - 1_024 - 512;

/// A message in a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedMessage {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// The token (hash) of the message's `key_partition`.
    pub token: Token,
    /// When the leader stored the message, in Unix nanoseconds.
    pub stored_at: i64,
    /// The encoded message. Empty when only a member had it.
    pub body: Bytes,
}

/// The states of a chunk's messages, by their index.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct States {
    /// One bit for each message, the lowest first. It is set when the message is settled.
    settled: Vec<u8>,
    /// The number of deliveries and the mark of each unsettled message that has any.
    tried: BTreeMap<usize, (u32, Mark)>,
    failures: BTreeMap<u64, Arc<Failure>>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ChunkRecord {
    #[prost(uint32, tag = "1")]
    version: u32,
    /// Five numbers for each message: vbucket, offset, token, time and length. The time is the difference to that of
    /// the previous message, modulo 2^64.
    #[prost(uint64, repeated, tag = "2")]
    heads: Vec<u64>,
    #[prost(bytes = "bytes", tag = "3")]
    bodies: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatesRecord {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(bytes = "vec", tag = "2")]
    settled: Vec<u8>,
    /// Five numbers for each entry of [`States::tried`]: the index, the deliveries, and the fields of the mark.
    #[prost(uint64, repeated, tag = "3")]
    tried: Vec<u64>,
    /// The indexes in [`States::failures`], and their errors. An empty text repeats the previous one.
    #[prost(uint64, repeated, tag = "4")]
    failed: Vec<u64>,
    #[prost(string, repeated, tag = "5")]
    errors: Vec<String>,
    /// Their members, like `errors`, and their times. Records of 0.5.0 and older lack both.
    #[prost(string, repeated, tag = "6")]
    failed_by: Vec<String>,
    #[prost(uint64, repeated, tag = "7")]
    failed_at_ms: Vec<u64>,
}

impl BacklogRecord {
    pub(super) fn chunk(number: u64, payload: Bytes) -> Self {
        Self { name: format!("{CHUNK_PREFIX}{number}"), payload }
    }

    pub(super) fn states(number: u64, states: &States) -> Self {
        let numbers = |(index, (attempts, mark)): (&usize, &(u32, Mark))| {
            [*index as u64, u64::from(*attempts)].into_iter().chain(mark.to_numbers())
        };
        let tried = states.tried.iter().flat_map(numbers).collect();
        let failures = states.failures.values();
        let record = StatesRecord {
            version: VERSION,
            settled: states.settled.clone(),
            tried,
            failed: states.failures.keys().copied().collect(),
            errors: without_repeats(failures.clone().map(|it| &it.error)),
            failed_by: without_repeats(failures.clone().map(|it| &it.member)),
            failed_at_ms: failures.map(|it| it.at_ms).collect(),
        };
        Self { name: format!("{STATES_PREFIX}{number}"), payload: record.encode_to_vec().into() }
    }

    /// Removes a chunk. The states go last, because a chunk without them has only unsettled messages.
    pub(super) fn removals(number: u64) -> [Self; 2] {
        [CHUNK_PREFIX, STATES_PREFIX].map(|prefix| Self { name: format!("{prefix}{number}"), payload: Bytes::new() })
    }

    /// The number of the chunk, if this record has its messages.
    #[must_use]
    pub fn chunk_number(&self) -> Option<u64> {
        self.name.strip_prefix(CHUNK_PREFIX)?.parse().ok()
    }

    /// The number of the chunk, if this record has its states.
    pub(super) fn states_number(&self) -> Option<u64> {
        self.name.strip_prefix(STATES_PREFIX)?.parse().ok()
    }
}

impl States {
    pub(super) fn decode(payload: &[u8]) -> Result<Self, RecordError> {
        let StatesRecord { version, settled, tried, failed, errors, failed_by, failed_at_ms } =
            StatesRecord::decode(payload).map_err(malformed)?;
        check_version(version)?;
        let (tried, []) = tried.as_chunks::<5>() else { return Err(RecordError::Offsets) };
        let entry = |[index, attempts, mark @ ..]: &[u64; 5]| {
            Some((usize::try_from(*index).ok()?, (u32::try_from(*attempts).ok()?, Mark::of_numbers(*mark))))
        };
        let mut details = with_repeats(&failed_by).zip(failed_at_ms);
        let failures = failed.into_iter().zip(with_repeats(&errors)).filter_map(|(index, error)| {
            let (member, at_ms) = details.next().filter(|(_, at_ms)| *at_ms > 0).unwrap_or_default();
            Some((index, Arc::new(Failure::new(error, member, at_ms)?)))
        });
        Ok(Self {
            settled,
            failures: failures.collect(),
            tried: tried.iter().map(entry).collect::<Option<_>>().ok_or(RecordError::Offsets)?,
        })
    }

    pub(super) fn is_settled(&self, index: usize) -> bool {
        self.settled.get(index / 8).is_some_and(|bits| bits >> (index % 8) & 1 == 1)
    }

    pub(super) fn settle(&mut self, index: usize) {
        self.settled.resize(self.settled.len().max(index / 8 + 1), 0);
        self.settled.iter_mut().skip(index / 8).take(1).for_each(|bits| *bits |= 1 << (index % 8));
    }

    /// Records the deliveries and the mark of an unsettled message.
    pub(super) fn add(&mut self, index: usize, job: &Job, mark: Option<Mark>) {
        if job.attempts > 0 || mark.is_some() {
            self.tried.insert(index, (job.attempts, mark.unwrap_or_default()));
            self.failures.extend(job.failure.clone().map(|failure| (index as u64, failure)));
        }
    }

    pub(super) fn failure(&self, index: usize) -> Option<Arc<Failure>> {
        self.failures.get(&(index as u64)).cloned()
    }

    /// The deliveries and the mark of an unsettled message.
    pub(super) fn tried(&self, index: usize) -> (u32, Mark) {
        self.tried.get(&index).copied().unwrap_or_default()
    }
}

/// Replaces each text that repeats the previous one by an empty one.
fn without_repeats<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut previous = None;
    texts.map(|text| if previous.replace(text) == Some(text) { String::new() } else { text.clone() }).collect()
}

fn with_repeats(texts: &[String]) -> impl Iterator<Item = &str> {
    texts.iter().scan("", |previous, text| {
        if !text.is_empty() {
            *previous = text;
        }
        Some(*previous)
    })
}

pub(super) fn encode_chunk<'a>(jobs: impl Iterator<Item = &'a Job> + Clone) -> Bytes {
    let (mut heads, mut previous) = (Vec::new(), 0);
    let mut bodies = BytesMut::with_capacity(jobs.clone().map(Job::body_len).sum());
    for job in jobs {
        let body = job.body.as_deref().filter(|body| body.len() <= BODY_BYTES_MAX).unwrap_or_default();
        let time = job.stored_at.wrapping_sub(std::mem::replace(&mut previous, job.stored_at));
        let (vbucket, token) = (job.vbucket.0.into(), job.token.0.into());
        heads.extend([vbucket, job.offset.0, token, time.cast_unsigned(), body.len() as u64]);
        bodies.extend_from_slice(body);
    }
    ChunkRecord { version: VERSION, heads, bodies: bodies.freeze() }.encode_to_vec().into()
}

/// Decodes the messages of a chunk, settled or not.
///
/// # Errors
/// See [`RecordError`].
pub fn saved_messages(payload: &Bytes) -> Result<Vec<SavedMessage>, RecordError> {
    let ChunkRecord { version, heads, mut bodies } = ChunkRecord::decode(payload.clone()).map_err(malformed)?;
    check_version(version)?;
    let (heads, []) = heads.as_chunks::<5>() else { return Err(RecordError::Offsets) };
    let mut stored_at = 0_i64;
    let decode = |[vbucket, offset, token, time, len]: &[u64; 5]| {
        stored_at = stored_at.wrapping_add(time.cast_signed());
        let len = usize::try_from(*len).ok().filter(|len| *len <= bodies.len())?;
        let (vbucket, token) = (VBucketId(u16::try_from(*vbucket).ok()?), Token(u32::try_from(*token).ok()?));
        Some(SavedMessage { vbucket, offset: Offset(*offset), token, stored_at, body: bodies.split_to(len) })
    };
    let messages: Option<Vec<_>> = heads.iter().map(decode).collect();
    messages.filter(|messages| messages.len() <= MESSAGES_MAX).ok_or(RecordError::Offsets)
}
