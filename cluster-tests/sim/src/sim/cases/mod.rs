//! Scripted tests in the simulator. They test behaviour that the general rules of random runs do not check.
//!
//! Each script starts with all copies in sync, and without random faults or messages. The script injects its own
//! faults, and runs the simulation until a condition holds. The rules of [`super::checks`] hold here too.

mod majority;
mod recovery;
mod sickness;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::{MapVersion, Member, VBucketId};
use broky_ring::command::{Command, Step};
use broky_ring::map::VBucket;
use broky_ring::placement::Placement;
use broky_shard::{IDLE_PERIOD, LAG_MAX, NOTICE_DELAY, TICK};

use super::How;
use super::faults::Fault;
use super::inbox::Sender;
use super::network::Place;
use super::options::Options;
use super::streams::{Kind, Side};
use super::world::World;

const VBUCKET: VBucketId = VBucketId(0);
/// How long these tests usually wait for a condition, in simulated time.
const PATIENCE: Duration = Duration::from_secs(10);

impl World {
    /// Creates a simulated cluster without faults and messages, and runs it until all copies are in sync.
    fn at_rest(options: &Options) -> Self {
        let mut world = Self::new(&Options { link_bytes_per_ms: 0, zones: 0, ..options.clone() }, How::default());
        world.nemesis.is_calm = true;
        world.until(PATIENCE, |world| world.unrest_of_nodes().is_none());
        world
    }

    /// A cluster of `nodes` nodes with four shards each. It has one vbucket with three copies, one producer, and links
    /// that take 0.1 ms.
    fn small(nodes: u64) -> Self {
        Self::small_with_groups(nodes, 0)
    }

    /// The cluster of [`Self::small`], with `groups` consumer groups.
    fn small_with_groups(nodes: u64, groups: u64) -> Self {
        let (delay_min_us, delay_mean_us, stalls_per_mille, drift_ppm) = (100, 100, 0, 0);
        let (vbuckets, replicas, min_isr, producers, readers) = (1, 3, 2, 1, 0);
        let options = Options { nodes, vbuckets, replicas, min_isr, producers, readers, groups, ..Options::plain(1) };
        let (shards, spare_workers, inbox_delay_us, credit_per_mille) = (4, 0, 5, 0);
        Self::at_rest(&Options {
            shards,
            spare_workers,
            credit_per_mille,
            inbox_delay_us,
            delay_min_us,
            delay_mean_us,
            stalls_per_mille,
            drift_ppm,
            idle_groups: 0,
            move_every_ms: 0,
            indirect_per_mille: 0,
            ..options
        })
    }

    /// Handles events until `is_so` returns true. The test fails after `limit`, or when a rule is broken.
    #[track_caller]
    fn until(&mut self, limit: Duration, mut is_so: impl FnMut(&mut Self) -> bool) {
        let end = self.now().plus(limit);
        while !is_so(self) {
            assert!(self.now() < end, "not so after {limit:?}: {:?}", self.vbucket());
            self.run_until(self.now().plus(Duration::from_nanos(1)));
            assert_eq!(self.output.failure, None);
        }
    }

    fn push(&mut self) {
        self.fetch_map(0);
        self.add_message(0);
        self.push_on(0);
    }

    fn vbucket(&self) -> &VBucket {
        self.metadata.map().vbucket(VBUCKET).unwrap()
    }

