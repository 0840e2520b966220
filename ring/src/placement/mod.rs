//! Placement: which nodes should hold each vbucket, and which of them should lead it.
//!
//! Four rules, the strongest first:
//! 1. The copies of a vbucket are on distinct nodes, spread as evenly as possible over as many zones as possible.
//! 2. No node is more than 5 % above or below its fair share of copies, nor of leaders ([`Share`]).
//! 3. A leader has at most [`SETS_PER_LEADER_MAX`] *replica sets*: distinct sets of followers. A leader batches only
//!    vbuckets of the same set into one block. Few sets also make it unlikely that simultaneous deaths hit all copies
//!    of a vbucket (Cidon et al., "Copysets", 2013).
//! 4. Copies and leaders stay where they are. Where there is a choice, a vbucket goes to the nearest leader clockwise
//!    on the token ring.
//!
//! Because of rule 4, placement takes the previous placement as an input. One *pass* over it chooses the leaders
//! (`leaders`), gives each leader few sets (`group`), and balances the copies (`level`). `docs/internals/placement.md`
//! has the measurements.
//!
//! A pass is a heuristic, and zones can make rule 3 impossible. So the result of a pass counts only if it breaks the
//! rules less than its input. Passes repeat until one fails, or no rule is broken. A repeated call therefore changes
//! nothing: it runs no pass, or the pass that has already failed.
//!
//! Every node computes the same result: the previous placement is part of the replicated state, all arithmetic uses
//! integers, and iteration is by id.

mod chain;
mod draft;
mod field;
mod group;
mod leaders;
mod level;
mod plan;
mod share;

use broky_proto::id::{NodeId, VBucketCount};
use serde::{Deserialize, Serialize};

use crate::member::Zone;

pub use plan::{VBucketMove, plan};
pub use share::Share;

use draft::{Draft, Flaws};
use field::Field;

/// The most distinct sets of followers that one leader has, unless zones and balance need more.
///
/// With a higher value, joins and leaves move fewer copies, but a leader's blocks get smaller.
pub const SETS_PER_LEADER_MAX: usize = 3;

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
    if field.replicas == 0 {
        return vec![Placement::default(); vbuckets.len()];
    }
    let mut draft = Draft::keep(&field, previous);
    let (mut best, mut flaws) = (draft.placements(), draft.flaws());
    // The loop ends, because each round lowers `flaws`.
    while flaws != Flaws::default() {
        draft.choose_leaders();
        draft.group();
        draft.level();
        if draft.flaws() >= flaws {
            break;
        }
        (best, flaws) = (draft.placements(), draft.flaws());
        draft = Draft::keep(&field, &best);
    }
    best
}

/// How many copies each node should hold. All nodes have the same share, unless spreading the copies over zones forces
/// a larger or smaller one.
#[must_use]
pub fn fair_shares(nodes: &[Candidate], vbuckets: VBucketCount, replicas: u8) -> Vec<(NodeId, Share)> {
    let field = Field::new(nodes, vbuckets, replicas);
    field.seats().filter_map(|seat| field.node(seat).map(|node| (node, field.share(seat)))).collect()
}
