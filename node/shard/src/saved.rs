//! Turns the replicas of a stopped shard into records, and loads them into a new one.
//!
//! A shard has three lists of records, in the order of their worth:
//!
//! 1. The *state*: the bounds and producers of each log, and all values. The records of groups and MQTT sessions are values.
//! 2. The uncommitted blocks, because a follower learns of a commit late.
//! 3. The *history*: the committed blocks, newest first. Nodes stop at different times, so a group may not have read the last jobs.
//!
//! The history may end anywhere. A [`Survey`] finds how far it reaches, and the loader treats all older messages as evicted.
//!
//! **Invariant:** a loaded replica has the offsets, epochs, values and producers that its process had at its end. To the other
//! nodes it is a replica that was paused, so the usual rules decide which log wins. [`broky_ring::saved`] decides whether it loads.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::Range;

use broky_delivery::{Block, Run};
use broky_proto::data_v1::ProducerState;
use broky_proto::id::{Epoch, Lineage, Offset, ProducerId, Sequence, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::{EpochHistory, Log, LogSummary, Replica, RetryKeys};
use broky_ring::map::ClusterMap;
use broky_ring::saved::{Standing, Trust};
use prost::Message as _;
use rustc_hash::FxHashMap;
use thiserror::Error;

use crate::follower::decode_producer;
use crate::ids::ShardId;
use crate::leader::encode_producer;
use crate::logs::block::{origins_of, part_of};
use crate::logs::kept::Kept;
use crate::logs::open_block::{Origin, Sealed};
use crate::outbox::Outbox;
use crate::shard::Shard;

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

/// The numbers of the saved replicas, by their [`Standing`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Loaded {
    /// Loaded with all committed messages.
    pub complete: usize,
    /// Loaded outside the ISR.
    pub stale: usize,
    /// Not loaded.
    pub skipped: usize,
}

/// Loads records into a shard that has had no cluster map yet.
pub struct Loader<'a> {
    shard: &'a mut Shard,
    map: &'a ClusterMap,
    trust: Trust,
    survey: &'a Survey,
    loaded: Loaded,
    /// For each replica that the shard continues: the offsets that it still lacks.
    missing: VBucketMap<Option<Range<Offset>>>,
}

/// Describes the body of a record: none for a log, stored messages for a block, and one of them for a value.
#[derive(Clone, PartialEq, prost::Message)]
struct Head {
    /// The vbucket of a log or a value.
    #[prost(uint32, tag = "1")]
    vbucket: u32,
    #[prost(message, optional, tag = "2")]
    log: Option<SavedLog>,
    /// Three numbers for each run of a block: the vbucket, the first offset and the count.
    #[prost(uint64, repeated, tag = "3")]
    runs: Vec<u64>,
    #[prost(bool, tag = "4")]
    has_system: bool,
    #[prost(bool, tag = "5")]
    has_retained: bool,
    #[prost(bool, tag = "6")]
    has_ttl: bool,
    /// Four numbers for each origin of an uncommitted block: the first message, the count, the producer and the sequence.
    #[prost(uint64, repeated, tag = "7")]
    origins: Vec<u64>,
    /// The shard of a block.
    #[prost(uint32, tag = "8")]
    shard: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SavedLog {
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
    /// See [`RetryKeys::encode`].
    #[prost(fixed64, repeated, tag = "11")]
    retry_keys: Vec<u64>,
}

impl Shard {
    /// The records of the logs and the values. Call [`Shard::flush`] first. The shard must send nothing afterwards.
    pub fn saved_state(&self) -> impl Iterator<Item = SavedRecord<'_>> {
        self.replicas.iter().filter_map(|(id, replica)| Some((id, replica.as_ref()?))).flat_map(|(id, replica)| {
            let head = Head { vbucket: id.0.into(), ..Head::default() };
            let of_value = head.encode_to_vec();
            let log = SavedLog { has_values: !self.from_leaders.lacks_values(id), ..SavedLog::of(replica) };
            let log = SavedRecord { head: Head { log: Some(log), ..head }.encode_to_vec(), body: &[] };
            let values = self.delivery.retained().from(id, Offset::ZERO);
            [log].into_iter().chain(values.map(move |(_, body)| SavedRecord { head: of_value.clone(), body }))
        })
    }

