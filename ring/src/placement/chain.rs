//! Chains of exchanges: node A gives a copy to node B, and B gives another copy to C. A [`Seat`] is a node.
//!
//! Often no copy of A can move to C directly, because C already holds these vbuckets or its zone is full. A chain over
//! other nodes can still exist. Leaderships move along chains in the same way. Breadth-first search from the receiver
//! finds the shortest one: the augmenting path of bipartite matching.

use std::collections::VecDeque;

use broky_proto::id::VBucketId;

use super::field::Seat;

/// One exchange of a chain: the node `from` gives its copy of a vbucket, or its leadership, to the node `to`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hop {
    pub(super) vbucket: VBucketId,
    pub(super) from: Seat,
    pub(super) to: Seat,
}

/// The shortest chain of moves (A gives to B, B gives to C) from a node for which `has_spare` is true to the node `to`.
/// `None` when there is no such chain. `seats` is the number of nodes. `givers` returns the vbuckets that a node can
/// receive, each with the node that gives it.
pub(super) fn shortest<I: Iterator<Item = (VBucketId, Seat)>>(
    seats: usize,
    to: Seat,
    has_spare: impl Fn(Seat) -> bool,
    givers: impl Fn(Seat) -> I,
) -> Option<Vec<Hop>> {
    // By node: the exchange in which the node gives a copy to the next node of the chain.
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

/// The exchanges from the node `from` to the end of the chain.
fn hops(onward: &[Option<Hop>], from: Seat) -> Vec<Hop> {
    let next = |seat: Seat| onward.get(seat.0).copied().flatten();
    std::iter::successors(next(from), |hop| next(hop.to)).collect()
}
