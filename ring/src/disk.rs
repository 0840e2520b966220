//! Decides which data a disk keeps when it lacks room, and what a file without its oldest messages is worth.
//!
//! One rule holds: saving never leaves less than not saving, and newer data goes before older data.
//!
//! A saved file has a *core*, with the values and jobs, and then a *history*, with the other messages from the newest to the oldest.
//! So a file can lose any part of its history, but is useless without its whole core. The room goes to these, in this order:
//!
//! 1. the new core,
//! 2. the cores of older files, because they can have the last copy of a value,
//! 3. [`SPARE_BYTES`] for the control log,
//! 4. the new history,
//! 5. the histories of older files.

use broky_proto::id::NodeId;
use broky_proto::planted::Bug;

use crate::map::ClusterMap;

/// Histories leave this much room for the control log: 4 MiB.
pub const SPARE_BYTES: u64 = 4 << 20;

/// The size of a saved file.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Size {
    /// 0 for a file that ends within its core.
    pub core_bytes: u64,
    /// The rest of the file.
    pub history_bytes: u64,
}

impl Size {
    /// The length of the file.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.core_bytes + self.history_bytes
    }
}

/// Shrinks the `kept` files as far as a `new` one needs their room. Earlier ones give way first.
///
/// Returns the part of the new file that then fits. With `None`, not even its core fits, and no file has changed.
pub fn make_room(mut free_bytes: u64, new: Size, kept: &mut [Size]) -> Option<Size> {
    let kept = if Bug::KeepOldFiles.is_planted() { &mut [] } else { kept };
    if free_bytes.saturating_add(kept.iter().map(|file| file.bytes()).sum()) < new.core_bytes {
        return None;
    }
    for file in kept.iter_mut() {
        let taken = file.history_bytes.min((new.bytes() + SPARE_BYTES).saturating_sub(free_bytes));
        file.history_bytes -= taken;
        free_bytes += taken;
    }
    for file in kept.iter_mut() {
        if free_bytes < new.core_bytes {
            free_bytes += std::mem::take(&mut file.core_bytes);
        }
    }
    let history_bytes = new.history_bytes.min(free_bytes.saturating_sub(new.core_bytes + SPARE_BYTES));
    Some(Size { history_bytes, ..new })
}

/// Whether another node has a copy of one of this node's vbuckets.
#[must_use]
pub fn has_peers(map: &ClusterMap, node: NodeId) -> bool {
    map.vbuckets().any(|(_, vbucket)| vbucket.has_copy_at(node) && vbucket.replicas.len() + vbucket.learners.len() > 1)
}

/// Whether the process that loads a file may take its predecessor's places in the ISRs.
///
/// A peer can have the messages that a cut file lacks. So the copies of such a file must catch up first, or win a recovery.
#[must_use]
pub fn may_inherit(is_cut: bool, has_peers: bool) -> bool {
    !(is_cut && has_peers) || Bug::TrustCutSave.is_planted()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mib((core, history): (u64, u64)) -> Size {
        Size { core_bytes: core << 20, history_bytes: history << 20 }
    }

    /// The new file and the two kept ones, each of which had a core of 10 MiB and a history of 20 MiB.
    fn after(free_mib: u64, new: (u64, u64)) -> (Option<Size>, [Size; 2]) {
        let mut kept = [mib((10, 20)); 2];
        (make_room(free_mib << 20, mib(new), &mut kept), kept)
    }

    #[test]
    fn oldest_history_gives_way_first_and_only_as_far_as_needed() {
        assert_eq!(after(34, (10, 20)), (Some(mib((10, 20))), [(10, 20), (10, 20)].map(mib)));
        assert_eq!(after(9, (10, 20)), (Some(mib((10, 20))), [(10, 0), (10, 15)].map(mib)));
    }

    #[test]
    fn older_core_gives_way_to_the_new_core_but_not_to_its_history() {
        assert_eq!(after(0, (10, 50)), (Some(mib((10, 26))), [(10, 0), (10, 0)].map(mib)));
        assert_eq!(after(0, (45, 50)), (Some(mib((45, 1))), [(0, 0), (10, 0)].map(mib)));
    }

    #[test]
    fn no_file_gives_way_to_a_core_that_cannot_fit() {
        assert_eq!(after(0, (61, 0)), (None, [mib((10, 20)); 2]));
    }

    #[test]
    fn histories_give_way_to_the_control_log() {
        assert_eq!(after(1, (0, 0)).1, [(10, 17), (10, 20)].map(mib));
    }
}
