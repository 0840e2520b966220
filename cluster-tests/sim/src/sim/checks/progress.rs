//! Invariants I9, I11 and I12 (progress): once all faults have ended, the cluster finishes its work. Every push gets
//! its outcome, every replica is in sync, and every reader reads all committed messages.

use broky_ring::map::VBucket;

use super::Broken;
use crate::sim::world::World;

impl World {
    /// Returns one reason why the run cannot end yet, for use in a failure report. Returns `None` when all of this
    /// holds:
    /// - Every push has an outcome.
    /// - All replicas and readers are up to date.
    /// - The consumer groups have settled all messages.
    pub(in crate::sim) fn unrest(&self) -> Option<Broken> {
        let unrest = self.unrest_of_nodes().or_else(|| self.unrest_of_clients());
        let unsettled = || Some(("all is settled", self.checks.groups.unsettled(&self.checks.offsets, self.vbuckets)?));
        unrest
            .map(|words| ("progress", words))
            .or_else(unsettled)
            .or_else(|| self.shop.unrest())
            .or_else(|| self.unrest_of_desk())
            .or_else(|| self.crew.rules.unrest(self.metadata.map()))
            .or_else(|| self.unrest_of_mqtt())
            .or_else(|| self.unrest_of_hoard())
    }

    /// Returns one reason why the cluster is not stable yet. Returns `None` when every vbucket has a leader and a full
    /// ISR, and all running nodes know the newest cluster map.
    pub(in crate::sim) fn unrest_of_nodes(&self) -> Option<String> {
        let map = self.metadata.map();
        let alive = map.nodes().filter(|(_, node)| !node.is_draining).count();
        let wanted = usize::from(map.copies().replicas).min(alive);
        let is_settled = |vb: &VBucket| {
            vb.leader.is_some() && vb.isr.len() == vb.replicas.len() && vb.learners.is_empty() && vb.isr.len() >= wanted
        };
        if let Some((id, vb)) = map.vbuckets().find(|(_, vb)| !is_settled(vb)) {
            return Some(format!("vbucket {id} of leader {:?} isr {:?} of {:?}", vb.leader, vb.isr, vb.replicas));
        }
        for (at, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.is_running) {
            let Some(process) = &node.process else { return Some(format!("node {at} does not take part")) };
            if let Some(id) = self.vbuckets.iter().find(|id| process.shard_of(*id).is_closed(*id)) {
                return Some(format!("vbucket {id} is closed at node {at}: {:?}", process.shard_of(id).recoveries()));
            }
            if let Some(known) = process.workers.iter().map(|it| it.map.version()).find(|it| *it != map.version()) {
                return Some(format!("a worker of node {at} knows map {known}, not {}", map.version()));
            }
        }
        None
    }

    /// Whether a reader has read every vbucket to the end.
    pub(in crate::sim) fn has_read_everything(&self, at: usize) -> bool {
        self.metadata.map().vbuckets().all(|(id, vb)| {
            let mut logs = self.nodes.iter().filter_map(|node| {
                let process = node.process.as_ref().filter(|process| vb.isr.contains(&process.member))?;
                process.log(id)
            });
            self.has_read_all(at, id, logs.next().map_or(0, |log| log.high_watermark().0))
        })
    }

    fn unrest_of_clients(&self) -> Option<String> {
        let map = self.metadata.map();
        if let Some(at) = self.producers.iter().position(|producer| !producer.is_done()) {
            return Some(format!("producer {at} waits for outcomes"));
        }
        for (id, vb) in map.vbuckets() {
            let mut ends = Vec::new();
            for node in &self.nodes {
                let Some(process) = node.process.as_ref().filter(|it| vb.isr.contains(&it.member)) else { continue };
                let Some(log) = process.log(id) else { return Some(format!("{} lacks vbucket {id}", node.name)) };
                ends.extend([log.end(), log.high_watermark()]);
            }
            if ends.windows(2).any(|pair| pair[0] != pair[1]) {
                return Some(format!("vbucket {id} ends at {ends:?}"));
            }
            let end = ends.first().map_or(0, |end| end.0);
            if let Some(at) = (0..self.readers.len()).find(|at| !self.has_read_all(*at, id, end)) {
                return Some(format!("reader {at} has not read vbucket {id} up to {end}: {:?}", self.readers[at]));
            }
        }
        None
    }
}
