//! Data that a surviving copy holds is not lost.
//!
//! When a vbucket begins a new lineage, the rule notes how far each replica's copy has acknowledged messages: in a
//! process, or in a saved file that may load. The copy that opens the lineage must reach as far as each one that
//! still survives. At the end of a run, all replicas must have the same values and holes.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{Epoch, Lineage, Member, NodeId, Offset, VBucketId};
use broky_proto::wire::{Fields, stored_messages};
use broky_ring::map::ClusterMap;
use broky_shard::{Recovered, Shard};
use prost::Message as _;

use super::Broken;
use super::one_leader::Change;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

#[derive(Default)]
pub(super) struct BestKept {
    /// For each copy, by its vbucket and the index of its node: the node's id, and the offset after its last
    /// acknowledged message.
    copies: BTreeMap<(VBucketId, usize), (NodeId, u64)>,
    /// For each vbucket: the epoch from whose leader the models of groups and values have their state.
    adopted: BTreeMap<VBucketId, Epoch>,
    /// For each vbucket: the newest lineage that has committed a message.
    begun: BTreeMap<VBucketId, Lineage>,
    /// For each vbucket: the lineage that began its latest series of recoveries.
    first_after_loss: BTreeMap<VBucketId, Lineage>,
    /// The vbuckets whose new lineage has not committed a message yet.
    pub(super) recovering: BTreeSet<VBucketId>,
}

impl BestKept {
    /// For each surviving copy of a vbucket: the offset after its last acknowledged message, and the index of its node.
    pub(super) fn reaches(&self, vbucket: VBucketId) -> Vec<(u64, usize)> {
        self.copies.range((vbucket, 0)..=(vbucket, usize::MAX)).map(|((_, at), (_, reach))| (*reach, *at)).collect()
    }
}

impl World {
    /// Notes the copies of a vbucket that has just begun a new lineage.
    pub(super) fn note_survivors(&mut self, Change { vbucket, replicas, .. }: &Change) {
        let (vbucket, map) = (*vbucket, self.metadata.map());
        // A re-founding can undo the entry that made a node a replica.
        let replicas = if self.metadata.is_in_doubt() { &map.vbucket(vbucket).unwrap().replicas } else { replicas };
        let disputed_below = self.newest_failed_epoch(vbucket);
        for (at, node) in self.nodes.iter().enumerate() {
            let Some((id, _)) = map.nodes().find(|(id, known)| known.name == node.name && replicas.contains(id)) else {
                continue;
            };
            let replica = node.process.as_ref().and_then(|process| process.shard_of(vbucket).replica(vbucket));
            let Some(log) = replica.map(|replica| replica.log()).or_else(|| self.saved_log(at, vbucket)) else {
                continue;
            };
            let holds = |offset: &u64| {
                let epoch = replica.and_then(|replica| replica.epoch_at(Offset(*offset)));
                let is_same = epoch.map(|epoch| epoch.0) == self.checks.offsets.epoch_at(vbucket, *offset);
                *offset < log.high_watermark().0 || is_same && epoch >= disputed_below
            };
            let is_message = |offset: &u64| log.holes().iter().all(|hole| !hole.contains(&Offset(*offset)));
            let acked = self.checks.acked_kept.offsets(vbucket, log.start().0..log.end().0);
            let last = acked.rev().filter(is_message).find(holds);
            self.checks.best_kept.copies.extend(last.map(|last| ((vbucket, at), (id, last + 1))));
        }
        let was_recovering = !self.checks.best_kept.recovering.insert(vbucket);
        if !was_recovering {
            self.checks.best_kept.first_after_loss.insert(vbucket, map.vbucket(vbucket).unwrap().lineage);
        }
        self.describe_loss(vbucket, was_recovering);
    }

    /// The newest epoch of a surviving tail that a later leader has replaced. No survivor can know that this tail has lost
    /// against an uncommitted one of an older epoch. So the rule does not demand the older tail.
    fn newest_failed_epoch(&self, vbucket: VBucketId) -> Option<Epoch> {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let failed = processes.filter_map(|process| {
            let replica = process.shard_of(vbucket).replica(vbucket)?;
            let last = replica.log().end().0.checked_sub(1)?;
            let committed = self.checks.offsets.epoch_at(vbucket, last)?;
            replica.epoch_at(Offset(last)).filter(|epoch| epoch.0 > committed)
        });
        failed.max()
    }

    /// Forgets the copies that an operator has given up with their node.
    pub(super) fn review_survivors(&mut self) {
        let map = self.metadata.map();
        self.checks.best_kept.copies.retain(|_, (id, _)| map.node(*id).is_some());
    }

    /// Forgets the copies of a node whose process has ended or begun, unless a file has them.
    pub(super) fn lose_survivors(&mut self, at: usize) {
        let mut copies = std::mem::take(&mut self.checks.best_kept.copies);
        copies.retain(|(vbucket, node), _| *node != at || self.saved_log(at, *vbucket).is_some());
        self.checks.best_kept.copies = copies;
    }

    /// Forgets the cut copies of a process that has begun to fetch a whole log, from a leader of the earlier lineage.
    pub(super) fn forget_replaced_copies(&mut self, at: usize) {
        let Some(process) = self.nodes[at].process.as_ref().filter(|_| self.options.odd_save_per_mille > 0) else {
            return;
        };
        let map = self.metadata.map();
        self.checks.best_kept.copies.retain(|(vbucket, node), (_, reach)| {
            let lineage = map.vbucket(*vbucket).unwrap().lineage;
            *node != at || !process.log(*vbucket).is_some_and(|log| log.lineage() < lineage && log.end().0 < *reach)
        });
    }