    /// The indices of the leader and of the two followers, in a cluster of three nodes.
    fn roles(&self) -> [usize; 3] {
        let leader = self.vbucket().leader.and_then(|leader| self.node_of(leader)).unwrap();
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    fn member(&self, at: usize) -> Member {
        self.nodes[at].member().unwrap()
    }

    /// The end and the high watermark of the log at a node.
    fn ends(&self, at: usize) -> (u64, u64) {
        let log = self.nodes[at].process.as_ref().unwrap().log(VBUCKET).unwrap();
        (log.end().0, log.high_watermark().0)
    }

    /// Makes the control plane apply a command. The node `told` gets the new cluster map at once.
    fn decide(&mut self, command: Command, told: usize) {
        self.metadata.apply(command);
        let diff = Arc::new(self.metadata.map().diff(MapVersion(0)));
        self.learn(told, &diff);
        for worker in self.workers_of(told) {
            while self.take_from_inbox(worker, Sender::Control) {}
        }
    }
}

#[test]
fn node_without_a_path_to_the_raft_leader_learns_the_newest_map() {
    for seed in 0..20 {
        let mut world = World::at_rest(&Options { nodes: 4, groups: 0, ..Options::plain(seed) });
        world.network.cut(Place::Node(0), Place::Control);
        world.network.cut(Place::Control, Place::Node(0));
        world.decide(Command::Drain { node: world.member(1).node, force: true }, 1);
        let newest = world.metadata.map().version();
        world.until(Duration::from_secs(2), |world| world.nodes[0].process.as_ref().unwrap().map.version() >= newest);
    }
}

#[test]
fn follower_without_readers_gets_commit_notices_late() {
    let mut world = World::small(3);
    let [leader, followers @ ..] = world.roles();
    world.push();
    world.until(PATIENCE, |world| world.ends(leader) == (1, 1));
    world.run_until(world.now().plus(NOTICE_DELAY / 2));
    assert_eq!(followers.map(|at| world.ends(at)), [(1, 0); 2]);
    world.until(NOTICE_DELAY, |world| followers.map(|at| world.ends(at)) == [(1, 1); 2]);
}

#[test]
fn follower_with_readers_gets_commit_notices_at_once() {
    let mut world = World::small(3);
    let [leader, ..] = world.roles();
    for _ in 0..4 {
        world.add_final_reader();
    }
    let have_read = |world: &World, count| world.readers.iter().all(|reader| reader.received == count);
    world.push();
    world.until(PATIENCE, |world| have_read(world, 1));
    assert!(world.readers.iter().any(|reader| reader.node != leader));
    world.push();
    world.until(PATIENCE, |world| world.ends(leader) == (2, 2));
    world.until(NOTICE_DELAY / 2, |world| have_read(world, 2));
}

#[test]
fn push_is_acknowledged_when_the_leader_changes_before_the_commit() {
    let mut world = World::small(3);
    let [before, next, third] = world.roles();
    // The leader sends no block before its followers have reported how far their logs go.
    world.run_until(world.now().plus(TICK));
    world.push();
    world.until(PATIENCE, |world| world.ends(before).0 == 1);
    // Both followers store the message, but their acknowledgements do not arrive.
    [next, third].into_iter().for_each(|at| world.network.cut(Place::Node(at), Place::Node(before)));
    world.until(PATIENCE, |world| world.ends(next).0 == 1 && world.ends(third).0 == 1);
    let step = Step::TransferLeadership { vbucket: VBUCKET, to: world.member(next).node };
    world.decide(Command::Move { steps: vec![step] }, before);
    // The new leader must get the map and commit before the steward returns the lead.
    world.note_decisions();
    assert_eq!(world.checks.coverage.acked, 0);
    [next, third].into_iter().for_each(|at| world.mend(Fault::CutWay(Place::Node(at), Place::Node(before))));
    world.until(PATIENCE, |world| world.checks.coverage.acked == 1);
    assert_eq!(world.producers[0].epoch(), 1, "the producer pushed the message again");
}

#[test]
fn follower_with_a_link_that_breaks_repeatedly_leaves_the_isr() {
    let mut world = World::small(3);
    let follower = world.member(world.roles()[1]);
    world.until(PATIENCE, |world| {
        for id in world.streams.ids() {
            let stream = world.streams.get(id).unwrap();
            if stream.is_welcome && matches!(stream.kind, Kind::Replicate { member, .. } if member == follower) {
                world.close(id, Side::Dialler, true);
            }
        }
        !world.vbucket().isr.contains(&follower)
    });
    world.until(PATIENCE, |world| world.vbucket().isr.contains(&follower));
}

#[test]
fn leader_without_links_resigns_when_other_replicas_live() {
    let mut world = World::small(3);
    let [alone, others @ ..] = world.roles();
    for at in others {
        // The fence removes the follower from the ISR. The follower still lives, but the cuts keep it from rejoining.
        world.metadata.apply(Command::Fence { member: world.member(at) });
        world.network.cut(Place::Node(alone), Place::Node(at));
        world.network.cut(Place::Node(at), Place::Node(alone));
    }
    assert_eq!(world.vbucket().isr, [world.member(alone)]);
    world.until(PATIENCE, |world| world.roles()[0] != alone && world.vbucket().isr.len() == 2);
}

#[test]
fn leader_keeps_its_followers_in_the_isr_after_a_pause() {
    let mut world = World::small(3);
    let [leader, follower, _] = world.roles();
    world.push();
    world.until(PATIENCE, |world| world.ends(follower).0 == 1);
    // Pause the vbucket's leader before its followers' acknowledgements arrive. Also take the raft leader away, so that
    // the control plane cannot declare the paused node dead.
    let (before, end) = (world.vbucket().clone(), world.now().plus(2 * LAG_MAX));
    world.pause_node(leader);
    world.metadata.lose_leader(end);
    world.run_until(end);
    world.resume_node(leader);
    world.run_until(end.plus(2 * LAG_MAX));
    assert_eq!((world.vbucket(), world.checks.coverage.acked), (&before, 1));
}

#[test]
fn copy_that_was_dropped_joins_the_isr_with_all_messages() {
    let mut world = World::small(4);
    world.push();
    world.until(PATIENCE, |world| world.checks.coverage.acked == 1);
    let VBucket { target, isr, leader, .. } = world.vbucket().clone();
    let member = isr.into_iter().find(|member| leader != Some(*member)).unwrap();
    let (node, follower) = (member.node, world.node_of(member).unwrap());
    let spare = (0..4).map(|at| world.member(at).node).find(|node| !target.contains(*node)).unwrap();
    let other = Placement(target.0.iter().map(|it| if *it == node { spare } else { *it }).collect());
    world.decide(Command::Reassign { targets: vec![(VBUCKET, other)] }, follower);
    world.until(PATIENCE, |world| world.vbucket().isr.len() == 4);
    // Drop the follower's replica, and add it again as an empty learner. The follower gets a cluster map after each
    // step. The leader gets only the final map, so it never sees the drop.
    world.decide(Command::Move { steps: vec![Step::Drop { vbucket: VBUCKET, node }] }, follower);
    world.metadata.apply(Command::Reassign { targets: vec![(VBUCKET, target)] });
    world.decide(Command::Move { steps: vec![Step::AddLearner { vbucket: VBUCKET, node }] }, follower);
    assert_eq!(world.ends(follower), (0, 0));
    world.note_decisions();
    world.until(PATIENCE, |world| world.vbucket().isr.contains(&member));
    assert_eq!(world.ends(follower).0, 1);
}

#[test]
fn group_continues_when_its_coordinator_dies() {
    let mut world = World::small_with_groups(3, 1);
    world.until(PATIENCE, |world| world.unrest().is_none());
    let processes_all = |world: &mut World| {
        let before = world.checks.coverage.groups.processed;
        // Push three messages, because the group's pattern may match only every third message.
        (0..3).for_each(|_| world.push());
        world.until(PATIENCE, |world| world.checks.coverage.groups.processed > before && world.unrest().is_none());
    };
    processes_all(&mut world);
    let [coordinator, ..] = world.roles();
    world.kill_node(coordinator);
    world.until(PATIENCE, |world| world.checks.coverage.groups.take_overs == 1);
    world.start_node(coordinator);
    processes_all(&mut world);
    assert_eq!(world.checks.coverage.groups.redelivered, 0);
}

#[test]
fn distant_follower_joins_the_isr_under_constant_load() {
    let (delay_min_us, delay_mean_us, stalls_per_mille, lost_per_mille) = (20_000, 20_000, 0, 0);
    let (nodes, vbuckets, replicas, min_isr, producers, readers, groups) = (2, 1, 2, 1, 1, 0, 0);
    let options = Options { nodes, vbuckets, replicas, min_isr, producers, readers, groups, ..Options::plain(1) };
    let mut world =
        World::at_rest(&Options { delay_min_us, delay_mean_us, stalls_per_mille, lost_per_mille, ..options });
    let [leader, ..] = world.roles();
    let push_until = |world: &mut World, in_sync| {
        world.until(PATIENCE, |world| {
            world.push();
            world.run_until(world.now().plus(Duration::from_millis(10)));
            world.vbucket().isr.len() == in_sync
        });
    };
    world.pause_node(1 - leader);
    push_until(&mut world, 1);
    // Only the leader is in the ISR now, so each message commits long before the follower acknowledges it. The follower
    // therefore trails the high watermark, but must still manage to join the ISR.
    world.resume_node(1 - leader);
    push_until(&mut world, 2);
}

/// A cluster of three nodes, in which the vbucket's leader has been idle for more than a second. Also returns the node
/// indices, with the leader first.
fn idle_cluster() -> (World, [usize; 3]) {
    let mut world = World::small(3);
    let roles @ [leader, ..] = world.roles();
    world.until(PATIENCE, |world| {
        world.nodes[leader].process.as_ref().unwrap().shard_of(VBUCKET).tick_pause() == IDLE_PERIOD
    });
    world.run_until(world.now().plus(LAG_MAX + TICK));
    (world, roles)
}

#[test]
fn first_push_to_an_idle_leader_reveals_a_broken_link_after_the_usual_timeout() {
    let (mut world, [leader, follower, _]) = idle_cluster();
    world.network.cut(Place::Node(follower), Place::Node(leader));
    world.push();
    world.run_until(world.now().plus(LAG_MAX - TICK));
    assert_eq!((world.vbucket().isr.len(), world.checks.coverage.acked), (3, 0));
    world.until(LAG_MAX, |world| world.checks.coverage.acked == 1);
}

#[test]
fn idle_leader_finds_a_broken_link_without_a_push() {
    let (mut world, [leader, follower, _]) = idle_cluster();
    world.network.cut(Place::Node(follower), Place::Node(leader));
    world.until(IDLE_PERIOD + 2 * LAG_MAX, |world| world.vbucket().isr.len() == 2);
}
