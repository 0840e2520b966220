//! The records in which a stopped shard saves its replicas. A [`Loader`](crate::Loader) loads them into a new shard.
//!
//! A shard has three lists of records, in the order of their worth:
//!
//! 1. The *state*: the bounds and producers of each log, and all values. The records of groups and MQTT sessions are values.
//! 2. The uncommitted blocks, because a follower learns of a commit late.
//! 3. The *history*: the committed blocks, newest first. Nodes stop at different times, so a group may not have read the last jobs.
//!
//! The history may end anywhere. A [`Survey`] finds how far it reaches, and the loader marks a log that lacks older messages as
//! *cut*. A leader that has those messages sends its whole log again.
//!
//! **Invariant:** a loaded replica has the offsets, epochs, values and producers that its process had at its end. To the other
//! nodes it is a replica that was paused, so the usual rules decide which log wins. [`broky_ring::saved`] decides whether it loads.

use std::iter::Sum;

use broky_delivery::{Block, Retained};
use broky_proto::data_v1::{ProducerState, SyncedVBucket};
use broky_proto::id::{Epoch, Lineage, Offset, ProducerId, Sequence, VBucketId};
use broky_proto::planted::Bug;
use broky_replication::{EpochHistory, Log, LogSummary, Replica};
use prost::Message as _;
use rustc_hash::FxHashMap;
use thiserror::Error;

use crate::ids::ShardId;
use crate::logs::Logs;
use crate::logs::open_block::Origin;
use crate::logs::producers::{decode_part, encode_part};

/// A record holds about so many producers, and as many retry keys.
const PART_ENTRIES: usize = 32 << 10;

/// The records are not those that a shard has saved. Do not use the shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the saved records do not fit together")]
pub struct InvalidRecords;

/// One record of a stopped shard. At least one of its two parts has bytes.
#[derive(Clone, Debug)]
pub struct SavedRecord<'a> {
    /// Describes the body.
    pub head: Vec<u8>,
    /// Stored messages.
    pub body: &'a [u8],
}

/// Finds how far the saved blocks of each vbucket reach back.
#[derive(Default, Debug)]
pub struct Survey {
    /// The lowest offset in the blocks, by the number of the vbucket.
    oldest: FxHashMap<u64, Offset>,
    newest: (Lineage, Epoch),
    vbuckets_min: u32,
}

/// The numbers of the saved replicas, by their [`broky_ring::saved::Standing`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Loaded {
    /// Loaded with all committed messages.
    pub complete: usize,
    /// Loaded outside the ISR.
    pub stale: usize,
    /// Not loaded.
    pub skipped: usize,
}

/// Describes the body of a record: none for a log, stored messages for a block, and one of them for a value.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Head {
    /// The vbucket of a log or a value.
    #[prost(uint32, tag = "1")]
    pub(crate) vbucket: u32,
    #[prost(message, optional, tag = "2")]
    pub(crate) log: Option<SavedLog>,
    /// Three numbers for each run of a block: the vbucket, the first offset and the count.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) runs: Vec<u64>,
    #[prost(bool, tag = "4")]
    pub(crate) has_system: bool,
    #[prost(bool, tag = "5")]
    pub(crate) has_retained: bool,
    #[prost(bool, tag = "6")]
    pub(crate) has_ttl: bool,
    /// Four numbers for each origin of an uncommitted block: the first message, the count, the producer and the sequence.
    #[prost(uint64, repeated, tag = "7")]
    pub(crate) origins: Vec<u64>,
    /// The shard of a block.
    #[prost(uint32, tag = "8")]
    pub(crate) shard: u32,
    /// Some producers and retry keys of the vbucket. Such records follow its log.
    #[prost(message, optional, tag = "9")]
    pub(crate) producers: Option<SyncedVBucket>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SavedLog {
    #[prost(uint64, tag = "1")]
    lineage: u64,
    #[prost(uint64, tag = "2")]
    start: u64,
    #[prost(uint64, tag = "3")]
    high_watermark: u64,
    #[prost(uint64, tag = "4")]
    end: u64,
    /// Each epoch is followed by its first offset.
    #[prost(uint64, repeated, tag = "5")]
    epochs: Vec<u64>,
    /// Up to 0.7.0, this record holds the producers and the retry keys.
    #[prost(message, repeated, tag = "6")]
    producers: Vec<ProducerState>,
    #[prost(bool, tag = "7")]
    has_forgotten: bool,
    /// False while a follower waits for the values below the start of its log. Files of 0.4.0 do not tell.
    #[prost(bool, tag = "8")]
    has_values: bool,
    /// See [`LogSummary::synced`]. Files of 0.4.0 do not tell.
    #[prost(uint64, optional, tag = "9")]
    synced: Option<u64>,
    /// The first offset of each hole is followed by its end.
    #[prost(uint64, repeated, tag = "10")]
    holes: Vec<u64>,
    #[prost(fixed64, repeated, tag = "11")]
    retry_keys: Vec<u64>,
    /// See [`LogSummary::is_cut`].
    #[prost(bool, tag = "12")]
    is_cut: bool,
    /// See [`broky_replication::Dedup::known_end`].
    #[prost(uint64, tag = "13")]
    producers_end: u64,
    /// See [`Replica::lacks_tail`].
    #[prost(bool, tag = "14")]
    lacks_tail: bool,
}

