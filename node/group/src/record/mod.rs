//! The records that a group stores: its [`Progress`] in each vbucket, its [`Roster`], and its clock. [`crate::progress`] has the
//! records with saved messages.
//!
//! All are encoded in protobuf, so that a later version can add fields. The version number in a record rises when an
//! older version of broky would misread the record. A [`Progress`] without unsettled messages takes about 10 bytes.
//! Each run of unsettled messages adds about 3 bytes.
//!
//! The decoders convert the forms of earlier releases, except for [`Progress::postponed`]. Broky 0.2 dropped the messages behind
//! a failed one from memory, and recorded only the first dropped offset of their key_partition. Only the log tells which offsets
//! have that key_partition. A decoder could move `end` back instead, but the group would then repeat settled messages.

mod clock;
mod roster;

use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use bytes::Bytes;
use prost::Message as _;
use thiserror::Error;

pub(crate) use self::clock::StoredClock;
pub use self::roster::{Roster, Timeline};
use crate::options::OptionError;

/// Releases up to 0.7.0 have written this version for groups without saved messages. It has the fields of [`VERSION`].
const FIRST_VERSION: u32 = 1;
/// The version of rosters, saved messages, and the progress in a log.
pub(crate) const VERSION: u32 = 2;
/// The version of a table of positions.
const TABLE_VERSION: u32 = 3;
/// The version of the progress of enqueued jobs. No record has the version 4.
pub(crate) const QUEUES_VERSION: u32 = 5;
/// The maximum number of unsettled messages in one record. A running group never reaches this limit. It prevents a
/// damaged record from exhausting the memory.
pub const UNSETTLED_MAX: u64 = 1 << 20;

/// The position of a group in one vbucket.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Progress {
    /// The vbucket's lineage: a number that identifies the unbroken log history to which this record's offsets refer.
    pub lineage: Lineage,
    /// Below this offset, each message is settled or saved unless `unsettled` or `postponed` contains it. No message at or after
    /// this offset is settled.
    pub end: Offset,
    /// The unsettled messages below `end`, in ascending order.
    pub unsettled: Vec<UnsettledRun>,
    /// The marks of the unsettled messages that have one, in ascending order.
    pub marks: Vec<(Offset, Mark)>,
    /// The postponed `key_partition`s, each as its token (hash) and an offset. All messages of the key_partition from
    /// the offset on are unsettled, except those in `settled`.
    pub postponed: Vec<(Token, Offset)>,
    /// Offsets of messages that are settled, even if an entry of `postponed` covers them. In ascending order. The list
    /// may also contain offsets of other key_partitions.
    pub settled: Vec<Offset>,
    /// Offsets that the group can no longer deliver. The record keeps this gap until a member confirms the gap notice.
    pub gap: Option<Gap>,
    /// After a seek: below this offset, saved jobs that wait on purpose count although they are not below [`Progress::floor`].
    pub kept_end: Offset,
    /// Whether this is the progress of the enqueued jobs, and not of a log.
    pub is_enqueued: bool,
}

/// The failures and the delay of a message.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Mark {
    /// The number of failures that count towards `max_attempts`.
    pub failures: u32,
    /// How often a member has died or hung while it held the message among others.
    pub suspicions: u8,
    /// When the delay of a nack or a lease ends, in Unix milliseconds on the group's own clock. Otherwise 0.
    pub due_unix_ms: u64,
    /// Whether the message is a dead letter that stays with its group.
    pub is_dead: bool,
    /// Whether the delay and the restored state from the push no longer apply.
    pub is_released: bool,
    /// Whether an operator has retried the message since its last delivery.
    pub is_revived: bool,
    /// Whether the message is replaced or cancelled, and only waits for its worker.
    pub is_replaced: bool,
    /// Whether the message is or was a dead letter whose name another job has taken.
    pub has_lost_name: bool,
    /// Whether a worker has postponed the message, which has a name.
    pub was_postponed: bool,
    /// Whether a run has succeeded, and the message only waits for the end of a later one.
    pub has_succeeded: bool,
    /// The number of a taker's lease. 0 without one.
    pub lease: u32,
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

