//! Planned stops: a process saves its shards, and the next one loads them. The simulator leaves out the file.
//!
//! A used state stays at its node, as if an operator had copied it back. It must never count again.

use std::convert::Infallible;
use std::sync::Arc;

use broky_proto::id::{MapVersion, Member};
use broky_ring::member::BootId;
use broky_shard::Outbox;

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
    /// For each shard: the head and the body of each record.
    shards: Vec<Vec<(Vec<u8>, Vec<u8>)>>,
}

impl World {
    pub(super) fn stop_and_save(&mut self, at: usize) {
        if let by @ Some(_) = self.nodes[at].member() {
            let time = self.push_time(WorkerId { node: at, shard: 0 });
            let mut shards = vec![Vec::new(); self.shards().into()];
            for (worker, records) in self.workers_of(at).zip(&mut shards) {
                self.act(worker, |shard, out, _| shard.flush(out));
                let Ok(()) = self.worker_mut(worker).shard.save::<Infallible>(|head, body| {
                    records.push((head.to_vec(), body.to_vec()));
                    Ok(())
                });
            }
            self.say(|| format!("node {at} saves its copies"));
            self.nodes[at].saved = Some(Saved {
                by,
                boots: vec![self.nodes[at].boot],
                clock_ahead_ns: time.cluster_ns - time.unix_ns,
                shards,
            });
        }
        self.leave(at);
    }

    /// Call this before a new process handles any event.
    pub(super) fn load_saved(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let Some(saved) = &mut node.saved else { return };
        saved.by = None;
        saved.boots.truncate(1);
        let mut effects = Vec::new();
        for (worker, records) in node.process.as_mut().unwrap().workers.iter_mut().zip(&saved.shards) {
            let mut out = Outbox::default();
            let mut loader = worker.shard.load(self.metadata.map());
            records.iter().for_each(|(head, body)| loader.add(head, body, &mut out).unwrap());
            self.checks.coverage.loaded += loader.finish(&mut out).unwrap() as u64;
            effects.push(out);
        }
        self.workers_of(at).zip(effects).for_each(|(worker, out)| self.carry_out(worker, out));
        self.learn(at, &Arc::new(self.metadata.map().diff(MapVersion(0))));
        for worker in self.workers_of(at) {
            while self.nodes[at].is_running && self.take_from_inbox(worker, Sender::Control) {}
        }
    }

    /// Whether a stopped node of the cluster has the copies of this process.
    pub(super) fn is_saved(&self, holder: Member) -> bool {
        let by = self.node_of(holder).and_then(|at| self.nodes[at].saved.as_ref()?.by);
        by.is_some_and(|by| by.node == holder.node && by.incarnation <= holder.incarnation)
    }
}
