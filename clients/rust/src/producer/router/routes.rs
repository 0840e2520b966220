//! Tracks two things for each vbucket: its leader, and the lane (stream to a node) that holds its unsettled messages.
//! After a leader change, that lane may still go to the old leader. This module does no I/O.
//!
//! A vbucket with unsettled messages is *pinned* to their lane, because later messages in another lane could overtake
//! them. The pin stores the lane and a batch number, the [mark](super::Window::mark). For example, if the vbucket's
//! latest message is in batch 7, the mark is 8. The vbucket may change lanes once all batches below 8 are settled.
//!
//! A count of unsettled messages would be more exact, but would need an update for each settled message. With a mark, a
//! vbucket also waits for other vbuckets' messages in these batches. That matters only while such a message is retried,
//! because batches otherwise settle in order.
//!
//! When the cluster is recreated, the number of vbuckets may change:
//! - With more vbuckets, each old vbucket splits into several, which all inherit its pin.
//! - With fewer vbuckets, several old ones merge. Their unsettled messages may be in different lanes, and could arrive
//!   out of sequence. So the producer fails all unsettled messages; the cluster that they were meant for no longer
//!   exists.

use std::sync::Arc;

use broky_proto::id::{Token, VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;

use super::Slot;
use crate::topology::Topology;

/// A node, and one group of the vbuckets that it leads. The vbuckets of a group have the same followers. Each
/// destination has its own lane.
#[derive(Debug)]
pub(super) struct Destination {
    /// The node's `host:port`. The producer identifies nodes by their address.
    pub(super) address: Arc<str>,
    pub(super) group: u32,
    /// The lane (stream) to this node. `None` until the first message needs it.
    pub(super) lane: Option<Slot>,
}

/// Records the lane and the batch of a vbucket's latest message. `mark` is the [number of the next
/// batch](super::Window::mark) in that lane. The vbucket is free to change lanes once all batches before `mark` are
/// settled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin {
    /// The lane that carried the vbucket's latest message. `None` when the router has removed that lane, or has failed
    /// all unsettled messages. The vbucket then has no unsettled message.
    pub(super) lane: Option<Slot>,
    pub(super) mark: u64,
}

/// For each vbucket: the destination (the node that leads it), and the pin (the lane that its latest messages took).
#[derive(Debug)]
pub(super) struct Routes {
    pub(super) count: VBucketCount,
    /// For each vbucket: the index of its leader in `destinations`. `None` while the vbucket has no leader.
    leaders: VBucketMap<Option<u16>>,
    pub(super) destinations: Vec<Destination>,
    /// The address of every node in the cluster.
    nodes: Vec<Arc<str>>,
    pub(super) pins: VBucketMap<Pin>,
}

impl Routes {
    /// Creates routes without leaders; [`Routes::handle_map`] adds them. `pin` names the lane that all messages have
    /// taken so far.
    pub(super) fn new(count: VBucketCount, pin: Pin) -> Self {
        Self {
            count,
            leaders: VBucketMap::new(count, |_| None),
            destinations: Vec::new(),
            nodes: Vec::new(),
            pins: VBucketMap::new(count, |_| pin),
        }
    }

    /// Rebuilds the destinations from a cluster map. `lane` looks up the existing lane for a destination's `address`
    /// and `group`.
    pub(super) fn handle_map(&mut self, map: &Topology, lane: impl Fn(&str, u32) -> Option<Slot>) {
        self.nodes = map.addresses();
        self.resize(map.vbucket_count());
        self.destinations.clear();
        self.leaders = VBucketMap::new(self.count, |vbucket| {
            let address = map.leader(vbucket).map(|(node, _)| node.address.as_str());
            let address = address.filter(|address| !address.is_empty());
            address.and_then(|address| self.way_to(address, map.group(vbucket)))
        });
        for destination in &mut self.destinations {
            destination.lane = lane(&destination.address, destination.group);
        }
    }

    /// Returns the index of the destination with this group and address. Creates the destination when there is none.
    fn way_to(&mut self, address: &str, group: u32) -> Option<u16> {
        let known = self.destinations.iter().position(|known| known.group == group && *known.address == *address);
        let at = known.unwrap_or_else(|| {
            self.destinations.push(Destination { address: Arc::from(address), group, lane: None });
            self.destinations.len() - 1
        });
        u16::try_from(at).ok()
    }

