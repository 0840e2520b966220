//! The entry points for [saved records](crate::saved) and for [backups](crate::copies), and the loader of saved records.

use std::collections::BTreeMap;
use std::ops::Range;

use broky_delivery::{Block, Run};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{CopiesResponse, MessagePlace};
use broky_proto::vbucket_map::VBucketMap;
use broky_ring::disk::Size;
use broky_ring::map::ClusterMap;
use broky_ring::saved::{Standing, Trust};
use prost::Message as _;

use super::Shard;
use crate::logs::block::{origins_of, part_of};
use crate::logs::open_block::Sealed;
use crate::logs::producers::decode_part;
use crate::outbox::Outbox;
use crate::saved::{
    Head, InvalidRecords, Loaded, SavedLog, SavedRecord, Survey, decode_origin, record_of, state_records,
};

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

impl Shard {
    /// The records of the logs and the values. Call [`Shard::flush`] first. The shard must send nothing afterwards.
    pub fn saved_state(&self) -> impl Iterator<Item = SavedRecord<'_>> {
        state_records(&self.logs, self.delivery.retained())
    }

    /// The records of the uncommitted blocks, oldest first.
    pub fn saved_uncommitted(&self) -> impl Iterator<Item = SavedRecord<'_>> {
        self.logs.pending.iter().filter_map(|sealed| record_of(self.config.shard, &sealed.block, &sealed.origins))
    }

    /// The records of the committed blocks, newest first.
    pub fn saved_history(&self) -> impl Iterator<Item = SavedRecord<'_>> {
        let feed = self.delivery.feed();
        feed.entries(feed.oldest()..feed.tail())
            .rev()
            .filter_map(|seq| record_of(self.config.shard, feed.block(seq)?, &[]))
    }

    /// An estimate of the size of all records. It takes their memory, which is usually more.
    #[must_use]
    pub fn saved_size(&self) -> Size {
        let core = self.delivery.retained().bytes() + self.memory.producers.bytes() + self.memory.group_heap_bytes;
        // A retry key takes up to a quarter more in a file.
        let core_bytes = (core + self.memory.producers.bytes() / 4) as u64;
        Size { core_bytes, history_bytes: (self.memory.used_bytes(&self.delivery) - core) as u64 }
    }

    /// Begins to load the replicas that `trust` admits. `survey` has seen all records. Add the state, the history with its oldest
    /// block first, and the uncommitted blocks. Pass this map or a newer one to [`Shard::handle_map`] afterwards.
    pub fn load<'a>(&'a mut self, map: &'a ClusterMap, trust: Trust, survey: &'a Survey) -> Loader<'a> {
        let missing = VBucketMap::new(self.config.vbuckets, |_| None);
        self.retention.spares_new_values = !self.delivery.retained().shares().is_empty();
        Loader { shard: self, map, trust, survey, missing, loaded: Loaded::default() }
    }

    /// The ends of the copies that have messages or values.
    #[must_use]
    pub fn summarize_copies(&self) -> CopiesResponse {
        self.copies().summarize()
    }

    /// A page of the retained values in these ascending vbuckets. `wants` selects their keys.
    pub fn copied_values(
        &self,
        vbuckets: impl Iterator<Item = VBucketId>,
        from: MessagePlace,
        wants: impl Fn(&[u8]) -> bool,
    ) -> CopiesResponse {
        self.copies().values(vbuckets, from, wants)
    }

    /// A page of the messages in the logs. The offset of `from` is the number of a block; the uncommitted blocks follow the feed.
    pub fn copied_messages(&self, from: MessagePlace, wants: impl Fn(&[u8]) -> bool) -> CopiesResponse {
        self.copies().messages(from, wants)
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
        if let Some(part) = &head.producers {
            let part = decode_part(part).map_err(|_| InvalidRecords)?;
            if let Some(replica) = self.shard.logs.replica_mut(id) {
                replica.dedup_mut().merge(part);
            }
            self.shard.memory.producers.count(&self.shard.logs, id);
            return Ok(());
        }
        match head.log {
            Some(log) => self.add_log(id, log, out).ok_or(InvalidRecords)?,
            None if self.missing.at(id).is_some() => self.shard.retainer().retain(body, out),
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
        self.shard.retention.spares_new_values = false;
        let is_whole = self.missing.values().flatten().all(Range::is_empty);
        is_whole.then_some(self.loaded).ok_or(InvalidRecords)
    }

    fn vbucket(&self, number: u64) -> Option<VBucketId> {
        Some(VBucketId(number.try_into().ok()?))
            .filter(|id| self.missing.get(*id).is_some() && self.shard.config.owns(*id))
    }

    fn add_log(&mut self, id: VBucketId, saved: SavedLog, out: &mut Outbox) -> Option<()> {
        let has_values = saved.has_all_values();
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
        if !has_values.unwrap_or(standing == Some(Standing::Complete)) {
            self.shard.logs.await_values(id);
        }
        replica.cut(self.survey.start_of(id, replica.log()));
        let log = replica.log();
        let base = self.map.first_offset(log.lineage());
        self.shard.delivery.set_view(id, (log.lineage(), vbucket.epoch), log.start(), &mut out.woken_parts);
        self.shard.delivery.continue_in(id, log.lineage(), base);
        *self.missing.at_mut(id) = Some(log.start()..log.end());
        *self.shard.logs.replicas.at_mut(id) = Some(replica);
        self.shard.memory.producers.count(&self.shard.logs, id);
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
        let (arena, framed) = self.shard.allocator().keep_copy(messages, out);
        let mut block = Block { framed, runs: runs.into(), messages: count, has_system, has_retained, has_ttl, arena };
        if wanted.iter().map(|(_, range)| range.end.since(range.start)).sum::<u64>() < count.into() {
            let firsts: BTreeMap<_, _> = wanted.iter().rev().map(|(id, range)| (*id, range.start)).collect();
            let taken = |id| Some(*firsts.get(&id)?..self.missing.at(id).as_ref()?.start);
            let part = part_of(&block, |id, offset| taken(id).is_some_and(|range| range.contains(&offset)))?;
            origins = origins_of(&origins, &part.numbers);
            block = part.block;
            self.shard.memory.arenas.note_gone(arena);
        }
        self.shard.logs.pending.push(Sealed::new(block, origins));
        self.shard.logs.pending.note_uneven();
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
