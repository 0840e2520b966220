//! The open blocks: one for each replica set.
//!
//! A replica set is the set of nodes that hold copies of a vbucket. A block never mixes vbuckets of different replica
//! sets. So the leader can send the same block to each follower in the set, and the block normally commits as a whole.
//! A single node has one set. So does a cluster of three nodes with a replication factor of 3.

use broky_delivery::ArenaId;
use broky_proto::id::{NodeId, VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;

use super::kept::Kept;
use super::open_block::OpenBlock;

/// Identifies a replica set: the nodes that hold copies of a vbucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct SetId(pub(crate) u16);

#[derive(Debug)]
struct Writer {
    /// The nodes of the replica set, without the local node, ascending.
    nodes: Vec<NodeId>,
    /// Number of vbuckets with this replica set.
    vbuckets: usize,
    open: OpenBlock,
}

/// The open blocks of all replica sets. A replica set is the nodes that hold copies of a vbucket.
#[derive(Debug)]
pub(crate) struct Writers {
    count: VBucketCount,
    writers: Vec<Writer>,
    set_of: VBucketMap<SetId>,
}

impl Writers {
    /// Starts with one replica set, for all vbuckets: this node alone.
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        let alone = Writer { nodes: Vec::new(), vbuckets: vbuckets.len(), open: OpenBlock::new(vbuckets, false) };
        Self { count: vbuckets, writers: vec![alone], set_of: VBucketMap::new(vbuckets, |_| SetId::default()) }
    }

    #[inline]
    pub(crate) fn set_of(&self, vbucket: VBucketId) -> SetId {
        *self.set_of.at(vbucket)
    }

    /// Moves a vbucket to the replica set that consists of this node and `others`. If the former set now has no
    /// vbuckets, returns the arena of that set's open block. The caller must close this arena.
    ///
    /// # Panics
    /// When the former set's open block has messages of the vbucket: the caller has to flush first.
    pub(crate) fn assign(&mut self, vbucket: VBucketId, mut others: Vec<NodeId>) -> Option<ArenaId> {
        others.sort_unstable();
        let before = self.set_of(vbucket);
        if self.writers.get(usize::from(before.0)).is_some_and(|writer| writer.nodes == others) {
            return None;
        }
        let after = self.set_for(others);
        *self.set_of.at_mut(vbucket) = after;
        if let Some(writer) = self.writers.get_mut(usize::from(after.0)) {
            writer.vbuckets += 1;
        }
        let writer = self.writers.get_mut(usize::from(before.0))?;
        assert!(!writer.open.has(vbucket), "vbucket {vbucket} is being written");
        writer.vbuckets -= 1;
        if writer.vbuckets == 0 { writer.open.close_buffer() } else { None }
    }

    fn set_for(&mut self, nodes: Vec<NodeId>) -> SetId {
        let known = self.writers.iter().position(|writer| writer.nodes == nodes && writer.vbuckets > 0);
        let unused = || self.writers.iter().position(|writer| writer.vbuckets == 0);
        let at = known.or_else(unused).unwrap_or(self.writers.len());
        if known.is_none() {
            let open = OpenBlock::new(self.count, !nodes.is_empty());
            let writer = Writer { nodes, vbuckets: 0, open };
            match self.writers.get_mut(at) {
                Some(place) => *place = writer,
                None => self.writers.push(writer),
            }
        }
        // The index fits into a `u16`. There are at most 32,768 vbuckets, each set in use has at least one, and the
        // indexes of unused sets are reused.
        SetId(u16::try_from(at).unwrap_or(u16::MAX))
    }

    /// The replica set of all vbuckets, if they share one.
    pub(crate) fn only(&self) -> Option<SetId> {
        let mut used = self.sets().zip(&self.writers).filter(|(_, writer)| writer.vbuckets > 0);
        used.next().map(|(set, _)| set).filter(|_| used.next().is_none())
    }

    pub(crate) fn sets(&self) -> impl Iterator<Item = SetId> + use<> {
        (0..u16::try_from(self.writers.len()).unwrap_or(u16::MAX)).map(SetId)
    }

    /// The open block of a replica set.
    ///
    /// # Panics
    /// When there is no such set. That is a bug, because only this type creates set ids.
    #[inline]
    #[expect(clippy::indexing_slicing, reason = "a set is never taken away")]
    pub(crate) fn open(&mut self, set: SetId) -> &mut OpenBlock {
        &mut self.writers[usize::from(set.0)].open
    }

    /// The retained values and records in each open block.
    pub(crate) fn kept(&self) -> impl Iterator<Item = Kept> {
        self.writers.iter().map(|writer| writer.open.kept)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.writers.iter().all(|writer| writer.open.is_empty())
    }

    /// The other nodes that hold the vbuckets of a replica set.
    #[expect(clippy::indexing_slicing, reason = "a set is never taken away")]
    pub(crate) fn nodes(&self, set: SetId) -> &[NodeId] {
        &self.writers[usize::from(set.0)].nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vbuckets_with_the_same_copies_share_a_block() {
        let mut writers = Writers::new(VBucketCount::new(4).unwrap());
        let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        writers.assign(VBucketId(0), nodes(&[2, 1]));
        writers.assign(VBucketId(1), nodes(&[1, 2]));
        writers.assign(VBucketId(2), nodes(&[1, 3]));
        assert_eq!(writers.set_of(VBucketId(0)), writers.set_of(VBucketId(1)));
        assert_ne!(writers.set_of(VBucketId(0)), writers.set_of(VBucketId(2)));
        assert_eq!(writers.set_of(VBucketId(3)), SetId(0));
        assert_eq!(writers.only(), None);
        for vbucket in 0..4 {
            writers.assign(VBucketId(vbucket), nodes(&[1, 2]));
        }
        assert_eq!(writers.only(), Some(writers.set_of(VBucketId(0))));
    }

    #[test]
    fn place_of_an_unused_set_is_used_again() {
        let mut writers = Writers::new(VBucketCount::new(1).unwrap());
        for node in 1..50 {
            writers.assign(VBucketId(0), vec![NodeId(node)]);
        }
        let sets = writers.sets().count();
        assert!(sets <= 2, "{sets} sets");
    }
}
