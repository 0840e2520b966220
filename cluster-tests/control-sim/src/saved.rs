//! Planned stops: a process saves its copies, and the real rules of [`broky_ring::saved`] decide which of them the next one loads.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_control::Control;
use broky_proto::id::{ClusterId, VBucketId};
use broky_ring::generation::GenerationId;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_ring::saved::{Provenance, Trust, generation_to_save};

use crate::load::Log;
use crate::world::World;

/// A saved file that no process has loaded yet.
pub(crate) struct Saved {
    cluster: ClusterId,
    pub(crate) generation: Option<GenerationId>,
    /// The process that has saved it, and those that have started since.
    pub(crate) boots: Vec<BootId>,
    logs: BTreeMap<VBucketId, Log>,
}

impl World {
    /// Ends a process. With a directory, a process that serves saves its copies first.
    pub(crate) fn stop_and_save(&mut self, at: usize) {
        if let Some(process) = self.process(at).filter(|it| self.shape.has_folders && it.copies.map.is_some()) {
            let map = process.map();
            let saved = Saved {
                cluster: map.cluster(),
                generation: generation_to_save(&map),
                boots: vec![process.inside(Control::boot)],
                logs: process.copies.logs.clone(),
            };
            self.say(&format!("{} saves its copies", process.label.clone()));
            self.seats[at].saved = Some(saved);
        }
        self.kill(at);
    }

    /// Gives a registered process the saved copies that count.
    pub(crate) fn load_saved(&mut self, at: usize, map: &ClusterMap) {
        let Some(Saved { cluster, generation, boots, mut logs }) = self.seats[at].saved.take() else { return };
        let process = self.seats[at].process.as_mut().unwrap();
        let me = process.me().unwrap();
        let file = Provenance { cluster, generation, boots: &boots, age: Duration::ZERO };
        let trust = Trust::of(file, map, process.inside(Control::previous_boot));
        logs.retain(|id, log| trust.admit(map.vbucket(*id).unwrap(), me, log.lineage, log.epoch).is_some());
        process.copies.logs = logs;
        self.reach(format!("a saved file is {trust:?}"));
    }
}
