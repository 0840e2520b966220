//! Recovery when a majority of the raft group is lost, and the newest surviving state may lack committed entries.

use broky_proto::id::Lineage;

use super::ClusterState;
use crate::lineage::LINEAGE_END;
use crate::member::LogIndex;

/// The recovery skips this many lineage numbers in each vbucket, because lost entries of the control log may have used
/// some. The margin is ample: a new lineage begins only when every copy of a vbucket is lost.
const UNKNOWN_LINEAGES: u64 = 64;

impl ClusterState {
    /// Makes this state safe to use when later raft entries may have been committed and then lost. `index` must be
    /// above all applied entries.
    ///
    /// The lost entries may have given any vbucket another leader and other copies. So every vbucket begins a new
    /// lineage. Readers get a gap notice for the rest of the old lineage, and no offset is used twice.
    ///
    /// Another node's map may still contain changes from lost entries, and these must be overwritten. Nodes fetch only
    /// the parts of the map that are newer than their own map. So every node and vbucket in this map gets a new
    /// version.
    pub fn doubt(&mut self, index: LogIndex) {
        self.applied = self.applied.max(index);
        let version = self.version();
        self.map.nodes.values_mut().for_each(|node| node.version = version);
        self.map.version = version;
        self.edit_all(|vbucket| {
            vbucket.lineage_end = Lineage((vbucket.lineage_end.0 + UNKNOWN_LINEAGES).min(LINEAGE_END.0));
            if !vbucket.has_holders() {
                // `edit_all` begins a new lineage when `isr` and `eligible` become empty. Here both are empty already,
                // so begin the lineage explicitly. The current lineage looks unused, but a lost raft entry may have
                // elected a leader that assigned offsets.
                vbucket.begin_lineage();
            }
            vbucket.isr.clear();
            vbucket.eligible.clear();
            vbucket.leader = None;
        });
    }
}
