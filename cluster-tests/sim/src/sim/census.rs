//! Counts what a cluster of a given size needs: links, control traffic and relayed bytes.
//!
//! The counts come from the real shards and the real cluster state, so they do not depend on the machine. The cluster
//! has the default vbuckets and copies, and one shard per node. One client pushes to all vbuckets, and one reads them.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::id::{MapVersion, VBucketCount};

use super::network::Place;
use super::options::Options;
use super::streams::Kind;
use super::worker::WorkerId;
use super::world::{Failure, World};
use super::{How, PLACED};

/// The number of messages that the client pushes.
const MESSAGES: u64 = 2_000;

/// The counts of one cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Census {
    /// The number of distinct sets of nodes that hold a vbucket.
    pub replica_sets: usize,
    /// The most replication links, in both directions, that one node has.
    pub replication_links: usize,
    /// The links on which the subscriber's node gets relayed messages.
    pub relay_links: usize,
    /// The bytes that leaders relay, as a share of the bytes that the subscriber gets.
    pub relayed_share: f64,
    /// The heartbeats that the raft leader gets per second, outside quiet mode.
    pub heartbeats_per_second: f64,
    /// The size of the encoded cluster map.
    pub map_bytes: usize,
    /// The size of the map's change after the death of a node, times the nodes that must get it.
    pub failover_bytes: usize,
}

/// Simulates a cluster of `nodes` nodes without faults, and counts.
///
/// # Errors
/// The run has broken a rule, or has not finished in time.
pub fn census(nodes: u64) -> Result<Census, Failure> {
    let mut world = World::new(&options(nodes), How::default());
    world.nemesis.is_calm = true;
    world.wait_for("the cluster forms", |world| world.unrest_of_nodes().is_none())?;
    let reader = world.add_reader_at(WorkerId { node: 0, shard: 0 });
    world.wait_for("the subscription begins", |world| !world.readers[reader].cursors.is_empty())?;
    let (begun, beats, confirmation_bytes) = (world.now(), world.metadata.beats, world.delivered_bytes());
    (0..MESSAGES).for_each(|_| world.add_message(0));
    world.push_on(0);
    world.wait_for("all messages arrive", |world| world.readers[reader].received == MESSAGES)?;
    let delivered_bytes = world.delivered_bytes() - confirmation_bytes;
    world.run_until(begun.plus(Duration::from_secs(2)));

    let links_at = |node, is_counted: fn(&Kind) -> bool| {
        let streams = world.streams.at(Place::Node(node));
        streams.iter().filter_map(|(id, _)| world.streams.get(*id)).filter(|stream| is_counted(&stream.kind)).count()
    };
    let replication = (0..world.nodes.len()).map(|node| links_at(node, |kind| matches!(kind, Kind::Replicate { .. })));
    let shards = (0..world.nodes.len()).map(|node| &world.worker(WorkerId { node, shard: 0 }).core.shard);
    let relayed_bytes: u64 = shards.map(|shard| shard.delivery_stats().relayed_bytes).sum();
    let map = world.metadata.map().clone();
    let sets = map.vbuckets().map(|(_, vbucket)| vbucket.replicas.iter().collect::<BTreeSet<_>>());
    #[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]
    let mut census = Census {
        replica_sets: sets.collect::<BTreeSet<_>>().len(),
        replication_links: replication.max().unwrap_or_default(),
        relay_links: links_at(0, |kind| matches!(kind, Kind::Relay { .. })),
        relayed_share: relayed_bytes as f64 / delivered_bytes as f64,
        heartbeats_per_second: (world.metadata.beats - beats) as f64 / world.now().since(begun).as_secs_f64(),
        map_bytes: world.change_bytes(MapVersion(0)),
        failover_bytes: 0,
    };
    world.metadata.fence(world.nodes[0].member().unwrap());
    census.failover_bytes = world.change_bytes(map.version()) * (world.nodes.len() - 1);
    Ok(census)
}

fn options(nodes: u64) -> Options {
    Options {
        nodes,
        shards: 1,
        spare_workers: 0,
        vbuckets: VBucketCount::DEFAULT.get().into(),
        replicas: 3,
        min_isr: 2,
        producers: 1,
        indirect_per_mille: 0,
        readers: 0,
        groups: 0,
        batch_max: 64,
        payload_bytes: 128,
        inbox_delay_us: 5,
        delay_min_us: 100,
        delay_mean_us: 100,
        stalls_per_mille: 0,
        drift_ppm: 0,
        credit_per_mille: 0,
        window: 8,
        ..Options::plain(1)
    }
}

impl World {
    fn wait_for(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        if self.run_while(PLACED, |world| !is_so(world)) {
            return Ok(());
        }
        let late = || Failure { rule: "progress", words: format!("not within {PLACED:?}: {what}") };
        Err(self.output.failure.take().unwrap_or_else(late))
    }

    fn delivered_bytes(&self) -> u64 {
        self.worker(WorkerId { node: 0, shard: 0 }).core.shard.delivery_stats().delivered_bytes
    }

    /// The size of the map's changes since a version.
    fn change_bytes(&self, since: MapVersion) -> usize {
        postcard::to_vec(&self.metadata.map().diff(since)).unwrap().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_nodes_need_few_sets_and_links() {
        let census = census(10).unwrap();
        assert!(census.replica_sets <= 30 && census.replication_links <= 12, "{census:?}");
        assert!((0.6..0.8).contains(&census.relayed_share), "a node holds three tenths of the vbuckets: {census:?}");
    }
}