/// The records of each log and its values.
pub(crate) fn state_records<'a>(logs: &'a Logs, retained: &'a Retained) -> impl Iterator<Item = SavedRecord<'a>> {
    logs.replicas.iter().filter_map(|(id, replica)| Some((id, replica.as_ref()?))).flat_map(|(id, replica)| {
        let head = Head { vbucket: id.0.into(), ..Head::default() };
        let of_value = head.encode_to_vec();
        let log = SavedLog { has_values: !logs.lacks_values(id), ..SavedLog::of(replica) };
        let log = SavedRecord { head: Head { log: Some(log), ..head }.encode_to_vec(), body: &[] };
        let values = retained.from(id, Offset::ZERO);
        let values = values.map(move |(_, body)| SavedRecord { head: of_value.clone(), body });
        [log].into_iter().chain(producer_records(id, replica)).chain(values)
    })
}

fn producer_records(id: VBucketId, replica: &Replica) -> impl Iterator<Item = SavedRecord<'_>> {
    let dedup = replica.dedup();
    let mut next = (!dedup.is_empty()).then_some(Offset::ZERO);
    std::iter::from_fn(move || {
        let from = next?;
        let offsets = dedup.next_part(from, PART_ENTRIES);
        next = offsets.as_ref().map(|offsets| offsets.end);
        let part = offsets.map_or_else(|| dedup.rest(from), |offsets| dedup.part(offsets));
        let head = Head { vbucket: id.0.into(), producers: Some(encode_part(part)), ..Head::default() };
        Some(SavedRecord { head: head.encode_to_vec(), body: &[] })
    })
}

/// `None` for a block without messages.
pub(crate) fn record_of<'a>(shard: ShardId, block: &'a Block, origins: &[Origin]) -> Option<SavedRecord<'a>> {
    let origins =
        origins.iter().flat_map(|it| [it.first.into(), it.count.into(), it.producer.0, it.sequence.0]).collect();
    let runs = block.runs.iter().flat_map(|run| [run.vbucket.0.into(), run.first.0, run.count.into()]).collect();
    let Block { has_system, has_retained, has_ttl, .. } = *block;
    let shard = shard.0.into();
    let head = Head { runs, origins, has_system, has_retained, has_ttl, shard, ..Head::default() };
    (block.messages > 0).then(|| SavedRecord { head: head.encode_to_vec(), body: block.encoded() })
}

impl Survey {
    /// Notes the head of a record. For a block, returns the shard that has saved it.
    ///
    /// # Errors
    /// See [`InvalidRecords`].
    pub fn note(&mut self, head: &[u8]) -> Result<ShardId, InvalidRecords> {
        let head = Head::decode(head).map_err(|_| InvalidRecords)?;
        if let Some(log) = &head.log {
            let epoch = log.epochs.iter().step_by(2).max().copied().unwrap_or_default();
            self.newest = (self.newest.0.max(Lineage(log.lineage)), self.newest.1.max(Epoch(epoch)));
            self.vbuckets_min = self.vbuckets_min.max(head.vbucket.saturating_add(1));
        }
        for &[vbucket, first, _] in head.runs.as_chunks().0 {
            let oldest = self.oldest.entry(vbucket).or_insert(Offset(first));
            *oldest = Offset(first).min(*oldest);
        }
        head.shard.try_into().map(ShardId).map_err(|_| InvalidRecords)
    }

