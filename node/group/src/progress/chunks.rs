//! The chunks of a backlog, as the coordinator tracks them.
//!
//! A chunk has two records. `jobs/N` holds up to 1,024 jobs, and never changes. `states/N` is small, and says which of
//! them are settled and which have failed. The group removes both when all jobs of the chunk are settled.
//!
//! A few unsettled jobs could keep many chunks in memory. So when the chunks are much larger than their unsettled
//! jobs, the group copies the jobs of the emptiest chunks into a new one.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::codec::States;
use crate::clock::Clock;
use crate::jobs::{Job, Jobs, Load};
use crate::pool::{Key, Pool};
use crate::record::BacklogRecord;

/// The most jobs in a chunk.
pub(super) const MESSAGES_MAX: usize = 1_024;
/// The jobs of a chunk have at most this size, unless there is only one: 256 KiB.
const BYTES_MAX: usize = 256 << 10;
/// The memory of a chunk's two records at a node, besides their payloads.
const OVERHEAD_BYTES: usize = 768;
/// About this many bytes of a chunk describe one job.
const HEAD_BYTES: usize = 24;
/// One batch of records has about this many bytes of states: 512 KiB. The other states follow with the next batch.
const STATES_BYTES_MAX: usize = 512 << 10;

pub(super) struct Chunk {
    number: u64,
    /// For each job of the record: its key while it is unsettled.
    jobs: Vec<Option<Key<Job>>>,
    /// For each job of the record: false when it has neither deliveries nor a mark. Jobs with scattered due times change many
    /// chunks at a time, so their states must not read all the other jobs.
    may_have_state: Vec<bool>,
    unsettled: Load,
    /// The memory of the chunk's records, without `states_bytes`.
    stored_bytes: usize,
    /// The size of the last stored states.
    states_bytes: usize,
    /// Whether the chunk is in [`Chunks::dirty`].
    is_dirty: bool,
    /// Whether the next batch must have the states, whatever its size.
    is_urgent: bool,
}

#[derive(Default)]
pub(super) struct Chunks {
    all: Pool<Chunk>,
    by_number: BTreeMap<u64, Key<Chunk>>,
    /// The number of the next new chunk.
    pub(super) next_number: u64,
    /// The chunks whose stored states are outdated, the longest outdated first.
    dirty: VecDeque<Key<Chunk>>,
    /// Records that correct the stored chunks after a failover. They come first in the next batch.
    pub(super) repairs: Vec<BacklogRecord>,
    /// The sum of [`Chunk::stored_bytes`] over the chunks with unsettled jobs.
    stored_bytes: usize,
    /// The sum of [`Chunk::states_bytes`]. A compaction does not shrink the states.
    states_bytes: usize,
    /// The sum of [`Chunk::needed_bytes`].
    needed_bytes: usize,
}

impl Chunk {
    /// Whether a job of `bytes` fits into a chunk that has this load.
    pub(super) fn has_room(load: Load, bytes: usize) -> bool {
        load.jobs == 0 || load.jobs < MESSAGES_MAX && load.bytes + bytes <= BYTES_MAX
    }

    /// The size of the unsettled jobs in a chunk.
    fn needed_bytes(&self) -> usize {
        self.unsettled.bytes + self.unsettled.jobs * HEAD_BYTES
    }

    fn states(&self, jobs: &Jobs, own_clock: Clock) -> States {
        let mut states = States::default();
        for (index, (key, may_have_state)) in self.jobs.iter().zip(&self.may_have_state).enumerate() {
            match *key {
                None => states.settle(index),
                Some(key) if *may_have_state => states.add(index, &jobs[key], jobs.mark(key, own_clock)),
                Some(_) => {}
            }
        }
        states
    }
}

impl Chunks {
    pub(super) fn shrink(&mut self) {
        self.all.shrink();
        self.dirty.shrink_to_fit();
    }

