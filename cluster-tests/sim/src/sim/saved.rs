//! Planned stops: a process saves its shards, and the next one loads them. The simulator leaves out the file's format.
//!
//! With `odd_save_per_mille`, a disk can lack room beside the files of earlier stops.
//! A used state stays at its node, as if an operator had copied it back. It must never count again.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::{MapVersion, Member, Offset, VBucketId};
use broky_replication::Log;
use broky_ring::disk::{Size, has_peers, make_room, may_inherit};
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_ring::saved::{Provenance, Trust};
use broky_shard::{Outbox, SavedRecord, Shard, Survey};

use super::inbox::Sender;
use super::worker::WorkerId;
use super::world::World;

/// Each byte of a record takes this much of a disk, so that the small files are about as large as the room for the control log.
const DISK_BYTES_PER_BYTE: u64 = 4_096;
/// A disk has at most this many files of earlier stops.
const KEPT_FILES_MAX: usize = 3;

/// The head and the body of a record.
type Record = (Vec<u8>, Vec<u8>);

pub(super) struct Saved {
    /// The process that has saved the state. `None` once another process has served.
    pub(super) by: Option<Member>,
    /// That process, and those that have started since without serving.
    pub(super) boots: Vec<BootId>,
    /// By how much the cluster clock was ahead of the wall clock.
    pub(super) clock_ahead_ns: i64,
    logs: BTreeMap<VBucketId, Log>,
    survey: Survey,
    /// For each shard: its records, in the order in which they load.
    shards: Vec<Vec<Record>>,
    /// Whether the disk had no room for the oldest messages.
    is_cut: bool,
    /// The process's last map.
    map: ClusterMap,
    /// The files on the disk, oldest first. The last one is this file.
    files: Vec<Size>,
}

impl Saved {
    pub(super) fn may_inherit(&self) -> bool {
        may_inherit(self.is_cut, self.by.is_some_and(|by| has_peers(&self.map, by.node)))
    }

    /// If the file is cut and unused: the vbuckets of which its node was one of several replicas, each with the start of its log.
    fn cut_and_shared(&self) -> Vec<(VBucketId, Offset)> {
        let Some(by) = self.by.filter(|_| self.is_cut) else { return Vec::new() };
        let shared = self.map.vbuckets().filter(|(_, it)| it.replicas.len() > 1 && it.replicas.contains(&by.node));
        shared.map(|(id, _)| (id, self.logs.get(&id).map_or(Offset::ZERO, Log::start))).collect()
    }
}

impl World {
    pub(super) fn stop_and_save(&mut self, at: usize) {
        self.save(at);
        self.leave(at);
    }

    /// Saves the copies of a process that is about to end.
    pub(super) fn save(&mut self, at: usize) {
        let Some(by) = self.nodes[at].member() else { return };
        let time = self.push_time(WorkerId { node: at, shard: 0 });
        let workers: Vec<_> = self.workers_of(at).take(self.shards().into()).collect();
        let mut parts = Vec::new();
        let mut logs = BTreeMap::new();
        for worker in workers {
            self.act(worker, |shard, out, _| shard.flush(out));
            let shard = &self.worker(worker).core.shard;
            logs.extend(shard.config().vbuckets.iter().filter_map(|id| Some((id, shard.log(id)?.clone()))));
            parts.push(Parts::of(shard));
        }
        let size = Size {
            core_bytes: parts.iter().flat_map(|it| it.state.iter().chain(&it.uncommitted)).map(bytes_of).sum(),
            history_bytes: parts.iter().flat_map(|it| &it.history).map(bytes_of).sum(),
        };
        let Some((fitting, files)) = self.find_room(at, size) else {
            return self.say(|| format!("node {at} has no room for its copies"));
        };
        cut_histories(&mut parts, fitting.history_bytes);
        let shards: Vec<_> = parts.into_iter().map(Parts::in_order_of_loading).collect();
        let mut survey = Survey::default();
        shards.iter().flatten().try_for_each(|(head, _)| survey.note(head).map(drop)).unwrap();
        self.say(|| format!("node {at} saves its copies: {fitting:?} of {size:?}"));
        let node = &mut self.nodes[at];
        node.saved = Some(Saved {
            by: Some(by),
            boots: vec![node.boot],
            clock_ahead_ns: time.cluster_ns - time.unix_ns,
            logs,
            survey,
            shards,
            is_cut: fitting != size,
            map: node.process.as_ref().unwrap().map.clone(),
            files,
        });
    }

