//! Recovery when a majority of the raft group is lost, and the newest surviving state may lack committed entries.

use broky_proto::id::Lineage;

use super::ClusterState;
use crate::lineage::LINEAGE_END;
use crate::map::Liveness;
use crate::member::LogIndex;

/// After a loss of raft entries, each vbucket skips this many lineage numbers, and with them their ranges of offsets.
/// The lost entries may have reserved some of these offsets, and no offset may be used twice. The margin is ample: a
/// vbucket uses one number per 2^40 messages, and one per loss of all its copies.
pub(super) const UNKNOWN_LINEAGES: u64 = 64;

impl ClusterState {
    /// Repairs this state when later raft entries may have been committed and then lost. `index` must be above all
    /// applied entries.
    ///
    /// Every vbucket begins a new lineage. The lost entries may have changed any leader and any ISR, so no copy is known
    /// to hold all committed messages. The shards continue from the best copy, and no offset is used twice.
    ///
    /// Drains and moves end, and learners become replicas. Otherwise the best copy could lose its place.
    ///
    /// Every registered node and vbucket in the map also gets a new version, because other nodes fetch only entries that are newer
    /// than their own map. So they fetch all entries, and overwrite any changes that came from the lost raft entries.
    pub fn doubt(&mut self, index: LogIndex) {
        self.skip_to(index);
        let version = self.version();
        for node in self.map.nodes.values_mut().filter(|node| node.liveness != Liveness::Left) {
            node.version = version;
            node.is_draining = false;
        }
        self.map.version = version;
        self.edit_all(|vbucket| {
            vbucket.lineage_end = Lineage((vbucket.lineage_end.0 + UNKNOWN_LINEAGES).min(LINEAGE_END.0));
            if !vbucket.has_holders() {
                // `edit_all` begins a new lineage when `isr` and `eligible` become empty. Here both are empty already,
                // so begin the lineage explicitly. The current lineage looks unused, but a lost raft entry may have
                // elected a leader that assigned offsets.
                vbucket.begin_lineage();
            }
            vbucket.replicas.append(&mut vbucket.learners);
            if !vbucket.replicas.is_empty() {
                vbucket.target.0.clone_from(&vbucket.replicas);
            }
            vbucket.isr.clear();
            vbucket.eligible.clear();
            vbucket.leader = None;
        });
    }

    /// Makes a newly founded cluster continue an earlier one that had reached `lineage`, as after a loss. `index` must be above
    /// the epochs of that cluster.
    pub fn follow(&mut self, index: LogIndex, lineage: Lineage) {
        // A saved file shows only some vbuckets. The others may have had more losses, and groups have positions in them.
        let end = Lineage(lineage.0.saturating_add(UNKNOWN_LINEAGES * UNKNOWN_LINEAGES).min(LINEAGE_END.0));
        self.edit_all(|vbucket| vbucket.lineage_end = vbucket.lineage_end.max(end));
        self.doubt(index);
    }
}
