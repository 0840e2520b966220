//! The records that a group stores: its [`Progress`] in each vbucket, and its [`Roster`].
//!
//! Both are encoded in protobuf, so that a later version can add fields. The version number in a record rises when an
//! older version of broky would misread the record. A [`Progress`] without unsettled messages takes about 10 bytes.
//! Each run of unsettled messages adds about 3 bytes.

use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use bytes::Bytes;
use prost::Message as _;
use thiserror::Error;

use crate::members::{MEMBERS_MAX, MemberId};
use crate::options::{OptionError, Options};
use crate::outbox::Gap;

const VERSION: u32 = 1;
/// The maximum number of unsettled messages in one record. A running group never reaches this limit. It prevents a
/// damaged record from exhausting the memory.
pub const UNSETTLED_MAX: u64 = 1 << 20;

/// The position of a group in one vbucket.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Progress {
    /// The vbucket's lineage: a number that identifies the unbroken log history to which this record's offsets refer.
    pub lineage: Lineage,
    /// Below this offset, each message is settled unless `unsettled` or `postponed` contains it. No message at or after
    /// this offset is settled.
    pub end: Offset,
    /// The unsettled messages below `end`, in ascending order.
    pub unsettled: Vec<UnsettledRun>,
    /// The postponed `key_partition`s, each as its token (hash) and an offset. All messages of the key_partition from
    /// the offset on are unsettled, except those in `settled`.
    pub postponed: Vec<(Token, Offset)>,
    /// Offsets of messages that are settled, even if an entry of `postponed` covers them. In ascending order. The list
    /// may also contain offsets of other key_partitions.
    pub settled: Vec<Offset>,
    /// Offsets that the group can no longer deliver. The record keeps this gap until a member confirms the gap notice.
    pub gap: Option<Gap>,
}

/// Unsettled messages with contiguous offsets and the same number of deliveries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnsettledRun {
    /// The offset of the first message.
    pub first: Offset,
    /// The number of messages, at least one.
    pub count: u64,
    /// The number of deliveries of each message.
    pub attempts: u32,
}

/// The options of a group, and its members. After a failover, the next coordinator waits for these members to rejoin.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Roster {
    /// The group's options.
    pub options: Options,
    /// The id and name of each member.
    pub members: Vec<(MemberId, String)>,
}

/// Why stored bytes are not a valid record. After this error, the caller must not start the consumer group. Without its
/// stored progress, the group would skip or repeat messages.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RecordError {
    /// The bytes are not protobuf.
    #[error("malformed group record: {0}")]
    Malformed(String),
    /// A later version of broky wrote the record.
    #[error("group record of version {0}; this is version {VERSION}")]
    Version(u32),
    /// The record contains impossible offsets, or too many unsettled messages.
    #[error("group record with impossible offsets")]
    Offsets,
    /// The record's vbucket number is out of range.
    #[error("group record of vbucket {0}")]
    VBucket(u32),
    /// The record lists too many members, or its numbers of member ids and names differ.
    #[error("group record with impossible members")]
    Members,
    /// The options are invalid, or this version does not know them.
    #[error("group record with invalid options")]
    Options(#[from] OptionError),
}

