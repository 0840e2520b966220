//! Scripted tests of the loss of power, and of a lost majority.

use std::time::Duration;

use broky_ring::command::Command;
use broky_ring::majority::SILENCE;

use super::PATIENCE;
use crate::sim::network::Place;
use crate::sim::options::Options;
use crate::sim::world::World;

/// The cluster of [`World::small`], with three nodes that vote.
fn three_voters(folders: u64) -> World {
    let options = Options { voters: 1, folders, ..World::small(3).options };
    let mut world = World::at_rest(&options);
    world.run_until(world.now().plus(SILENCE));
    world
}

fn is_alive(world: &World, at: usize) -> bool {
    world
        .metadata
        .map()
        .nodes()
        .any(|(id, node)| node.name == world.nodes[at].name && world.metadata.map().alive(id).is_some())
}

#[test]
fn only_missed_heartbeats_reveal_a_loss_of_power() {
    let mut world = three_voters(0);
    let [_, follower, _] = world.roles();
    world.cut_power(follower);
    world.run_until(world.now().plus(SILENCE / 2));
    assert!(is_alive(&world, follower));
    world.until(SILENCE, |world| !is_alive(world, follower));
}

#[test]
fn majority_with_folders_decides_again_without_the_third_node() {
    for folders in [0, 1] {
        let mut world = three_voters(folders);
        world.kill_node(0);
        world.kill_node(1);
        world.start_node(0);
        world.run_until(world.now().plus(PATIENCE));
        assert_eq!(world.nodes[0].member().is_some(), folders == 1);
        assert_eq!(world.checks.coverage.refoundings, 0);
    }
}

#[test]
fn decision_that_only_dead_nodes_knew_is_lost() {
    let mut world = three_voters(0);
    let survivor = world.member(2);
    world.network.cut(Place::Control, Place::Node(2));
    world.metadata.apply(Command::Drain { node: survivor.node, force: true });
    world.note_decisions();
    [0, 1].into_iter().for_each(|at| world.cut_power(at));
    world.run_until(world.now().plus(2 * SILENCE));
    world.network.mend(Place::Control, Place::Node(2));
    [0, 1].into_iter().for_each(|at| world.start_node(at));
    world.until(Duration::from_secs(2), |world| world.checks.coverage.refoundings == 1);
    assert!(!world.metadata.map().node(survivor.node).unwrap().is_draining);
    world.until(PATIENCE, |world| world.unrest_of_nodes().is_none());
}

#[test]
fn leader_that_waits_for_a_living_replica_stays_alone_in_the_isr() {
    let mut world = three_voters(0);
    [0, 1].into_iter().for_each(|at| world.cut_power(at));
    world.run_until(world.now().plus(2 * SILENCE));
    [0, 1].into_iter().for_each(|at| world.start_node(at));
    world.until(Duration::from_secs(2), |world| world.checks.coverage.refoundings == 1);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        world.network.cut(Place::Node(one), Place::Node(other));
    }
    let have = |world: &World, members| world.metadata.map().vbuckets().all(|(_, it)| it.isr.len() == members);
    assert!(have(&world, 3));
    world.until(Duration::from_millis(2_500), |world| have(world, 1));
}

#[test]
fn lone_survivor_commits_when_the_other_machines_are_gone() {
    let mut world = three_voters(0);
    world.push();
    world.until(PATIENCE, |world| world.ends(2) == (1, 1));
    [0, 1].into_iter().for_each(|at| world.cut_power(at));
    world.metadata.gone = [0, 1].map(|at| world.nodes[at].name.clone()).into();
    world.until(PATIENCE, |world| world.checks.coverage.continued == 1);
    let (opened_at, _) = world.ends(2);
    world.push();
    world.until(PATIENCE, |world| world.ends(2).1 > opened_at);
    [0, 1].into_iter().for_each(|at| world.start_node(at));
    world.until(PATIENCE, |world| world.vbucket().isr.len() == 3 && world.vbucket().min_isr == 2);
}

#[test]
fn paused_process_returns_after_its_node_has_left() {
    let mut world = World::at_rest(&Options { voters: 1, ..World::small(4).options });
    let paused = world.node_of(world.vbucket().leader.unwrap()).unwrap();
    let member = world.member(paused);
    world.push();
    world.until(PATIENCE, |world| world.ends(paused) == (1, 1));
    world.pause_node(paused);
    world.until(PATIENCE, |world| !is_alive(world, paused));
    world.metadata.apply(Command::Evict { member });
    world.until(PATIENCE, |world| world.metadata.map().has_left(member));
    world.resume_node(paused);
    world.until(PATIENCE, |world| world.metadata.map().is_alive(member) && world.unrest_of_nodes().is_none());
}