/// Messages of one vbucket that the group lost before a member settled them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    /// The first lost offset.
    pub from: Offset,
    /// The offset after the last lost message. Not every message in `from..to` need be lost: members may have received
    /// some of them.
    pub to: Offset,
    /// The number of lost messages. For messages that the group could not read in time, it is the number of their
    /// offsets, which includes messages that do not match the group's patterns. A value of
    /// [`COUNTED_GAP_MAX`](broky_proto::limits::COUNTED_GAP_MAX) or more means that the number is unknown.
    pub messages: u64,
}

/// One record of a backlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BacklogRecord {
    /// The record's name within its group, such as `jobs/7`.
    pub name: String,
    /// The content. An empty payload removes the record.
    pub payload: Bytes,
}

/// Why stored bytes are not a valid record. After this error, the caller must not start the consumer group. Without its
/// stored progress, the group would skip or repeat messages.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RecordError {
    /// The bytes are not protobuf.
    #[error("malformed group record: {0}")]
    Malformed(String),
    /// A later version of broky wrote the record.
    #[error("group record of version {0}; this node knows the versions up to {QUEUES_VERSION}")]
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
    /// Four numbers for each of [`Progress::marks`]: the offset, and the fields of the mark.
    #[prost(uint64, repeated, tag = "9")]
    marks: Vec<u64>,
    #[prost(uint64, tag = "10")]
    kept_end: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ProgressRecords {
    #[prost(message, repeated, tag = "1")]
    records: Vec<ProgressRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TableRecord {
    /// Has only the version, at the place where [`ProgressRecords`] has it. So a reader of pages refuses the table.
    #[prost(message, optional, tag = "1")]
    header: Option<ProgressRecord>,
    /// Three numbers for each run of consecutive vbuckets with one lineage: the first vbucket, their number, and the lineage.
    #[prost(uint64, repeated, tag = "2")]
    runs: Vec<u64>,
    /// For each vbucket: its [`Progress::end`] minus that of the previous one.
    #[prost(sint64, repeated, tag = "3")]
    ends: Vec<i64>,
}

impl Mark {
    /// The second number has the suspicions in its lowest byte, then the flags, and then the lease.
    pub(crate) fn to_numbers(self) -> [u64; 3] {
        let flags = u8::from(self.is_dead)
            | u8::from(self.is_released) << 1
            | u8::from(self.is_revived) << 2
            | u8::from(self.is_replaced) << 3
            | u8::from(self.has_lost_name) << 4
            | u8::from(self.was_postponed) << 5
            | u8::from(self.has_succeeded) << 6;
        let [a, b, c, d] = self.lease.to_le_bytes();
        [self.failures.into(), u64::from_le_bytes([self.suspicions, flags, a, b, c, d, 0, 0]), self.due_unix_ms]
    }

    pub(crate) fn of_numbers([failures, packed, due_unix_ms]: [u64; 3]) -> Self {
        let [suspicions, flags, lease @ .., _, _] = packed.to_le_bytes();
        Self {
            failures: failures.try_into().unwrap_or(u32::MAX),
            suspicions,
            due_unix_ms,
            is_dead: flags & 1 != 0,
            is_released: flags & 2 != 0,
            is_revived: flags & 4 != 0,
            is_replaced: flags & 8 != 0,
            has_lost_name: flags & 16 != 0,
            was_postponed: flags & 32 != 0,
            has_succeeded: flags & 64 != 0,
            lease: u32::from_le_bytes(lease),
        }
    }
}

impl Gap {
    /// The gap of one lost message.
    pub(crate) fn of_one(offset: Offset) -> Self {
        Self { from: offset, to: offset.plus(1), messages: 1 }
    }

    /// Joins two gaps of a vbucket into one gap that covers both.
    pub(crate) fn join(self, other: Self) -> Self {
        Self {
            from: self.from.min(other.from),
            to: self.to.max(other.to),
            messages: self.messages.saturating_add(other.messages),
        }
    }
}

impl UnsettledRun {
    /// The offset after the last message of this run.
    pub(crate) fn end(&self) -> Offset {
        self.first.plus(self.count)
    }
}

/// [`Timeline::started_at`] of a group that has read its history.
pub(crate) const NO_HISTORY: i64 = 1;

impl Timeline {
    /// The time of the group's creation or last seek. `None` when the group has read all earlier messages.
    pub(crate) fn history_until(self) -> Option<i64> {
        Some(self.started_at).filter(|at| *at > NO_HISTORY)
    }
}

impl Progress {
    /// The first offset that is neither settled nor saved. After a failover, the next coordinator starts to read at this offset.
    #[must_use]
    pub fn floor(&self) -> Offset {
        let unsettled = self.unsettled.first().map(|run| run.first);
        let postponed = self.postponed.iter().map(|(_, from)| *from);
        unsettled.into_iter().chain(postponed).min().unwrap_or(self.end)
    }

    /// Whether the lineage and the end say everything about the position.
    pub(crate) fn is_plain(&self) -> bool {
        let Self { lineage: _, end: _, unsettled, marks, postponed, settled, gap, kept_end, is_enqueued } = self;
        let has_lists = !(unsettled.is_empty() && marks.is_empty() && postponed.is_empty() && settled.is_empty());
        !has_lists && gap.is_none() && *kept_end == Offset::ZERO && !is_enqueued
    }

    /// Encodes only the lineages and the ends of ascending vbuckets, in one to three bytes for each.
    #[must_use]
    pub fn encode_table<'a>(all: impl IntoIterator<Item = (VBucketId, &'a Self)>) -> Vec<u8> {
        let (mut runs, mut ends) = (Vec::<[u64; 3]>::new(), Vec::new());
        let mut previous = 0;
        for (VBucketId(id), Self { lineage, end, .. }) in all {
            match runs.last_mut() {
                Some([first, count, of]) if *first + *count == u64::from(id) && *of == lineage.0 => *count += 1,
                _ => runs.push([id.into(), 1, lineage.0]),
            }
            ends.push(end.0.wrapping_sub(std::mem::replace(&mut previous, end.0)).cast_signed());
        }
        let header = Some(ProgressRecord { version: TABLE_VERSION, ..ProgressRecord::default() });
        TableRecord { header, runs: runs.concat(), ends }.encode_to_vec()
    }

    /// Decodes the result of [`Progress::encode_table`].
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode_table(bytes: &[u8]) -> Result<Vec<(VBucketId, Self)>, RecordError> {
        let TableRecord { header, runs, ends } = TableRecord::decode(bytes).map_err(malformed)?;
        let version = header.map_or(0, |header| header.version);
        if version != TABLE_VERSION {
            return Err(RecordError::Version(version));
        }
        let (runs, []) = runs.as_chunks::<3>() else { return Err(RecordError::Offsets) };
        let mut vbuckets = runs
            .iter()
            .flat_map(|[first, count, lineage]| (*first..first.saturating_add(*count)).map(|id| (id, *lineage)));
        let mut end = 0_u64;
        let position = |difference: i64| {
            let (id, lineage) = vbuckets.next()?;
            end = end.wrapping_add_signed(difference);
            Some((
                VBucketId(id.try_into().ok()?),
                Self { lineage: Lineage(lineage), end: Offset(end), ..Self::default() },
            ))
        };
        let all: Option<Vec<_>> = ends.into_iter().map(position).collect();
        all.filter(|_| vbuckets.next().is_none()).ok_or(RecordError::Offsets)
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
        let marks = self.marks.iter().flat_map(|(offset, mark)| [offset.0].into_iter().chain(mark.to_numbers()));
        let version = if self.is_enqueued { QUEUES_VERSION } else { VERSION };
        ProgressRecord {
            version,
            lineage,
            end,
            unsettled,
            gap,
            postponed,
            settled,
            vbucket: 0,
            marks: marks.collect(),
            kept_end: self.kept_end.0,
        }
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
        let is_enqueued = record.version == QUEUES_VERSION;
        if !is_enqueued {
            check_version(record.version)?;
        }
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
        let (marks, []) = record.marks.as_chunks::<4>() else { return Err(RecordError::Offsets) };
        let marks = marks.iter().map(|[offset, mark @ ..]| (Offset(*offset), Mark::of_numbers(*mark))).collect();
        Ok(Self {
            lineage,
            end,
            unsettled,
            marks,
            postponed,
            settled,
            gap,
            kept_end: Offset(record.kept_end),
            is_enqueued,
        })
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

pub(crate) fn malformed(error: prost::DecodeError) -> RecordError {
    RecordError::Malformed(error.to_string())
}

pub(crate) fn check_version(version: u32) -> Result<(), RecordError> {
    if (FIRST_VERSION..=VERSION).contains(&version) { Ok(()) } else { Err(RecordError::Version(version)) }
}

#[cfg(test)]
mod tests;