#[derive(Clone, PartialEq, prost::Message)]
struct ProgressRecord {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint64, tag = "2")]
    lineage: u64,
    #[prost(uint64, tag = "3")]
    end: u64,
    /// Three numbers for each run of unsettled messages: the distance from the end of the previous run, the message
    /// count, and the delivery count. For the first run, the distance is its first offset.
    #[prost(uint64, repeated, tag = "4")]
    unsettled: Vec<u64>,
    /// The start and end of the gap, and the number of lost messages. Empty when there is no gap.
    #[prost(uint64, repeated, tag = "5")]
    gap: Vec<u64>,
    /// The pairs of [`Progress::postponed`]: token, offset, token, offset, and so on.
    #[prost(uint64, repeated, tag = "7")]
    postponed: Vec<u64>,
    /// `Progress::settled`, with each offset stored as the distance from the previous one. For example, the offsets 10,
    /// 12 and 15 become 10, 2 and 3.
    #[prost(uint64, repeated, tag = "8")]
    settled: Vec<u64>,
    /// The vbucket of this record. Only set when the record is a part of [`ProgressRecords`].
    #[prost(uint32, tag = "6")]
    vbucket: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ProgressRecords {
    #[prost(message, repeated, tag = "1")]
    records: Vec<ProgressRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RosterRecord {
    #[prost(uint32, tag = "1")]
    version: u32,
    /// The group's options: each name is followed by its value.
    #[prost(string, repeated, tag = "2")]
    options: Vec<String>,
    #[prost(fixed64, repeated, tag = "3")]
    members: Vec<u64>,
    #[prost(string, repeated, tag = "4")]
    names: Vec<String>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    patterns: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    key_partitions: Vec<Bytes>,
}

impl UnsettledRun {
    /// The offset after the last message of this run.
    pub(crate) fn end(&self) -> Offset {
        self.first.plus(self.count)
    }
}

impl Progress {
    /// The first offset that is not settled. After a failover, the next coordinator starts to read at this offset.
    #[must_use]
    pub fn floor(&self) -> Offset {
        let unsettled = self.unsettled.first().map(|run| run.first);
        let postponed = self.postponed.iter().map(|(_, from)| *from);
        unsettled.into_iter().chain(postponed).min().unwrap_or(self.end)
    }

    /// Encodes the progress as a record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.to_record().encode_to_vec()
    }

    /// Encodes the progress of several vbuckets as one record.
    #[must_use]
    pub fn encode_all<'a>(all: impl IntoIterator<Item = (VBucketId, &'a Self)>) -> Vec<u8> {
        let record = |(vbucket, progress): (VBucketId, &Self)| ProgressRecord {
            vbucket: u32::from(vbucket.0),
            ..progress.to_record()
        };
        ProgressRecords { records: all.into_iter().map(record).collect() }.encode_to_vec()
    }

    fn to_record(&self) -> ProgressRecord {
        let mut previous = Offset::ZERO;
        let mut unsettled = Vec::with_capacity(self.unsettled.len() * 3);
        for run in &self.unsettled {
            unsettled.extend([run.first.since(previous), run.count, u64::from(run.attempts)]);
            previous = run.end();
        }
        let gap = self.gap.map_or(Vec::new(), |gap| vec![gap.from.0, gap.to.0, gap.messages]);
        let postponed = self.postponed.iter().flat_map(|(token, from)| [u64::from(token.0), from.0]).collect();
        let previous = std::iter::once(&Offset::ZERO).chain(&self.settled);
        let settled = previous.zip(&self.settled).map(|(previous, offset)| offset.since(*previous)).collect();
        let (lineage, end) = (self.lineage.0, self.end.0);
        ProgressRecord { version: VERSION, lineage, end, unsettled, gap, postponed, settled, vbucket: 0 }
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::of_record(ProgressRecord::decode(bytes).map_err(malformed)?)
    }

    /// Decodes the progress of several vbuckets.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<(VBucketId, Self)>, RecordError> {
        let ProgressRecords { records } = ProgressRecords::decode(bytes).map_err(malformed)?;
        let decode = |record: ProgressRecord| {
            let vbucket = u16::try_from(record.vbucket).map_err(|_| RecordError::VBucket(record.vbucket))?;
            Ok((VBucketId(vbucket), Self::of_record(record)?))
        };
        records.into_iter().map(decode).collect()
    }

    fn of_record(record: ProgressRecord) -> Result<Self, RecordError> {
        check_version(record.version)?;
        let (runs, rest) = record.unsettled.as_chunks::<3>();
        let unsettled = decode_runs(runs, record.end).filter(|_| rest.is_empty()).ok_or(RecordError::Offsets)?;
        let (postponed, rest) = record.postponed.as_chunks::<2>();
        let decode = |[token, from]: &[u64; 2]| Some((Token(u32::try_from(*token).ok()?), Offset(*from)));
        let postponed = postponed.iter().map(decode).collect::<Option<_>>();
        let postponed = postponed.filter(|_| rest.is_empty()).ok_or(RecordError::Offsets)?;
        let mut last = 0_u64;
        let settled = record.settled.iter().map(|distance| {
            last = last.checked_add(*distance)?;
            Some(Offset(last))
        });
        let settled = settled.collect::<Option<_>>().ok_or(RecordError::Offsets)?;
        let gap = match *record.gap {
            [] => None,
            [from, to, messages] if from < to => Some(Gap { from: Offset(from), to: Offset(to), messages }),
            _ => return Err(RecordError::Offsets),
        };
        let (lineage, end) = (Lineage(record.lineage), Offset(record.end));
        Ok(Self { lineage, end, unsettled, postponed, settled, gap })
    }
}

/// Decodes the runs of unsettled messages. Returns `None` when the runs do not ascend, exceed `end`, or contain too
/// many messages.
fn decode_runs(runs: &[[u64; 3]], end: u64) -> Option<Vec<UnsettledRun>> {
    let (mut previous, mut total) = (0_u64, 0_u64);
    let decode = |[distance, count, attempts]: &[u64; 3]| {
        let first = previous.checked_add(*distance)?;
        previous = first.checked_add(*count).filter(|run_end| *count > 0 && *run_end <= end)?;
        total = total.checked_add(*count).filter(|total| *total <= UNSETTLED_MAX)?;
        Some(UnsettledRun { first: Offset(first), count: *count, attempts: u32::try_from(*attempts).ok()? })
    };
    runs.iter().map(decode).collect()
}

impl Roster {
    /// Encodes the options and members as a record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let options = self.options.values().into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect();
        let (members, names) = self.members.iter().map(|(id, name)| (id.0, name.clone())).unzip();
        let Options { patterns, key_partitions, .. } = self.options.clone();
        RosterRecord { version: VERSION, options, members, names, patterns, key_partitions }.encode_to_vec()
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let record = RosterRecord::decode(bytes).map_err(malformed)?;
        check_version(record.version)?;
        if record.members.len() != record.names.len() || record.members.len() > MEMBERS_MAX {
            return Err(RecordError::Members);
        }
        let (options, _) = record.options.as_chunks::<2>();
        let options = Options::parse(options.iter().map(|[name, value]| (name.as_str(), value.as_str())))?;
        let options = options.reading(record.patterns, record.key_partitions);
        Ok(Self { options, members: record.members.into_iter().map(MemberId).zip(record.names).collect() })
    }
}

fn malformed(error: prost::DecodeError) -> RecordError {
    RecordError::Malformed(error.to_string())
}

fn check_version(version: u32) -> Result<(), RecordError> {
    if version == VERSION { Ok(()) } else { Err(RecordError::Version(version)) }
}

#[cfg(test)]
#[path = "record_tests.rs"]
mod tests;
