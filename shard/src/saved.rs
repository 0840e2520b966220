//! Turns the replicas of a stopped shard into records, and loads them into a new one.
//!
//! The records have whole logs. Values and the records of groups would not be enough: nodes stop at different times, so a
//! group may not have read the last jobs. They also have the uncommitted messages, because a follower learns of a commit late.
//!
//! **Invariant:** a loaded replica has the offsets, epochs, values and producers that its process had at its end. To the other
//! nodes it is a replica that was paused, so the usual rules decide which log wins. The cluster map says whether the new process
//! may continue it: see [`Command::Resume`](broky_ring::command::Command::Resume).

use std::collections::BTreeMap;
use std::ops::Range;

use broky_delivery::{Block, BlockSeq, Run};
use broky_proto::data_v1::ProducerState;
use broky_proto::id::{Epoch, Lineage, Offset, ProducerId, Sequence, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::{EpochHistory, LogSummary, Replica};
use broky_ring::lineage::lineage_base;
use broky_ring::map::ClusterMap;
use prost::Message as _;
use thiserror::Error;

use crate::commit::block::{origins_of, part_of};
use crate::follower::decode_producer;
use crate::leader::encode_producer;
use crate::outbox::Outbox;
use crate::shard::Shard;
use crate::store::kept::Kept;
use crate::store::open_block::{Origin, Sealed};

/// The records are not those that [`Shard::save`] has written. Do not use the shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the saved records do not fit together")]
pub struct InvalidRecords;

/// Loads records into a shard that has had no cluster map yet.
pub struct Loader<'a> {
    shard: &'a mut Shard,
    map: &'a ClusterMap,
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
}

impl Shard {
    /// Passes the head and the body of each record to `write`. At least one of the two has bytes. The shard must send nothing
    /// afterwards.
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn save<E>(&mut self, mut write: impl FnMut(&[u8], &[u8]) -> Result<(), E>) -> Result<(), E> {
        self.flush(&mut Outbox::default());
        for (id, replica) in self.replicas.iter().filter_map(|(id, replica)| Some((id, replica.as_ref()?))) {
            let head = Head { vbucket: id.0.into(), ..Head::default() };
            let of_value = head.encode_to_vec();
            write(&Head { log: Some(SavedLog::of(replica)), ..head }.encode_to_vec(), &[])?;
            // The blocks have the later values.
            let mut older = self
                .delivery
                .retained()
                .from(id, Offset::ZERO)
                .take_while(|(offset, _)| *offset < replica.log().start());
            older.try_for_each(|(_, stored)| write(&of_value, stored))?;
        }
        let feed = self.delivery.feed();
        let committed = (feed.oldest().0..feed.tail().0).filter_map(|seq| Some((feed.block(BlockSeq(seq))?, &[][..])));
        let pending = self.pending.iter().map(|sealed| (&sealed.block, &*sealed.origins));
        for (block, origins) in committed.chain(pending).filter(|(block, _)| block.messages > 0) {
            let origins = origins
                .iter()
                .flat_map(|it| [it.first.into(), it.count.into(), it.producer.0, it.sequence.0])
                .collect();
            let runs =
                block.runs.iter().flat_map(|run| [run.vbucket.0.into(), run.first.0, run.count.into()]).collect();
            let Block { has_system, has_retained, has_ttl, .. } = *block;
            write(
                &Head { runs, origins, has_system, has_retained, has_ttl, ..Head::default() }.encode_to_vec(),
                block.encoded(),
            )?;
        }
        Ok(())
    }

    /// Begins to load the replicas for which `map` names this process as a holder. Pass this map or a newer one to
    /// [`Shard::handle_map`] afterwards.
    pub fn load<'a>(&'a mut self, map: &'a ClusterMap) -> Loader<'a> {
        Loader { missing: VBucketMap::new(self.config.vbuckets, |_| None), shard: self, map }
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
            Some(log) => self.add_log(id, log.into_replica().ok_or(InvalidRecords)?, out),
            None if self.missing.at(id).is_some() => self.shard.retain(body, out),
            None => {}
        }
        Ok(())
    }

    /// Returns the number of the loaded replicas.
    ///
    /// # Errors
    /// See [`InvalidRecords`].
    pub fn finish(self, out: &mut Outbox) -> Result<usize, InvalidRecords> {
        self.shard.flush(out);
        let is_whole = self.missing.values().flatten().all(Range::is_empty);
        is_whole.then(|| self.missing.values().flatten().count()).ok_or(InvalidRecords)
    }

    fn vbucket(&self, number: u64) -> Option<VBucketId> {
        Some(VBucketId(number.try_into().ok()?))
            .filter(|id| self.missing.get(*id).is_some() && self.shard.config.owns(*id))
    }

    fn add_log(&mut self, id: VBucketId, replica: Replica, out: &mut Outbox) {
        let me = self.shard.config.me;
        let log = replica.log();
        let held = self.map.vbucket(id).filter(|it| it.isr.contains(&me) || it.eligible.contains(&me));
        let Some(vbucket) = held.filter(|it| it.lineage == log.lineage() && it.epoch >= replica.epoch()) else {
            return;
        };
        let base = lineage_base(log.lineage());
        self.shard.delivery.set_view(id, (log.lineage(), vbucket.epoch), base, &mut out.woken_parts);
        if base < log.start() {
            self.shard.delivery.skip_to(id, log.start(), &mut out.woken_parts);
        }
        *self.missing.at_mut(id) = Some(log.start()..log.end());
        *self.shard.replicas.at_mut(id) = Some(replica);
        self.shard.count_producers(id);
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
        Some(())
    }

    /// The offsets of a run that continue the log of its vbucket.
    fn take_wanted(&mut self, run: &Run) -> Option<Range<Offset>> {
        let missing = self.missing.at_mut(run.vbucket).as_mut().filter(|missing| run.first <= missing.start)?;
        let wanted = Some(missing.start..run.end().min(missing.end)).filter(|range| !range.is_empty())?;
        missing.start = wanted.end;
        Some(wanted)
    }
}

impl SavedLog {
    fn of(replica: &Replica) -> Self {
        let LogSummary { lineage, start, mut end, mut epochs } = replica.summary();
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
        }
    }

    fn into_replica(self) -> Option<Replica> {
        let starts = self.epochs.as_chunks().0.iter().map(|&[epoch, start]| (Epoch(epoch), Offset(start)));
        let epochs = EpochHistory::from_starts(starts.collect())?;
        let summary =
            LogSummary { lineage: Lineage(self.lineage), start: Offset(self.start), end: Offset(self.end), epochs };
        let mut replica = Replica::reopen(summary, Offset(self.high_watermark))?;
        let producers = self.producers.into_iter().map(decode_producer).collect::<Result<_, _>>().ok()?;
        replica.restore_producers(producers, self.has_forgotten);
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
