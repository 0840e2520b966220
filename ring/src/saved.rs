//! Decides which copies of a saved file a new process loads.
//!
//! A *complete* copy always loads: the map names the process as its holder, so the vbucket has committed nothing that the copy
//! lacks. Any other copy is *stale*. It loads as an ordinary replica outside the ISR, because it may be the best one that an
//! accident has left. Any newer copy wins over it, by epochs and offsets. So the age of a file does not matter, and no wall clock
//! decides about data.

use broky_proto::id::{ClusterId, Epoch, Lineage, Member, VBucketId};
use broky_proto::planted::Bug;

use crate::generation::GenerationId;
use crate::map::{ClusterMap, VBucket};
use crate::member::BootId;

/// The facts about a saved file that decide its use.
#[derive(Clone, Copy, Debug)]
pub struct Provenance<'a> {
    /// The cluster of the process that has saved the file.
    pub cluster: ClusterId,
    /// The generation of that process. `None` when the file does not name it.
    pub generation: Option<GenerationId>,
    /// That process, and those that have started since without serving.
    pub boots: &'a [BootId],
}

/// The cluster of a saved file, as a temporary cluster continues it: see
/// [`ClusterState::follow`](crate::state::ClusterState::follow).
#[derive(Clone, Copy, Debug)]
pub struct Ancestor {
    /// The id of both clusters.
    pub cluster: ClusterId,
    /// The highest lineage in the file.
    pub lineage: Lineage,
    /// The highest epoch in the file.
    pub epoch: Epoch,
}

/// How far a start trusts a saved file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trust {
    /// No later process of the node has served. Complete and stale copies load.
    Recent,
    /// A later process of the node has served, or the cluster has removed the node. So no copy is complete, and none loads.
    Used,
    /// The file is from another cluster, or from another side of a split. No copy loads.
    Foreign,
}

/// The standing of a copy that loads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The copy has all committed messages.
    Complete,
    /// The copy may lack a tail.
    Stale,
}

impl Trust {
    /// `previous` is the process that the node had before this one: see
    /// [`ClusterState::boot_before`](crate::state::ClusterState::boot_before). A re-founding gives the default id to a process
    /// that it knows only from a map.
    #[must_use]
    pub fn of(file: Provenance<'_>, map: &ClusterMap, previous: Option<BootId>) -> Self {
        if file.cluster != map.cluster() || !continues(map, file.generation) {
            Self::Foreign
        } else if !previous.is_some_and(|boot| file.boots.contains(&boot) || boot == BootId::default()) {
            Self::Used
        } else {
            Self::Recent
        }
    }

    /// Whether the process `me` loads a copy with this lineage and this latest epoch. `None` when it does not.
    #[must_use]
    pub fn admit(self, vbucket: &VBucket, me: Member, lineage: Lineage, epoch: Epoch) -> Option<Standing> {
        if self == Self::Foreign || lineage > vbucket.lineage || epoch > vbucket.epoch {
            return None;
        }
        if lineage == vbucket.lineage && is_holder(vbucket, me) {
            return Some(Standing::Complete);
        }
        let loads_stale = self == Self::Recent && !Bug::DiscardStaleSave.is_planted();
        (loads_stale && vbucket.has_copy_at(me.node)).then_some(Standing::Stale)
    }
}

/// Whether the map is of a file's generation, or of a descendant. The sides of a split share their cluster id and their boot ids,
/// and can have equal lineages. So only the generation tells their files apart.
#[must_use]
pub fn continues(map: &ClusterMap, saved: Option<GenerationId>) -> bool {
    saved.is_none_or(|generation| map.ancestry().contains(generation))
}

/// The sum of the lineages of all vbuckets. `own` has the lineage of a process's copy, which can be behind the map.
///
/// Lineages only grow. So while the map's sum equals that of a file, the cluster has lost no message since the file was written.
#[must_use]
pub fn lineage_sum(map: &ClusterMap, own: impl Fn(VBucketId) -> Option<Lineage>) -> u64 {
    map.vbuckets().map(|(id, vbucket)| own(id).map_or(vbucket.lineage, |own| own.min(vbucket.lineage)).0).sum()
}

/// Whether the process has copies, and each of them is complete.
#[must_use]
pub fn holds_all_its_copies(map: &ClusterMap, me: Member) -> bool {
    let mut own = map.vbuckets().filter(|(_, vbucket)| vbucket.replicas.contains(&me.node)).peekable();
    own.peek().is_some() && own.all(|(_, vbucket)| is_holder(vbucket, me))
}

fn is_holder(vbucket: &VBucket, me: Member) -> bool {
    vbucket.isr.contains(&me) || vbucket.eligible.contains(&me)
}
