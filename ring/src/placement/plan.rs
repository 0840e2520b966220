//! The difference between two placements: the changes that each vbucket needs.

use broky_proto::id::{NodeId, VBucketId};

use super::Placement;

/// The changes that take one vbucket from one placement to another. Do the adds first, then the change of leader, then
/// the drops.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VBucketMove {
    /// The vbucket.
    pub vbucket: VBucketId,
    /// Nodes that must copy the vbucket.
    pub adds: Vec<NodeId>,
    /// The new leader. `None` when the leader stays.
    pub leader: Option<NodeId>,
    /// Nodes that can drop their copy, once all other changes are done.
    pub drops: Vec<NodeId>,
}

/// The changes that turn `current` into `target`. Both slices are indexed by vbucket. The result omits unchanged
/// vbuckets.
#[must_use]
pub fn plan(current: &[Placement], target: &[Placement]) -> Vec<VBucketMove> {
    let nothing = Placement::default();
    let vbuckets = (0..=u16::MAX).map(VBucketId).zip(target);
    let changed = |(vbucket, after): (VBucketId, &Placement)| {
        let before = current.get(usize::from(vbucket.0)).unwrap_or(&nothing);
        let missing = |from: &Placement, other: &Placement| -> Vec<NodeId> {
            from.0.iter().copied().filter(|node| !other.contains(*node)).collect()
        };
        let (adds, drops) = (missing(after, before), missing(before, after));
        let leader = after.leader().filter(|leader| before.leader() != Some(*leader));
        let is_changed = !adds.is_empty() || !drops.is_empty() || leader.is_some();
        is_changed.then_some(VBucketMove { vbucket, adds, leader, drops })
    };
    vbuckets.filter_map(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placements<const N: usize>(sets: [&[u32]; N]) -> Vec<Placement> {
        sets.map(|set| Placement(set.iter().copied().map(NodeId).collect())).into()
    }

    #[test]
    fn plan_omits_unchanged_vbuckets() {
        let current = placements([&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
        let target = placements([&[1, 2, 3], &[1, 3, 2], &[2, 1, 3], &[4, 2, 3]]);
        let moves = plan(&current, &target);
        assert_eq!(moves.iter().map(|step| step.vbucket.0).collect::<Vec<_>>(), [2, 3]);
        assert_eq!((&moves[0].adds, moves[0].leader, &moves[0].drops), (&vec![], Some(NodeId(2)), &vec![]));
        assert_eq!(
            (&moves[1].adds, moves[1].leader, &moves[1].drops),
            (&vec![NodeId(4)], Some(NodeId(4)), &vec![NodeId(1)])
        );
    }

    #[test]
    fn plan_for_a_new_cluster_adds_all_copies() {
        let moves = plan(&[], &placements([&[1, 2]]));
        assert_eq!(moves[0].adds, [NodeId(1), NodeId(2)]);
    }
}