    /// The highest lineage and the highest epoch of all logs.
    #[must_use]
    pub fn newest(&self) -> (Lineage, Epoch) {
        self.newest
    }

    /// The cluster has had at least this many vbuckets.
    #[must_use]
    pub fn vbuckets_min(&self) -> u32 {
        self.vbuckets_min
    }

    /// Where a log starts when it has only the surveyed blocks. The feed can also have blocks of an earlier copy of the vbucket.
    /// Those are older than all blocks of this log, so they appear only when the log is whole.
    pub(crate) fn start_of(&self, id: VBucketId, log: &Log) -> Offset {
        let oldest = self.oldest.get(&id.0.into()).copied().unwrap_or(log.high_watermark());
        oldest.clamp(log.start(), log.high_watermark())
    }
}

impl Sum for Loaded {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, loaded| Self {
            complete: sum.complete + loaded.complete,
            stale: sum.stale + loaded.stale,
            skipped: sum.skipped + loaded.skipped,
        })
    }
}

impl SavedLog {
    /// Whether the copy has the values below the start of its log. `None` for a file of 0.4.0, which does not tell.
    pub(crate) fn has_all_values(&self) -> Option<bool> {
        self.synced.map(|_| self.has_values)
    }

    fn of(replica: &Replica) -> Self {
        let LogSummary { lineage, start, mut end, mut epochs, holes, synced, is_cut, .. } = replica.summary();
        if Bug::SaveCommittedOnly.is_planted() {
            end = replica.log().high_watermark();
            epochs.truncate(end);
        }
        Self {
            lineage: lineage.0,
            start: start.0,
            high_watermark: replica.log().high_watermark().0,
            end: end.0,
            epochs: epochs.starts().iter().flat_map(|(epoch, start)| [epoch.0, start.0]).collect(),
            producers: Vec::new(),
            has_forgotten: replica.dedup().has_forgotten(),
            retry_keys: Vec::new(),
            producers_end: replica.dedup().known_end().0,
            has_values: true,
            is_cut,
            lacks_tail: replica.lacks_tail(),
            synced: Some(synced.0),
            holes: holes.iter().flat_map(|hole| [hole.start.0, hole.end.0]).collect(),
        }
    }

    pub(crate) fn into_replica(self) -> Option<Replica> {
        let starts = self.epochs.as_chunks().0.iter().map(|&[epoch, start]| (Epoch(epoch), Offset(start)));
        let epochs = EpochHistory::from_starts(starts.collect())?;
        let mut replica = Replica::reopen(LogSummary {
            lineage: Lineage(self.lineage),
            start: Offset(self.start),
            end: Offset(self.end),
            epochs,
            high_watermark: Offset(self.high_watermark),
            holes: self.holes.as_chunks().0.iter().map(|&[from, to]| Offset(from)..Offset(to)).collect(),
            synced: Epoch(self.synced.unwrap_or_default()),
            lacks_values: !self.has_values,
            lacks_producers: self.producers_end < self.high_watermark,
            is_cut: self.is_cut,
        })?;
        let Self { producers, has_forgotten, retry_keys, .. } = self;
        let part = SyncedVBucket { producers, has_forgotten, retry_keys, ..SyncedVBucket::default() };
        replica.dedup_mut().merge(decode_part(&part).ok()?);
        replica.dedup_mut().set_known_end(Offset(self.producers_end));
        replica.set_lacks_tail(self.lacks_tail);
        Some(replica)
    }
}

pub(crate) fn decode_origin(&[first, count, producer, sequence]: &[u64; 4]) -> Option<Origin> {
    Some(Origin {
        first: first.try_into().ok()?,
        index: 0,
        count: count.try_into().ok()?,
        producer: ProducerId(producer),
        sequence: Sequence(sequence),
        reply: None,
    })
}
