//! Planned stops: a process saves its copies, and the real rules of [`broky_ring::saved`] decide which of them the next one loads.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_control::Control;
use broky_proto::id::{ClusterId, NodeId, VBucketId};
use broky_proto::planted::Bug;
use broky_ring::clock::Stop;
use broky_ring::generation::GenerationId;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_ring::saved::{Provenance, Trust};

use crate::forks::Generation;
use crate::load::Log;
use crate::rules::{Outcome, Rule, require};
use crate::world::World;

/// A saved file that no process has loaded yet.
pub(crate) struct Saved {
    cluster: ClusterId,
    node: NodeId,
    pub(crate) generation: Option<GenerationId>,
    /// The process that has saved it, and those that have started since.
    pub(crate) boots: Vec<BootId>,
    stop: Stop,
    logs: BTreeMap<VBucketId, Log>,
}

impl Saved {
    /// The clocks at the stop, if the file is from this cluster.
    pub(crate) fn stop_of(&self, cluster: ClusterId) -> Option<Stop> {
        (self.cluster == cluster).then_some(self.stop)
    }
}

impl World {
    /// Ends a process. With a directory, a process that serves saves its copies first.
    pub(crate) fn stop_and_save(&mut self, at: usize) {
        if let Some(process) = self.process(at).filter(|it| self.shape.has_folders && it.copies.map.is_some()) {
            let map = process.map();
            let saved = Saved {
                cluster: map.cluster(),
                node: process.me().unwrap().node,
                generation: Some(map.ancestry().id()),
                boots: vec![process.inside(Control::boot)],
                stop: Stop { cluster_ns: process.cluster_ns(), unix_ns: process.unix_ns() },
                logs: process.copies.logs.clone(),
            };
            self.say(&format!("{} saves its copies", process.label.clone()));
            self.seats[at].saved = Some(saved);
        }
        self.kill(at);
    }

    /// Gives a registered process the saved copies that count, and judges the rest.
    pub(crate) fn load_saved(&mut self, at: usize, map: &ClusterMap) -> Outcome {
        let Some(Saved { cluster, node, generation, boots, stop, mut logs }) = self.seats[at].saved.take() else {
            return Ok(());
        };
        let process = self.seats[at].process.as_mut().unwrap();
        let me = process.me().unwrap();
        let age = Duration::from_nanos(process.unix_ns().abs_diff(stop.unix_ns));
        let mut trust = Trust::of(Provenance { cluster, generation, boots: &boots }, map, process.previous);
        // A deliberate bug that tests the rule below. The product does not know the age, so the branch is here.
        if Bug::DiscardOldSave.is_planted() && trust == Trust::Recent && age > Duration::from_hours(1) {
            trust = Trust::Used;
        }
        let loads = |id: &VBucketId, log: &mut Log| {
            trust.admit(map.vbucket(*id).unwrap(), me, log.lineage, log.epoch).is_some()
        };
        process.copies.logs = logs.extract_if(.., loads).collect();
        self.reach(format!("a saved file is {trust:?}, after hours: {}", age > Duration::from_hours(1)));

        let name = &self.seats[at].config.name;
        let is_abandoned = generation.is_some_and(|saved| self.ledger.abandoned.contains(&Generation::from(saved).0));
        let is_given_up = is_abandoned || self.has_namesake(at) || node != me.node;
        let is_own = cluster == map.cluster() && generation.is_none_or(|saved| map.ancestry().contains(saved));
        logs.retain(|id, _| is_own && !is_given_up && map.vbucket(*id).unwrap().has_copy_at(me.node));
        let lost: usize = logs.values().map(|log| self.count_lost(&log.writes)).sum();
        require(lost == 0, Rule::LoadsLastCopy, || {
            format!("{name} starts without {lost} writes that only its file has, which is {trust:?} and {age:?} old")
        })
    }
}
