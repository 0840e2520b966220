//! Invariant I8 (one leader per epoch): epochs rise, and each epoch has one leader. Within a vbucket, a message at a
//! higher offset never has a lower epoch.

use std::collections::BTreeMap;

use broky_proto::id::{Epoch, Lineage, MapVersion, Member, NodeId, VBucketId};
use broky_ring::lineage::lineage_base;
use broky_ring::map::ClusterMap;

use super::{Broken, Place};

/// A new leader or a new lineage of a vbucket.
pub(super) struct Change {
    pub(super) vbucket: VBucketId,
    /// The processes that held all committed messages before the change: the ISR and the eligible leader replicas
    /// (KIP-966).
    pub(super) holders: Vec<Member>,
    /// The replicas before the change.
    pub(super) replicas: Vec<NodeId>,
    pub(super) is_new_leader: bool,
    pub(super) is_new_lineage: bool,
    /// The offset at which the vbucket's current lineage begins.
    pub(super) base: u64,
}

/// The state of a vbucket in the previous cluster map.
#[derive(Clone, Default)]
struct Known {
    lineage: Lineage,
    leader: Option<Member>,
    holders: Vec<Member>,
    replicas: Vec<NodeId>,
}

/// The leaders and epochs of all cluster maps so far.
#[derive(Default)]
pub(super) struct OneLeader {
    version: MapVersion,
    known: Vec<Known>,
    leaders: BTreeMap<(VBucketId, Epoch), Member>,
    /// The epoch of each stored message, by offset.
    epochs: BTreeMap<(VBucketId, u64), u64>,
}

impl OneLeader {
    /// Compares a cluster map with the previous one. Returns the vbuckets with a new leader or a new lineage. `None` if
    /// the map is the same.
    pub(super) fn changes(&mut self, map: &ClusterMap) -> Option<Vec<Change>> {
        if std::mem::replace(&mut self.version, map.version()) == map.version() {
            return None;
        }
        self.known.resize_with(map.vbuckets().count(), Known::default);
        let changes = map.vbuckets().zip(&mut self.known).map(|((vbucket, now), known)| {
            let holders = now.isr.iter().chain(&now.eligible).copied().collect();
            let now_known = Known { lineage: now.lineage, leader: now.leader, holders, replicas: now.replicas.clone() };
            let before = std::mem::replace(known, now_known);
            Change {
                vbucket,
                holders: before.holders,
                replicas: before.replicas,
                is_new_leader: now.leader.is_some() && now.leader != before.leader,
                is_new_lineage: now.lineage > before.lineage,
                base: lineage_base(now.lineage).0,
            }
        });
        Some(changes.filter(|change| change.is_new_leader || change.is_new_lineage).collect())
    }

    /// Notes the leaders in a cluster map, and checks that each epoch has only one leader.
    pub(super) fn note(&mut self, map: &ClusterMap) -> Result<(), Broken> {
        for (id, vbucket) in map.vbuckets() {
            let Some(leader) = vbucket.leader else { continue };
            let known = *self.leaders.entry((id, vbucket.epoch)).or_insert(leader);
            if known != leader {
                let words = format!("vbucket {id}: {known} and {leader} lead in epoch {}", vbucket.epoch);
                return Err(("one leader", words));
            }
        }
        Ok(())
    }

    /// Records the epoch of a stored message. Compares it with the nearest known messages on both sides: epochs must
    /// not decrease as offsets grow. Also checks that the epoch had a leader.
    pub(super) fn note_stored(&mut self, place: Place) -> Result<(), Broken> {
        let Place { vbucket, offset, epoch, .. } = place;
        let of_it = |at: &u64| *at;
        let before = self.epochs.range((vbucket, 0)..(vbucket, offset)).next_back().map(|(_, it)| of_it(it));
        let behind = self.epochs.range((vbucket, offset + 1)..(vbucket, u64::MAX)).next().map(|(_, it)| of_it(it));
        self.epochs.insert((vbucket, offset), epoch);
        if before.is_some_and(|before| before > epoch) || behind.is_some_and(|behind| behind < epoch) {
            return Err(("one leader", format!("{place:?} stands between epochs {before:?} and {behind:?}")));
        }
        if !self.leaders.contains_key(&(vbucket, Epoch(epoch))) {
            return Err(("one leader", format!("{place:?} is of an epoch in which nobody led")));
        }
        Ok(())
    }
}
