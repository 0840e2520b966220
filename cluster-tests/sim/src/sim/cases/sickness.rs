//! Scripted tests of nodes that keep stalling.

use std::time::Duration;

use broky_ring::command::Command;
use broky_shard::IDLE_PERIOD;

use super::{PATIENCE, VBUCKET};
use crate::sim::options::Options;
use crate::sim::sickness::Rhythm;
use crate::sim::world::World;

const SWAPPING: Rhythm = (Duration::from_millis(500), Duration::from_millis(100));
const MINUTE: Duration = Duration::from_secs(60);

/// Three nodes that measure their stalls, and whose `sick` roles stall for `length`. Role 0 is the leader.
fn stalling(sick: &[usize], length: Duration) -> (World, [usize; 3]) {
    let plain = World::small(3).options.without_faults();
    let mut world = World::at_rest(&Options { sick_every_ms: 1, shards: 1, push_every_ms: 3_600_000, ..plain });
    world.nemesis.is_calm = false;
    let roles = world.roles();
    sick.iter().for_each(|role| world.sicken(roles[*role], SWAPPING, length));
    (world, roles)
}

fn until_aside(world: &mut World, at: usize) {
    world.until(Duration::from_secs(3), |world| world.metadata.map().aside() == Some(world.member(at)));
}

fn commit_within(world: &mut World, limit: Duration) {
    let acked = world.checks.coverage.acked;
    world.push();
    world.until(limit, |world| world.checks.coverage.acked > acked);
}

#[test]
fn pushes_do_not_wait_for_a_stalling_node_which_keeps_copying_and_returns() {
    for role in [0, 1] {
        let (mut world, roles) = stalling(&[role], PATIENCE);
        until_aside(&mut world, roles[role]);
        world.run_until(world.now().plus(Duration::from_secs(1)));
        commit_within(&mut world, PATIENCE);
        for _ in 0..20 {
            commit_within(&mut world, Duration::from_millis(10));
            world.run_until(world.now().plus(Duration::from_millis(70)));
        }
        world.until(Duration::from_secs(2), |world| world.ends(roles[role]) == world.ends(roles[2]));
        assert_eq!(world.vbucket().isr.len(), 2);
        world.until(MINUTE, |world| world.unrest_of_nodes().is_none() && world.roles() == roles);
        assert_eq!(world.checks.coverage.set_aside, 1);
    }
}

#[test]
fn no_node_is_set_aside_when_two_or_all_of_three_stall() {
    for sick in [&[0, 1][..], &[0, 1, 2]] {
        let (mut world, _) = stalling(sick, PATIENCE);
        world.run_until(world.now().plus(2 * PATIENCE));
        assert_eq!((world.output.failure, world.checks.coverage.set_aside), (None, 0));
    }
}

#[test]
fn node_that_is_aside_stands_in_for_a_dead_one_until_that_one_returns() {
    for role in [0, 1] {
        let (mut world, roles) = stalling(&[2], MINUTE);
        until_aside(&mut world, roles[2]);
        commit_within(&mut world, PATIENCE);
        world.cut_power(roles[role]);
        commit_within(&mut world, PATIENCE);
        let sick = world.member(roles[2]);
        assert!(world.vbucket().isr.contains(&sick));
        world.start_node(roles[role]);
        world.until(PATIENCE, |world| world.vbucket().isr.len() == 2 && !world.vbucket().isr.contains(&sick));
    }
}

#[test]
fn leader_becomes_idle_beside_a_node_that_is_aside_and_still_takes_it_in() {
    let (mut world, [leader, follower, sick]) = stalling(&[2], MINUTE);
    until_aside(&mut world, sick);
    commit_within(&mut world, PATIENCE);
    world.run_until(world.now().plus(Duration::from_secs(1)));
    world.until(PATIENCE, |world| {
        world.nodes[leader].process.as_ref().unwrap().shard_of(VBUCKET).tick_pause() == IDLE_PERIOD
    });
    world.cut_power(follower);
    commit_within(&mut world, PATIENCE);
}

#[test]
fn drain_of_a_healthy_node_ends_while_another_one_is_aside() {
    let (mut world, [leader, _, sick]) = stalling(&[2], MINUTE);
    until_aside(&mut world, sick);
    let node = world.member(leader).node;
    world.decide(Command::Drain { node, force: false }, leader);
    world.until(PATIENCE, |world| !world.vbucket().has_copy_at(node));
}