    /// Forgets the copies that the cluster had dropped before their loss, when a late worker takes the map with that decision.
    pub(in crate::sim) fn forget_dropped_copies(&mut self, at: WorkerId, taken: &ClusterMap) {
        let Some(process) = self.nodes[at.node].process.as_ref() else { return };
        let config = process.workers[usize::from(at.shard)].core.shard.config();
        let BestKept { copies, first_after_loss, .. } = &mut self.checks.best_kept;
        copies.retain(|(vbucket, node), (id, _)| {
            let then = taken.vbucket(*vbucket).unwrap();
            let is_before_loss = first_after_loss.get(vbucket).is_some_and(|first| then.lineage < *first);
            !(*node == at.node && config.owns(*vbucket) && is_before_loss && !then.has_copy_at(*id))
        });
    }

    /// Checks the copy with which a leader has opened a lineage.
    pub(in crate::sim) fn judge_recovery(
        &mut self,
        leader: Member,
        Recovered { vbucket, lineage, end, .. }: Recovered,
    ) {
        let known = self.metadata.map().vbucket(vbucket).unwrap();
        if known.leader != Some(leader) || known.lineage != lineage {
            return;
        }
        self.describe_recovery(vbucket, leader);
        let copies = self.checks.best_kept.copies.extract_if(.., |(of, _), _| *of == vbucket);
        let Some((reach, at)) = copies.map(|((_, at), (_, reach))| (reach, at)).max() else { return };
        self.checks.coverage.continued += 1;
        if end.0 < reach {
            let words = format!("vbucket {vbucket}: {leader} continues from {end}, but node {at} had up to {reach}");
            self.fail("best copy is kept", words);
        }
    }

    /// Gives the models of groups and values the state of an open leader, until its lineage commits a message. Before
    /// that, another copy can still open the lineage.
    pub(super) fn adopt_recovered(&mut self, at: WorkerId) {
        let shard = &self.nodes[at.node].process.as_ref().unwrap().workers[usize::from(at.shard)].core.shard;
        for (vbucket, known) in self.metadata.map().vbuckets().filter(|(_, it)| it.lineage > Lineage(0)) {
            let Some(replica) = shard.replica(vbucket).filter(|it| it.log().lineage() == known.lineage) else {
                continue;
            };
            let state = &mut self.checks.best_kept;
            if state.begun.get(&vbucket) == Some(&known.lineage) {
                continue;
            }
            let end = shard.delivery().feed().view(vbucket).log().end();
            let epoch = replica.epoch();
            if replica.leader().is_some() && !replica.is_recovering() && state.adopted.get(&vbucket) < Some(&epoch) {
                state.adopted.insert(vbucket, epoch);
                let values = values_of(shard, vbucket);
                self.checks.groups.adopt(vbucket, end.0, &values);
                self.shop.adopt(vbucket, end.0..replica.log().end().0, &values);
            }
            if end > self.metadata.map().first_offset(known.lineage) {
                state.begun.insert(vbucket, known.lineage);
                state.recovering.remove(&vbucket);
            }
        }
    }
}

/// Runs at the end of the run. Values with a time to live may differ, because each node frees them by itself.
pub(super) fn finish(world: &World) -> Result<(), Broken> {
    for (vbucket, known) in world.metadata.map().vbuckets() {
        let processes = world.nodes.iter().filter_map(|node| node.process.as_ref());
        let shards: Vec<_> =
            processes.filter(|it| known.isr.contains(&it.member)).map(|it| it.shard_of(vbucket)).collect();
        // A follower takes the values from a committed block only at its next flush.
        let has_delivered = |shard: &&Shard| {
            shard.log(vbucket).is_some_and(|log| log.end() == shard.delivery().feed().view(vbucket).log().end())
        };
        let shards: Vec<_> = shards.into_iter().filter(has_delivered).collect();
        let start = shards.iter().filter_map(|shard| shard.log(vbucket)).map(|log| log.start()).max();
        let content = |shard: &Shard| {
            let holes = shard.log(vbucket).unwrap().holes().iter().filter(|hole| Some(hole.start) > start).cloned();
            let lasting = |stored: &[u8]| {
                stored_messages(stored).flatten().all(|(_, message)| Fields::scan(message).unwrap().ttl_ms == 0)
            };
            let values = shard.delivery().retained().from(vbucket, Offset::ZERO).filter(|(_, stored)| lasting(stored));
            (holes.collect::<Vec<_>>(), values.map(|(offset, _)| offset).collect::<Vec<_>>())
        };
        if let Some([one, other]) = shards.windows(2).find(|pair| content(pair[0]) != content(pair[1])) {
            let words = format!("vbucket {vbucket}: holes and values are {:?} and {:?}", content(one), content(other));
            return Err(("best copy is kept", words));
        }
    }
    Ok(())
}

fn values_of(shard: &Shard, vbucket: VBucketId) -> Vec<broky_proto::v1::Message> {
    let stored = shard.delivery().retained().from(vbucket, Offset::ZERO);
    let messages = stored.flat_map(|(_, stored)| stored_messages(stored).flatten());
    messages.map(|(_, message)| broky_proto::v1::Message::decode(message).unwrap()).collect()
}
