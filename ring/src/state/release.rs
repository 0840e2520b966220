//! Keeps every copy of a vbucket after a loss, until its leader has *released* the copies that are no target.
//!
//! The first ISR of a new lineage may consist of empty replicas, while another replica has the only copy. The map cannot
//! show when the recovery is over, and no time limit is safe: the leader may stall, or lack a link to that replica.
//!
//! So the leader reports it, when all processes that can be elected have the best copy. The report is an ISR change that
//! changes nothing. A recovering leader never proposes one.
//!
//! Releases only steer the planning of moves, so snapshots omit them. A leader repeats its release while the copy stays.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{Lineage, VBucketId};

use super::ClusterState;
use crate::lineage::first_lineage;
use crate::map::{ClusterMap, VBucket};

/// The newest lineage in which each vbucket's leader has released its copies.
#[derive(Clone, Eq, Default, Debug)]
pub(super) struct Releases(BTreeMap<VBucketId, Lineage>);

/// Releases are no part of the replicated state: nodes that have applied the same entries may know different ones.
impl PartialEq for Releases {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Releases {
    pub(super) fn note(&mut self, vbucket: VBucketId, lineage: Lineage) {
        self.0.insert(vbucket, lineage);
    }
}

impl ClusterMap {
    /// Whether the vbucket has had a loss, and has a replica that is no target. That replica stays until the leader
    /// releases it, by proposing the current ISR again.
    #[must_use]
    pub fn needs_release(&self, vbucket: &VBucket) -> bool {
        let has_surplus = vbucket.replicas.iter().any(|node| !vbucket.target.contains(*node));
        has_surplus && vbucket.lineage != first_lineage(self.cluster)
    }
}

impl ClusterState {
    /// The vbuckets that must keep all their copies, because their leaders have not released them.
    #[must_use]
    pub fn unreleased(&self) -> BTreeSet<VBucketId> {
        let is_kept = |(id, vbucket): &(VBucketId, &VBucket)| {
            self.map.needs_release(vbucket)
                && self.releases.0.get(id) != Some(&vbucket.lineage)
                && vbucket.leader.is_some()
        };
        self.map.vbuckets().filter(is_kept).map(|(id, _)| id).collect()
    }
}