    pub(super) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty() || !self.repairs.is_empty()
    }

    pub(super) fn stored_bytes(&self) -> usize {
        self.stored_bytes + self.states_bytes
    }

    /// Encodes the states of a chunk, and counts their memory in place of the earlier ones.
    pub(super) fn encode_states(&mut self, key: Key<Chunk>, states: &States) -> BacklogRecord {
        let chunk = &mut self.all[key];
        let record = BacklogRecord::states(chunk.number, states);
        self.states_bytes -= std::mem::replace(&mut chunk.states_bytes, record.payload.len());
        self.states_bytes += chunk.states_bytes;
        record
    }

    pub(super) fn find(&self, number: u64) -> Option<Key<Chunk>> {
        self.by_number.get(&number).copied()
    }

    /// The unsettled job at an index of a chunk.
    pub(super) fn job(&self, chunk: Key<Chunk>, index: u16) -> Option<Key<Job>> {
        self.all[chunk].jobs.get(usize::from(index)).copied().flatten()
    }

    /// Adds a chunk whose record has `payload_bytes`, and notes it in its unsettled jobs. It must have some.
    pub(super) fn insert(
        &mut self,
        number: u64,
        keys: Vec<Option<Key<Job>>>,
        payload_bytes: usize,
        jobs: &mut Jobs,
    ) -> Key<Chunk> {
        let stored_bytes = payload_bytes + OVERHEAD_BYTES;
        let new = Chunk {
            number,
            may_have_state: keys.iter().map(|key| key.is_some_and(|key| has_state(jobs, key))).collect(),
            jobs: keys,
            unsettled: Load::default(),
            stored_bytes,
            states_bytes: 0,
            is_dirty: false,
            is_urgent: false,
        };
        let key = self.all.insert(new);
        let chunk = &mut self.all[key];
        for (job, index) in chunk.jobs.iter().zip(0..).filter_map(|(job, index)| Some(((*job)?, index))) {
            jobs.set_chunk(job, key.cast(), index);
            chunk.unsettled.add(&jobs[job]);
        }
        assert!(chunk.unsettled.jobs > 0, "chunk {number} has no unsettled job");
        self.stored_bytes += stored_bytes;
        self.needed_bytes += chunk.needed_bytes();
        self.by_number.insert(number, key);
        key
    }

    /// Adds a new chunk with these jobs, and puts its records into `out`.
    pub(super) fn create(
        &mut self,
        keys: &[Key<Job>],
        payload: Bytes,
        jobs: &mut Jobs,
        own_clock: Clock,
        out: &mut Vec<BacklogRecord>,
    ) {
        let number = self.next_number;
        self.next_number += 1;
        let chunk = self.insert(number, keys.iter().copied().map(Some).collect(), payload.len(), jobs);
        let states = self.all[chunk].states(jobs, own_clock);
        out.push(BacklogRecord::chunk(number, payload));
        out.extend((states != States::default()).then(|| self.encode_states(chunk, &states)));
    }

    /// Removes a job with a body of `bytes` from a chunk.
    pub(super) fn release(&mut self, key: Key<Chunk>, index: u16, bytes: usize) {
        let chunk = &mut self.all[key];
        let job = chunk.jobs.get_mut(usize::from(index)).and_then(Option::take);
        assert!(job.is_some(), "chunk {} has a job at {index}", chunk.number);
        chunk.unsettled = Load { jobs: chunk.unsettled.jobs - 1, bytes: chunk.unsettled.bytes - bytes };
        self.needed_bytes -= bytes + HEAD_BYTES;
        if chunk.unsettled.jobs == 0 {
            self.stored_bytes -= chunk.stored_bytes;
        }
        self.mark_dirty(key);
    }

    pub(super) fn mark_dirty(&mut self, key: Key<Chunk>) {
        if !std::mem::replace(&mut self.all[key].is_dirty, true) {
            self.dirty.push_back(key);
        }
    }

    pub(super) fn note_state(&mut self, key: Key<Chunk>, index: u16) {
        let chunk = &mut self.all[key];
        let Some(may_have_state) = chunk.may_have_state.get_mut(usize::from(index)) else {
            unreachable!("chunk {} has no index {index}", chunk.number)
        };
        *may_have_state = true;
    }

    pub(super) fn check_invariants(&self, jobs: &Jobs) {
        for (key, may_have_state) in self.all.iter().flat_map(|(_, chunk)| chunk.jobs.iter().zip(&chunk.may_have_state))
        {
            assert!(*may_have_state || key.is_none_or(|key| !has_state(jobs, key)), "the states omit job {key:?}");
        }
    }

    pub(super) fn mark_urgent(&mut self, key: Key<Chunk>) {
        self.all[key].is_urgent = true;
    }

    /// When the chunks waste much memory, empties the emptiest ones. Returns their jobs, which fit into one chunk. The
    /// caller must save these jobs in the same batch of records.
    pub(super) fn take_sparse(&mut self) -> Vec<Key<Job>> {
        if self.stored_bytes <= self.needed_bytes + self.needed_bytes / 4 + 2 * BYTES_MAX {
            return Vec::new();
        }
        // The unsettled share of a chunk, in percent.
        let share = |chunk: &Chunk| chunk.needed_bytes() * 100 / chunk.stored_bytes;
        let used = self.all.iter().filter(|(_, chunk)| chunk.unsettled.jobs > 0 && share(chunk) < 80);
        let mut sparse: Vec<_> = used.map(|(key, chunk)| (share(chunk), key)).collect();
        sparse.sort_by_key(|(share, _)| *share);
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for (_, key) in sparse {
            let chunk = &mut self.all[key];
            bytes += chunk.unsettled.bytes;
            if !keys.is_empty() && (keys.len() + chunk.unsettled.jobs > MESSAGES_MAX || bytes > BYTES_MAX) {
                break;
            }
            keys.extend(chunk.jobs.iter_mut().filter_map(Option::take));
            self.needed_bytes -= chunk.needed_bytes();
            self.stored_bytes -= chunk.stored_bytes;
            chunk.unsettled = Load::default();
            self.mark_dirty(key);
        }
        keys
    }

    /// Puts the outdated states into `out`, and the removals of the chunks without unsettled jobs.
    pub(super) fn store_states(&mut self, jobs: &Jobs, own_clock: Clock, out: &mut Vec<BacklogRecord>) {
        let mut bytes = 0;
        for key in std::mem::take(&mut self.dirty) {
            let chunk = &mut self.all[key];
            if chunk.unsettled.jobs == 0 {
                let Chunk { number, states_bytes, .. } = self.all.remove(key);
                self.states_bytes -= states_bytes;
                self.by_number.remove(&number);
                out.extend(BacklogRecord::removals(number));
            } else if std::mem::take(&mut chunk.is_urgent) || bytes < STATES_BYTES_MAX {
                chunk.is_dirty = false;
                let states = chunk.states(jobs, own_clock);
                let record = self.encode_states(key, &states);
                bytes += record.payload.len();
                out.push(record);
            } else {
                self.dirty.push_back(key);
            }
        }
    }
}

fn has_state(jobs: &Jobs, key: Key<Job>) -> bool {
    // The clock changes only the content of a mark.
    jobs[key].attempts > 0 || jobs.mark(key, Clock::default()).is_some()
}