    /// Changes the number of vbuckets. The old and the new number are powers of two.
    fn resize(&mut self, count: VBucketCount) {
        self.pins = VBucketMap::new(count, |vbucket| match count.get() / self.count.get() {
            // The quotient is 0 when the cluster was recreated with fewer vbuckets. Clear the pin, because
            // `Router::handle_map` has already failed all unsettled messages.
            0 => Pin { lane: None, mark: 0 },
            factor => *self.pins.at(VBucketId(vbucket.0 / factor)),
        });
        self.count = count;
    }

    /// Whether the newest cluster map has a node with this address.
    pub(super) fn has_node(&self, address: &str) -> bool {
        self.nodes.iter().any(|node| **node == *address)
    }

    /// Whether the cluster has at most one node.
    pub(super) fn is_trivial(&self) -> bool {
        self.nodes.len() <= 1
    }

    /// Returns the token's vbucket and its [`Pin`]. The pin names the lane that carried the vbucket's latest messages.
    #[inline]
    pub(super) fn pin(&self, token: Token) -> (VBucketId, Pin) {
        let vbucket = self.count.vbucket_of(token);
        (vbucket, *self.pins.at(vbucket))
    }

    /// The index in `destinations` for messages with this token. `None` while the token's vbucket has no leader.
    #[inline]
    pub(super) fn destination(&self, token: Token) -> Option<usize> {
        self.leaders.at(self.count.vbucket_of(token)).map(usize::from)
    }

    /// The lane (stream) to a destination, if there is one.
    #[inline]
    pub(super) fn lane(&self, destination: usize) -> Option<Slot> {
        self.destinations.get(destination).and_then(|destination| destination.lane)
    }

    /// Forgets a removed lane (stream to a node). Every message in it must be settled.
    pub(super) fn forget_lane(&mut self, lane: Slot) {
        for destination in self.destinations.iter_mut().filter(|destination| destination.lane == Some(lane)) {
            destination.lane = None;
        }
        for pin in self.pins.values_mut().filter(|pin| pin.lane == Some(lane)) {
            pin.lane = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1;

    use super::*;

    fn map(addresses: &[&str], leaders: &[u32]) -> Topology {
        let node = |address: &&str| v1::TopologyNode { address: (*address).to_owned(), ..v1::TopologyNode::default() };
        Topology::new(v1::TopologyResponse {
            cluster_id: vec![1; 16].into(),
            map_version: 1,
            vbuckets: u32::try_from(leaders.len()).unwrap(),
            nodes: addresses.iter().map(node).collect(),
            leaders: leaders.to_vec(),
            epochs: vec![1; leaders.len()],
            groups: Vec::new(),
            ..v1::TopologyResponse::default()
        })
        .unwrap()
    }

    fn free() -> Pin {
        Pin { lane: None, mark: 0 }
    }

    /// The lowest token of a vbucket.
    fn token(vbucket: u32, count: u32) -> Token {
        Token(u32::try_from(u64::from(vbucket) * (1 << 32) / u64::from(count)).unwrap())
    }

    #[test]
    fn token_is_routed_to_its_leader() {
        let mut routes = Routes::new(VBucketCount::new(4).unwrap(), free());
        routes.handle_map(&map(&["a:1", "b:1", ""], &[2, 1, 0, 3]), |_, _| None);
        let address = |vbucket| {
            routes.destination(token(vbucket, 4)).map(|destination| &*routes.destinations[destination].address)
        };
        assert_eq!([address(0), address(1), address(2)], [Some("b:1"), Some("a:1"), None]);
        assert_eq!(address(3), None, "a node without an address cannot be gone to");
    }

    #[test]
    fn nodes_at_one_address_are_one_destination() {
        let mut routes = Routes::new(VBucketCount::new(2).unwrap(), free());
        routes.handle_map(&map(&["a:1", "a:1"], &[1, 2]), |_, _| None);
        assert_eq!(routes.destinations.len(), 1);
    }

    #[test]
    fn pins_are_copied_for_more_vbuckets_and_cleared_for_fewer() {
        let pin = Pin { lane: Some(Slot::FIRST), mark: 7 };
        let mut routes = Routes::new(VBucketCount::new(2).unwrap(), free());
        let (upper, _) = routes.pin(token(1, 2));
        *routes.pins.at_mut(upper) = pin;
        routes.handle_map(&map(&["a:1"], &[1, 1, 1, 1]), |_, _| None);
        let marks = |routes: &Routes| routes.pins.values().map(|pin| pin.mark).collect::<Vec<_>>();
        assert_eq!(marks(&routes), [0, 0, 7, 7]);
        routes.handle_map(&map(&["a:1"], &[1, 1]), |_, _| None);
        assert_eq!(routes.pins.values().len(), 2);
        assert!(routes.pins.values().all(|pin| pin.lane.is_none()));
    }
}
