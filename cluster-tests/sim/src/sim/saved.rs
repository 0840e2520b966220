//! Planned stops: a process saves its shards, and the next one loads them. The simulator leaves out the file.
//!
//! A used state stays at its node, as if an operator had copied it back. It must never count again.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::{MapVersion, Member, VBucketId};
use broky_replication::Log;
use broky_ring::member::BootId;
use broky_ring::saved::{Provenance, Trust};
use broky_shard::{Outbox, SavedRecord, Survey};

use super::inbox::Sender;
use super::worker::WorkerId;
use super::world::World;

pub(super) struct Saved {
    /// The process that has saved the state. `None` once another process has served.
    pub(super) by: Option<Member>,
    /// That process, and those that have started since without serving.
    pub(super) boots: Vec<BootId>,
    /// By how much the cluster clock was ahead of the wall clock.
    pub(super) clock_ahead_ns: i64,
    logs: BTreeMap<VBucketId, Log>,
    survey: Survey,
    /// For each shard: the head and the body of each record, in the order in which they load.
    shards: Vec<Vec<(Vec<u8>, Vec<u8>)>>,
}

impl World {
    pub(super) fn stop_and_save(&mut self, at: usize) {
        self.save(at);
        self.leave(at);
    }

    /// Saves the copies of a process that is about to end.
    pub(super) fn save(&mut self, at: usize) {
        if let by @ Some(_) = self.nodes[at].member() {
            let time = self.push_time(WorkerId { node: at, shard: 0 });
            let mut saved = Saved {
                by,
                boots: vec![self.nodes[at].boot],
                clock_ahead_ns: time.cluster_ns - time.unix_ns,
                logs: BTreeMap::new(),
                survey: Survey::default(),
                shards: Vec::new(),
            };
            for worker in self.workers_of(at).take(self.shards().into()) {
                self.act(worker, |shard, out, _| shard.flush(out));
                let shard = &self.worker_mut(worker).shard;
                let history: Vec<_> = shard.saved_history().collect();
                let records = shard.saved_state().chain(history.into_iter().rev()).chain(shard.saved_uncommitted());
                let records: Vec<_> = records.map(|SavedRecord { head, body }| (head, body.to_vec())).collect();
                records.iter().try_for_each(|(head, _)| saved.survey.note(head).map(drop)).unwrap();
                saved.logs.extend(shard.config().vbuckets.iter().filter_map(|id| Some((id, shard.log(id)?.clone()))));
                saved.shards.push(records);
            }
            self.say(|| format!("node {at} saves its copies"));
            self.nodes[at].saved = Some(saved);
        }
    }

    /// Call this before a new process handles any event.
    pub(super) fn load_saved(&mut self, at: usize) {
        let previous = self.metadata.boot_before(self.nodes[at].member().unwrap().node, self.nodes[at].boot);
        let Some(trust) = self.trust_in_saved(at, previous) else { return };
        let node = &mut self.nodes[at];
        let Some(saved) = &mut node.saved else { return };
        saved.by = None;
        saved.boots.truncate(1);
        let mut effects = Vec::new();
        for (worker, records) in node.process.as_mut().unwrap().workers.iter_mut().zip(&saved.shards) {
            let mut out = Outbox::default();
            let mut loader = worker.shard.load(self.metadata.map(), trust, &saved.survey);
            records.iter().for_each(|(head, body)| loader.add(head, body, &mut out).unwrap());
            let loaded = loader.finish(&mut out).unwrap();
            self.checks.coverage.loaded += (loaded.complete + loaded.stale) as u64;
            effects.push((out, [loaded.complete, loaded.stale]));
        }
        for (worker, (out, copies)) in self.workers_of(at).zip(effects) {
            self.describe_start(trust, copies);
            self.carry_out(worker, out);
        }
        self.learn(at, &Arc::new(self.metadata.map().diff(MapVersion(0))));
        for worker in self.workers_of(at) {
            while self.nodes[at].is_running && self.take_from_inbox(worker, Sender::Control) {}
        }
    }

    /// The log of a vbucket in the saved state of a node. `None` when that state is used.
    pub(super) fn saved_log(&self, at: usize, vbucket: VBucketId) -> Option<&Log> {
        let saved = self.nodes[at].saved.as_ref().filter(|saved| saved.by.is_some())?;
        saved
            .logs
            .get(&vbucket)
            .filter(|_| self.trust_in_saved(at, saved.boots.first().copied()) == Some(Trust::Recent))
    }

    fn trust_in_saved(&self, at: usize, previous: Option<BootId>) -> Option<Trust> {
        let saved = self.nodes[at].saved.as_ref()?;
        let map = self.metadata.map();
        // Splits, and so the generations of files, are in the simulation of the control plane.
        Some(Trust::of(Provenance { cluster: map.cluster(), generation: None, boots: &saved.boots }, map, previous))
    }

    /// Whether a stopped node of the cluster has the copies of this process.
    pub(super) fn is_saved(&self, holder: Member) -> bool {
        let by = self.node_of(holder).and_then(|at| self.nodes[at].saved.as_ref()?.by);
        by.is_some_and(|by| by.node == holder.node && by.incarnation <= holder.incarnation)
    }
}
