//! Gossip: nodes exchange their cluster maps, which say which node leads which vbucket at which epoch.
//!
//! Raft brings each new cluster map to the members that the raft leader reaches. Gossip needs no leader. In each round,
//! a node compares its map with that of one random peer. The node with the older map gets the changed entries: for each
//! vbucket its leader, the epoch, and the replicas. [`Rounds`] decides when to compare, and with which peer.
//!
//! The version of a map only grows, and a node ignores changes that are not newer than its own map. So changes can
//! arrive late, twice, or in any order.

pub(crate) mod clock;
pub(crate) mod pull;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broky_proto::id::Member;
use broky_ring::gossip::Rounds;
use broky_ring::map::{ClusterMap, Liveness};
use tokio::sync::watch;

use self::clock::Clocks;
use crate::config::ControlConfig;
use crate::host::random;
use crate::local_node::LocalNode;
use crate::peer::Peers;
use crate::raft::groups::Groups;

/// One in this many map comparisons may choose a peer that this node's map lists as dead. That peer may in fact be
/// alive, because the map may be outdated.
const DEAD_EVERY: u32 = 4;

/// The exchange of maps and clocks with other nodes.
pub(crate) struct Gossip {
    config: Arc<ControlConfig>,
    node: Arc<LocalNode>,
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    clocks: Clocks,
}

impl Gossip {
    pub(crate) fn new(
        config: Arc<ControlConfig>,
        node: Arc<LocalNode>,
        peers: Arc<Peers>,
        groups: Arc<Groups>,
    ) -> Self {
        Self { config, node, peers, groups, clocks: Clocks::default() }
    }
}

/// The addresses of the peers with which this node may compare its cluster map: the live peers, and with `is_wide` also
/// the dead ones.
///
/// If the map lists all peers as dead, returns all their addresses. It then adds the addresses of `--join`, because the
/// peers may have moved, for example during a long network partition.
fn peers(map: &ClusterMap, me: Option<Member>, join: &[String], is_wide: bool) -> BTreeSet<String> {
    let others = map.nodes().filter(|(id, _)| me.is_none_or(|me| me.node != *id)).map(|(_, node)| node);
    let (alive, dead): (Vec<_>, Vec<_>) = others.partition(|node| node.liveness == Liveness::Alive);
    let join = if alive.is_empty() && !dead.is_empty() { join } else { &[] };
    let dead = if alive.is_empty() || is_wide { dead } else { Vec::new() };
    alive.into_iter().chain(dead).map(|node| node.addresses.peer.clone()).chain(join.iter().cloned()).collect()
}

/// Compares this node's map with those of its peers, until this process has to end. `ahead` gets the address of each
/// peer that has shown a newer map.
pub(super) async fn keep_gossiping(gossip: Arc<Gossip>, mut ahead: watch::Receiver<Option<String>>) {
    let seed = random().map(u64::from_be_bytes).unwrap_or_default();
    // Two rotations choose the next peer. `rounds` goes through the live nodes, and `wide_rounds` through all nodes,
    // including dead ones. They are separate, so that dead nodes do not disturb the rotation of the live ones.
    let (mut rounds, mut wide_rounds) = (Rounds::new(seed), Rounds::new(!seed));
    let mut comparisons = 0_u32;
    let mut map = gossip.node.watch_map();
    while !gossip.node.has_ended() {
        let mut newer = None;
        tokio::select! {
            () = gossip.groups.quiet.rest(rounds.next_wait()) => {}
            // This cannot fail, because the sender lives as long as `gossip`.
            _ = map.changed() => {
                rounds.handle_news();
                continue;
            }
            _ = ahead.changed() => newer = ahead.borrow_and_update().clone(),
        }
        if gossip.node.generation().is_none() {
            // The search decides whether the caller's cluster is that of this process.
            gossip.peers.known().note_reported(newer.into_iter());
            continue;
        }
        comparisons = comparisons.wrapping_add(1);
        let is_wide = comparisons.is_multiple_of(DEAD_EVERY);
        let known = peers(&gossip.node.map(), gossip.node.me(), &gossip.config.join, is_wide);
        let rounds = if is_wide { &mut wide_rounds } else { &mut rounds };
        let Some(peer) = newer.or_else(|| rounds.next_peer(&known)) else { continue };
        gossip.peers.stats().comparisons.fetch_add(1, Ordering::Relaxed);
        match gossip.pull_map(&peer).await {
            Ok(true) => drop(gossip.peers.stats().newer_maps.fetch_add(1, Ordering::Relaxed)),
            Ok(false) => {}
            Err(error) => tracing::debug!(peer, %error, "maps were not compared"),
        }
    }
}

#[cfg(test)]
mod tests {
    use broky_ring::command::Command;
    use broky_ring::member::Copies;

    use super::super::tests::cluster::Cluster;
    use super::*;

    #[test]
    fn dead_peers_are_asked_now_and_then_and_join_addresses_when_no_peer_lives() {
        let mut cluster = Cluster::new(Copies::DEFAULT, &["me", "alive", "dead"]);
        let [me, alive, dead] = ["me", "alive", "dead"].map(|name| cluster.member(name));
        let join = ["join".to_owned()];
        cluster.apply(Command::Fence { member: dead });
        let list = |cluster: &Cluster, is_wide| {
            peers(cluster.map(), Some(me), &join, is_wide).into_iter().collect::<Vec<_>>().join(" ")
        };
        assert_eq!((list(&cluster, false), list(&cluster, true)), ("alive".to_owned(), "alive dead".to_owned()));
        cluster.apply(Command::Fence { member: alive });
        assert_eq!(list(&cluster, false), "alive dead join");
    }
}
