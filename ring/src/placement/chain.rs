//! Shifts load from node A to node C through a chain of moves. A gives its copy of one vbucket to B, and B gives its
//! copy of another vbucket to C. A [`Seat`] identifies a node.
//!
//! Often A cannot give any copy directly to C. Either C already holds the same vbuckets, or C's zone may hold no
//! further copy of them. A chain through other nodes can still exist. Breadth-first search from C finds the shortest
//! chain, like an augmenting path in bipartite matching. Leaderships move along chains in the same way.

use std::collections::VecDeque;

use broky_proto::id::VBucketId;

use super::field::Seat;

/// One move of a chain: the node `from` gives its copy of a vbucket, or its leadership, to the node `to`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hop {
    pub(super) vbucket: VBucketId,
    pub(super) from: Seat,
    pub(super) to: Seat,
}

/// Finds the shortest chain of moves (A gives to B, B gives to C) that ends at the node `to`. `None` when there is no
/// chain.
///
/// - `seats` is the number of nodes.
/// - `has_spare` selects the nodes at which a chain may begin.
/// - `givers(node)` lists the possible moves to `node`, as pairs of a vbucket and the giving node.
pub(super) fn shortest<I: Iterator<Item = (VBucketId, Seat)>>(
    seats: usize,
    to: Seat,
    has_spare: impl Fn(Seat) -> bool,
    givers: impl Fn(Seat) -> I,
) -> Option<Vec<Hop>> {
    // For each node that the search has reached: the first move on the way from this node to `to`.
    let mut onward: Vec<Option<Hop>> = vec![None; seats];
    let mut queue = VecDeque::from([to]);
    while let Some(next) = queue.pop_front() {
        for (vbucket, from) in givers(next) {
            let Some(slot) = onward.get_mut(from.0) else { continue };
            if from == to || slot.is_some() {
                continue;
            }
            *slot = Some(Hop { vbucket, from, to: next });
            if has_spare(from) {
                return Some(hops(&onward, from));
            }
            queue.push_back(from);
        }
    }
    None
}

/// The moves from the node `from` to the end of the chain.
fn hops(onward: &[Option<Hop>], from: Seat) -> Vec<Hop> {
    let next = |seat: Seat| onward.get(seat.0).copied().flatten();
    std::iter::successors(next(from), |hop| next(hop.to)).collect()
}
