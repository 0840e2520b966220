//! Scripted tests of nodes whose workers run at different speeds.

use std::time::Duration;

use broky_ring::command::Command;
use broky_shard::Budget;

use super::{PATIENCE, VBUCKET};
use crate::sim::faults::Fault;
use crate::sim::network::Place;
use crate::sim::options::Options;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// The memory of a node with four shards.
const MEMORY_BYTES: usize = 4 * Budget::SHARD_BYTES_MIN;
const PAYLOAD_BYTES: usize = 200_000;

impl World {
    /// Pushes one message, and waits until it is acknowledged.
    fn commit(&mut self) {
        let acked = self.checks.coverage.acked;
        self.push();
        self.until(PATIENCE, |world| world.checks.coverage.acked > acked);
    }

    /// Removes a follower from the ISR, and commits three messages before its node can reach the leader again.
    fn commit_without(&mut self, follower: usize) {
        let (from, to) = (Place::Node(follower), Place::Node(self.roles()[0]));
        self.network.cut(from, to);
        self.decide(Command::Fence { member: self.member(follower) }, follower);
        self.note_decisions();
        (0..3).for_each(|_| self.commit());
        self.mend(Fault::CutWay(from, to));
    }

    /// Offers a large message every 10 ms, for this time.
    fn flood(&mut self, duration: Duration, mut after_each: impl FnMut(&Self)) {
        self.options.payload_bytes = PAYLOAD_BYTES as u64;
        let end = self.now().plus(duration);
        while self.now() < end {
            if self.checks.coverage.pushed < self.checks.coverage.acked + 8 {
                self.push();
            }
            self.run_until(self.now().plus(Duration::from_millis(10)));
            assert_eq!(self.output.failure, None);
            after_each(self);
        }
    }
}

#[test]
fn reader_at_another_worker_misses_nothing_when_the_copy_leaves_the_isr() {
    let mut world = World::small(3);
    let [_, follower, _] = world.roles();
    let reader = world.add_reader_at(WorkerId { node: follower, shard: 1 });
    let has_all = |world: &mut World| world.readers[reader].received == world.checks.coverage.acked;
    world.commit();
    world.until(PATIENCE, has_all);
    world.commit_without(follower);
    world.commit();
    world.until(PATIENCE, has_all);
}

#[test]
fn subscription_begins_only_when_the_owning_worker_knows_it() {
    let mut world = World::small(3);
    let [_, follower, _] = world.roles();
    let owner = WorkerId { node: follower, shard: 0 };
    world.stall(owner);
    let reader = world.add_reader_at(WorkerId { node: follower, shard: 1 });
    world.run_until(world.now().plus(Duration::from_millis(200)));
    assert!(world.readers[reader].cursors.is_empty(), "the subscription was confirmed");
    world.end_stall(owner);
    world.until(PATIENCE, |world| !world.readers[reader].cursors.is_empty());
}

#[test]
fn stalled_worker_costs_neither_the_log_nor_more_memory() {
    // One of the four nodes leads the vbucket, two follow it, and one gets it by a relay.
    for node in 0..4 {
        let mut world = World::small(4);
        // The stalled worker is the home of the second reader.
        let readers = [0, 1].map(|shard| world.add_reader_at(WorkerId { node, shard }));
        world.flood(Duration::from_secs(5), |_| ());
        let stalled = WorkerId { node, shard: 1 };
        world.stall(stalled);
        world.flood(Duration::from_secs(2), |world| {
            let shard = &world.worker(WorkerId { node, shard: 0 }).core.shard;
            let seen = shard.delivery().feed().view(VBUCKET).seen();
            let kept = usize::try_from(seen.end().since(seen.start())).unwrap() * PAYLOAD_BYTES;
            assert!(kept >= MEMORY_BYTES * 6 / 10, "node {node} keeps {kept} bytes");
            assert!(shard.memory_used() <= MEMORY_BYTES, "node {node} uses {}", shard.memory_used());
        });
        world.end_stall(stalled);
        world.until(PATIENCE, |world| world.unrest().is_none());
        for reader in readers.map(|reader| &world.readers[reader]) {
            assert_eq!(reader.received + reader.missed, world.checks.coverage.acked);
        }
    }
}

#[test]
fn slow_workers_do_not_push_a_node_out_of_the_isr() {
    let options = World::small(3).options;
    let (shards, inbox_delay_us, vbuckets, producers, batch_max) = (2, 60_000, 8, 16, 8);
    let mut world = World::at_rest(&Options {
        shards,
        inbox_delay_us,
        move_every_ms: 0,
        vbuckets,
        producers,
        batch_max,
        indirect_per_mille: 1_000,
        ..options
    });
    (world.options.payload_bytes, world.options.push_every_ms) = (PAYLOAD_BYTES as u64, 5);
    (world.options.lost_per_mille, world.nemesis.is_calm) = (0, false);
    let (version, end) = (world.metadata.map().version(), world.now().plus(Duration::from_secs(3)));
    world.until(PATIENCE, |world| world.now() >= end);
    assert!(world.worker(WorkerId { node: 0, shard: 0 }).core.shard.stats().evicted_messages > 0);
    assert_eq!(world.metadata.map().version(), version, "an ISR has changed");
}