    /// The records of the uncommitted blocks, oldest first.
    pub fn saved_uncommitted(&self) -> impl Iterator<Item = SavedRecord<'_>> {
        self.pending.iter().filter_map(|sealed| self.record_of(&sealed.block, &sealed.origins))
    }

    /// The records of the committed blocks, newest first.
    pub fn saved_history(&self) -> impl Iterator<Item = SavedRecord<'_>> {
        let feed = self.delivery.feed();
        feed.entries(feed.oldest()..feed.tail()).rev().filter_map(|seq| self.record_of(feed.block(seq)?, &[]))
    }

    /// Begins to load the replicas that `trust` admits. `survey` has seen all records. Add the state, the history with its oldest
    /// block first, and the uncommitted blocks. Pass this map or a newer one to [`Shard::handle_map`] afterwards.
    pub fn load<'a>(&'a mut self, map: &'a ClusterMap, trust: Trust, survey: &'a Survey) -> Loader<'a> {
        let missing = VBucketMap::new(self.config.vbuckets, |_| None);
        self.eviction.spares_new_values = !self.delivery.retained().shares().is_empty();
        Loader { shard: self, map, trust, survey, missing, loaded: Loaded::default() }
    }

    fn record_of<'a>(&self, block: &'a Block, origins: &[Origin]) -> Option<SavedRecord<'a>> {
        let origins =
            origins.iter().flat_map(|it| [it.first.into(), it.count.into(), it.producer.0, it.sequence.0]).collect();
        let runs = block.runs.iter().flat_map(|run| [run.vbucket.0.into(), run.first.0, run.count.into()]).collect();
        let Block { has_system, has_retained, has_ttl, .. } = *block;
        let shard = self.config.shard.0.into();
        let head = Head { runs, origins, has_system, has_retained, has_ttl, shard, ..Head::default() };
        (block.messages > 0).then(|| SavedRecord { head: head.encode_to_vec(), body: block.encoded() })
    }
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
    fn start_of(&self, id: VBucketId, log: &Log) -> Offset {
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

impl Loader<'_> {
    /// Loads the next record. When the logs exceed the memory, the shard evicts their oldest messages.
    ///
    /// # Errors
    /// See [`InvalidRecords`].
    pub fn add(&mut self, head: &[u8], body: &[u8], out: &mut Outbox) -> Result<(), InvalidRecords> {
        let head = Head::decode(head).map_err(|_| InvalidRecords)?;
        if !head.runs.is_empty() {
            return self.add_block(&head, body, out).ok_or(InvalidRecords);
        }
        let id = self.vbucket(head.vbucket.into()).ok_or(InvalidRecords)?;
        match head.log {
            Some(log) => self.add_log(id, log, out).ok_or(InvalidRecords)?,
            None if self.missing.at(id).is_some() => self.shard.retain(body, out),
            None => {}
        }
        Ok(())
    }

    /// Ends the load.
    ///
    /// # Errors
    /// See [`InvalidRecords`].
    pub fn finish(self, out: &mut Outbox) -> Result<Loaded, InvalidRecords> {
        self.shard.flush(out);
        self.shard.eviction.spares_new_values = false;
        let is_whole = self.missing.values().flatten().all(Range::is_empty);
        is_whole.then_some(self.loaded).ok_or(InvalidRecords)
    }

    fn vbucket(&self, number: u64) -> Option<VBucketId> {
        Some(VBucketId(number.try_into().ok()?))
            .filter(|id| self.missing.get(*id).is_some() && self.shard.config.owns(*id))
    }

    fn add_log(&mut self, id: VBucketId, saved: SavedLog, out: &mut Outbox) -> Option<()> {
        let has_values = saved.has_values;
        let is_of_older_release = saved.synced.is_none();
        let mut replica = saved.into_replica()?;
        let vbucket = self.map.vbucket(id)?;
        let standing = self.trust.admit(vbucket, self.shard.config.me, replica.log().lineage(), replica.epoch());
        match standing {
            Some(Standing::Complete) => self.loaded.complete += 1,
            Some(Standing::Stale) => self.loaded.stale += 1,
            None => {
                self.loaded.skipped += 1;
                return Some(());
            }
        }
        if !(has_values || is_of_older_release && standing == Some(Standing::Complete)) {
            self.shard.from_leaders.await_values(id);
        }
        replica.evict(self.survey.start_of(id, replica.log()));
        let log = replica.log();
        let base = self.map.first_offset(log.lineage());
        self.shard.delivery.set_view(id, (log.lineage(), vbucket.epoch), log.start(), &mut out.woken_parts);
        self.shard.delivery.continue_in(id, log.lineage(), base);
        *self.missing.at_mut(id) = Some(log.start()..log.end());
        *self.shard.replicas.at_mut(id) = Some(replica);
        self.shard.count_producers(id);
        Some(())
    }

    fn add_block(&mut self, head: &Head, messages: &[u8], out: &mut Outbox) -> Option<()> {
        let run = |&[id, first, count]: &[u64; 3]| {
            Some(Run { vbucket: self.vbucket(id)?, first: Offset(first), count: count.try_into().ok()? })
        };
        let runs: Vec<_> = head.runs.as_chunks().0.iter().map(run).collect::<Option<_>>()?;
        // A block can also have messages of replicas that the process had dropped, or that the shard does not continue.
        let wanted: Vec<_> = runs.iter().filter_map(|run| Some((run.vbucket, self.take_wanted(run)?))).collect();
        if wanted.is_empty() {
            return Some(());
        }
        let count = runs.iter().try_fold(0_u32, |sum, run| sum.checked_add(run.count))?;
        let Head { has_system, has_retained, has_ttl, .. } = *head;
        let mut origins: Vec<_> = head.origins.as_chunks().0.iter().map(decode_origin).collect::<Option<_>>()?;
        let (arena, framed) = self.shard.keep_copy(messages, out);
        let mut block = Block { framed, runs: runs.into(), messages: count, has_system, has_retained, has_ttl, arena };
        if wanted.iter().map(|(_, range)| range.end.since(range.start)).sum::<u64>() < count.into() {
            let firsts: BTreeMap<_, _> = wanted.iter().rev().map(|(id, range)| (*id, range.start)).collect();
            let taken = |id| Some(*firsts.get(&id)?..self.missing.at(id).as_ref()?.start);
            let part = part_of(&block, |id, offset| taken(id).is_some_and(|range| range.contains(&offset)))?;
            origins = origins_of(&origins, &part.numbers);
            block = part.block;
            self.shard.memory.arenas.note_gone(arena);
        }
        let kept = Kept::of(&block);
        self.shard.pending.push(Sealed {
            block,
            kept,
            entries: Vec::new(),
            origins,
            waiting: Vec::new(),
            sent: Vec::new(),
        });
        self.shard.pending.note_uneven();
        self.shard.flush(out);
        wanted.into_iter().for_each(|(id, _)| self.pass_holes(id));
        Some(())
    }

    /// Appends the holes that follow the loaded messages of a vbucket.
    fn pass_holes(&mut self, id: VBucketId) {
        while let Some(missing) = self.missing.at_mut(id)
            && let Some(hole) = self.shard.log(id).and_then(|log| log.hole_from(missing.start))
            && hole.start == missing.start
        {
            self.shard.delivery.add_hole(id, hole.end);
            missing.start = hole.end;
        }
    }

    /// The offsets of a run that continue the log of its vbucket.
    fn take_wanted(&mut self, run: &Run) -> Option<Range<Offset>> {
        let missing = self.missing.at_mut(run.vbucket).as_mut().filter(|missing| run.first <= missing.start)?;
        let end = self.shard.log(run.vbucket)?.hole_from(missing.start).map_or(missing.end, |hole| hole.start);
        let wanted = Some(missing.start..run.end().min(end)).filter(|range| !range.is_empty())?;
        missing.start = wanted.end;
        Some(wanted)
    }
}

impl SavedLog {
    fn of(replica: &Replica) -> Self {
        let LogSummary { lineage, start, mut end, mut epochs, holes, synced, .. } = replica.summary();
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
            producers: replica.dedup().snapshot().into_iter().map(encode_producer).collect(),
            has_forgotten: replica.dedup().has_forgotten(),
            retry_keys: replica.dedup().retry_keys().encode(),
            has_values: true,
            synced: Some(synced.0),
            holes: holes.iter().flat_map(|hole| [hole.start.0, hole.end.0]).collect(),
        }
    }

    fn into_replica(self) -> Option<Replica> {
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
        })?;
        let producers = self.producers.into_iter().map(decode_producer).collect::<Result<_, _>>().ok()?;
        replica.restore_producers(producers, self.has_forgotten);
        *replica.retry_keys_mut() = RetryKeys::decode(&self.retry_keys)?;
        Some(replica)
    }
}

fn decode_origin(&[first, count, producer, sequence]: &[u64; 4]) -> Option<Origin> {
    Some(Origin {
        first: first.try_into().ok()?,
        index: 0,
        count: count.try_into().ok()?,
        producer: ProducerId(producer),
        sequence: Sequence(sequence),
        reply: None,
    })
}