    /// The part of a new file that fits on the node's disk, and all files that the disk then has.
    fn find_room(&mut self, at: usize, size: Size) -> Option<(Size, Vec<Size>)> {
        let mut old = self.nodes[at].saved.as_ref().map(|saved| saved.files.clone()).unwrap_or_default();
        // An operator deletes files too.
        let count = self.rngs.disks.pick(&[0, 0, 1, KEPT_FILES_MAX]).unwrap();
        old.drain(..old.len().saturating_sub(count));
        let mut files = old.clone();
        let mut fitting = Some(size);
        if self.rngs.disks.chance(self.options.odd_save_per_mille) {
            let free_bytes = self.rngs.disks.below(size.bytes() + (6 << 20));
            fitting = make_room(free_bytes, size, &mut files);
            self.judge_room(free_bytes, size, fitting, [&old, &files]);
        }
        files.push(fitting?);
        Some((fitting?, files))
    }

    /// Call this before a new process handles any event.
    pub(super) fn load_saved(&mut self, at: usize) {
        let previous = self.metadata.boot_before(self.nodes[at].member().unwrap().node, self.nodes[at].boot);
        let Some(trust) = self.trust_in_saved(at, previous) else { return };
        self.note_cut_copies(at, self.nodes[at].saved.as_ref().unwrap().cut_and_shared());
        let node = &mut self.nodes[at];
        let Some(saved) = &mut node.saved else { return };
        saved.by = None;
        saved.boots.truncate(1);
        let mut effects = Vec::new();
        for (worker, records) in node.process.as_mut().unwrap().workers.iter_mut().zip(&saved.shards) {
            let mut out = Outbox::default();
            let mut loader = worker.core.shard.load(self.metadata.map(), trust, &saved.survey);
            records.iter().for_each(|(head, body)| loader.add(head, body, &mut out).unwrap());
            let loaded = loader.finish(&mut out).unwrap();
            self.checks.coverage.loaded += (loaded.complete + loaded.stale) as u64;
            effects.push((out, [loaded.complete, loaded.stale]));
        }
        for (worker, (out, copies)) in self.workers_of(at).zip(effects) {
            self.describe_start(trust, copies);
            self.act(worker, |_, outbox, _| *outbox = out);
        }
        self.learn(at, &Arc::new(self.metadata.map().diff(MapVersion(0))));
        for worker in self.workers_of(at) {
            while self.nodes[at].is_running && self.take_from_inbox(worker, Sender::Control) {}
        }
    }

    /// The log of a vbucket in the saved state of a node. `None` when that state is used.
    pub(super) fn saved_log(&self, at: usize, vbucket: VBucketId) -> Option<&Log> {
        let saved = self.nodes[at].saved.as_ref().filter(|saved| saved.by.is_some())?;
        saved.logs.get(&vbucket)
    }

    fn trust_in_saved(&self, at: usize, previous: Option<BootId>) -> Option<Trust> {
        let saved = self.nodes[at].saved.as_ref()?;
        let map = self.metadata.map();
        // Splits, and so the generations of files, are in the simulation of the control plane.
        Some(Trust::of(Provenance { cluster: map.cluster(), generation: None, boots: &saved.boots }, map, previous))
    }

    /// Whether a stopped node of the cluster has the copies of this process, and no other node can have more of their messages.
    pub(super) fn is_saved(&self, holder: Member) -> bool {
        let saved = self.node_of(holder).and_then(|at| self.nodes[at].saved.as_ref());
        let by = saved.filter(|saved| !saved.is_cut || saved.map.nodes().count() == 1).and_then(|saved| saved.by);
        by.is_some_and(|by| by.node == holder.node && by.incarnation <= holder.incarnation)
    }
}

/// The records of one shard.
struct Parts {
    state: Vec<Record>,
    uncommitted: Vec<Record>,
    /// Newest first.
    history: Vec<Record>,
}

impl Parts {
    fn of(shard: &Shard) -> Self {
        let own = |SavedRecord { head, body }: SavedRecord<'_>| (head, body.to_vec());
        Self {
            state: shard.saved_state().map(own).collect(),
            uncommitted: shard.saved_uncommitted().map(own).collect(),
            history: shard.saved_history().map(own).collect(),
        }
    }

    fn in_order_of_loading(self) -> Vec<Record> {
        self.state.into_iter().chain(self.history.into_iter().rev()).chain(self.uncommitted).collect()
    }
}

/// Removes the oldest blocks until the histories fit. As in a file, the shards take turns.
fn cut_histories(parts: &mut [Parts], room_bytes: u64) {
    let mut bytes: u64 = parts.iter().flat_map(|it| &it.history).map(bytes_of).sum();
    while bytes > room_bytes {
        let longest = parts.iter_mut().max_by_key(|it| it.history.len()).unwrap();
        bytes -= bytes_of(&longest.history.pop().unwrap());
    }
}

fn bytes_of((head, body): &Record) -> u64 {
    (head.len() + body.len()) as u64 * DISK_BYTES_PER_BYTE
}
