//! Placement: which nodes should hold each vbucket, and which of them should lead it.
//!
//! Three rules, the strongest first:
//! 1. The copies of a vbucket are on distinct nodes, spread as evenly as possible over as many zones as possible.
//! 2. No node is more than 5 % above or below its fair share of copies, nor of leaders ([`Share`]).
//! 3. Copies stay where they are. A copy that must move goes to the nearest suitable node clockwise on the token ring.
//!
//! Because of rule 3, placement takes the previous placement as an input. When a node joins, hardly more copies move
//! than it gets. When a node leaves, hardly more copies move than it held. `docs/internals/placement.md` has the
//! measurements.
//!
//! Every node computes the same result: the previous placement is part of the replicated state, all arithmetic uses
//! integers, and iteration is by id. When the nodes have not changed, the result is the previous placement, so a
//! repeated call never moves a copy.
//!
//! A rejected alternative is "Consistent Hashing with Bounded Loads" (Mirrokni et al., 2016), which ignores the
//! previous placement. In that algorithm, a full node passes a copy on to the next node, where the copy displaces
//! another one. So a join moves up to three times as many copies as the new node gets. That algorithm also has no lower
//! limit, which leaves some nodes a third below the mean.

mod chain;
mod draft;
mod field;
mod leaders;
mod level;
mod plan;
mod share;

use broky_proto::id::{NodeId, VBucketCount};
use serde::{Deserialize, Serialize};

use crate::member::Zone;

pub use plan::{VBucketMove, plan};
pub use share::Share;

use draft::Draft;
use field::Field;

/// The nodes that should hold one vbucket, in order of preference. The first is the preferred leader.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Placement(pub Vec<NodeId>);

impl Placement {
    /// The preferred leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.0.first().copied()
    }

    /// Whether `node` should hold a copy.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.contains(&node)
    }
}

/// A node that may hold copies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// The node's failure domain.
    pub zone: Zone,
    /// Whether the node can take more copies. A node that does not answer keeps its copies for a while. It gets new
    /// ones only if no other node can take them.
    pub is_open: bool,
}

/// Computes one [`Placement`] per vbucket, in the order of the vbucket ids.
///
/// `previous` has the current placements in the same order, and is empty for a new cluster. The result stays close to
/// `previous`. Each vbucket gets `replicas` copies, or one per node when there are fewer nodes. `nodes` may be in any
/// order. If two entries have the same id, the later one is ignored.
#[must_use]
pub fn placement(nodes: &[Candidate], vbuckets: VBucketCount, replicas: u8, previous: &[Placement]) -> Vec<Placement> {
    let field = Field::new(nodes, vbuckets, replicas);
    let mut draft = Draft::keep(&field, previous);
    draft.fill();
    draft.level();
    draft.choose_leaders();
    draft.level_leaders();
    draft.finish()
}

/// How many copies each node should hold. All nodes have the same share, unless spreading the copies over zones forces
/// a larger or smaller one.
#[must_use]
pub fn fair_shares(nodes: &[Candidate], vbuckets: VBucketCount, replicas: u8) -> Vec<(NodeId, Share)> {
    let field = Field::new(nodes, vbuckets, replicas);
    field.seats().filter_map(|seat| field.node(seat).map(|node| (node, field.share(seat)))).collect()
}
