//! Scripted tests of recoveries whose best copy is about to leave its vbucket. The rule "best copy is kept" checks them.

use broky_proto::id::Lineage;
use broky_ring::command::Command;
use broky_ring::majority::SILENCE;

use super::{PATIENCE, VBUCKET};
use crate::sim::faults::Fault;
use crate::sim::network::Place;
use crate::sim::options::Options;
use crate::sim::world::World;

/// Three nodes with one message. The returned node is paused and out of sync.
fn with_paused_replica() -> (World, usize) {
    let mut world = World::small(3);
    let [.., paused] = world.roles();
    world.push();
    world.until(PATIENCE, |world| world.ends(paused) == (1, 1));
    world.pause_node(paused);
    world.until(PATIENCE, |world| world.vbucket().isr.len() == 2);
    (world, paused)
}

impl World {
    /// Kills and starts all nodes but one. Returns when the recovery has waited for a while.
    fn restart_all_but(&mut self, survivor: usize) {
        self.note_decisions();
        self.run_until(self.now().plus(SILENCE));
        let others: Vec<usize> = (0..self.nodes.len()).filter(|at| *at != survivor).collect();
        others.iter().for_each(|at| self.kill_node(*at));
        others.iter().for_each(|at| self.start_node(*at));
        self.until(PATIENCE, |world| world.checks.coverage.lineages == 1);
        self.run_until(self.now().plus(5 * SILENCE));
    }

    fn until_continued_by(&mut self, survivor: usize) {
        self.resume_node(survivor);
        self.until(PATIENCE, |world| world.checks.coverage.continued == 1);
        assert_eq!(self.output.failure, None);
    }
}

#[test]
fn recovery_waits_for_the_copy_of_an_evicted_node() {
    let (mut world, paused) = with_paused_replica();
    world.metadata.apply(Command::Evict { member: world.member(paused) });
    world.restart_all_but(paused);
    world.until_continued_by(paused);
}

#[test]
fn drain_that_began_before_the_loss_gives_up_no_copy() {
    let mut world = World::small(3);
    let [leader, other, draining] = world.roles();
    world.push();
    world.until(PATIENCE, |world| world.ends(draining) == (1, 1));
    world.pause_node(draining);
    world.until(PATIENCE, |world| world.vbucket().isr.len() == 2);
    world.metadata.apply(Command::Drain { node: world.member(draining).node, force: true });
    // The steward's first step is the new target. Its second one would drop the copy, which is not the last one yet.
    world.metadata.watch(world.now(), false);
    for at in [leader, other] {
        world.kill_node(at);
        world.metadata.fence(world.vbucket().isr[0]);
    }
    world.restart_all_but(draining);
    world.until_continued_by(draining);
}

#[test]
fn drain_that_begins_during_the_recovery_gives_up_no_copy() {
    let (mut world, paused) = with_paused_replica();
    world.restart_all_but(paused);
    world.metadata.apply(Command::Drain { node: world.member(paused).node, force: true });
    world.note_decisions();
    world.run_until(world.now().plus(5 * SILENCE));
    world.until_continued_by(paused);
}

#[test]
fn drain_gives_up_no_copy_that_the_recovering_leader_cannot_reach() {
    let mut world = World::at_rest(&Options { replicas: 2, min_isr: 1, ..World::small(2).options });
    let (restarted, survivor) = (0, 1);
    world.push();
    world.until(PATIENCE, |world| world.ends(survivor) == (1, 1));
    world.pause_node(survivor);
    world.until(PATIENCE, |world| world.vbucket().isr.len() == 1);
    world.restart_all_but(survivor);
    world.network.cut(Place::Node(survivor), Place::Node(restarted));
    world.resume_node(survivor);
    world.until(PATIENCE, |world| world.metadata.map().is_alive(world.member(survivor)));
    world.metadata.apply(Command::Drain { node: world.member(survivor).node, force: true });
    world.note_decisions();
    world.run_until(world.now().plus(5 * SILENCE));
    assert_eq!((world.vbucket().replicas.len(), world.vbucket().target.0.len()), (2, 1));
    world.network.mend(Place::Node(survivor), Place::Node(restarted));
    world.until(2 * PATIENCE, |world| world.checks.coverage.continued == 1);
    world.metadata.apply(Command::Drain { node: world.member(survivor).node, force: true });
    world.note_decisions();
    world.until(2 * PATIENCE, |world| world.vbucket().replicas == [world.member(restarted).node]);
}

#[test]
fn opened_lineage_is_final_only_when_all_replicas_have_its_content() {
    let (mut world, paused) = with_paused_replica();
    world.restart_all_but(paused);
    world.until_continued_by(paused);
    let is_final = |world: &World, at: usize| {
        let shard = world.nodes[at].process.as_ref().unwrap().shard_of(VBUCKET);
        shard.final_lineage(VBUCKET) == Some(world.vbucket().lineage)
    };
    assert!(!(0..3).any(|at| is_final(&world, at)));
    world.until(PATIENCE, |world| (0..3).all(|at| is_final(world, at)));
    assert_eq!(world.vbucket().isr.len(), 3);
}

#[test]
fn older_copy_stays_until_a_second_node_has_the_best_one() {
    for swap in [false, true] {
        let mut world = World::at_rest(&Options { min_isr: 1, payload_bytes: 200_000, ..World::small(3).options });
        let [leader, one, other] = world.roles();
        let (best, older) = if swap { (one, other) } else { (other, one) };
        let log = |world: &World, at: usize| world.nodes[at].process.as_ref().unwrap().log(VBUCKET).unwrap().clone();
        let store = |world: &mut World| {
            let acked = world.checks.coverage.acked;
            world.push();
            world.until(PATIENCE, |world| world.checks.coverage.acked > acked);
        };
        store(&mut world);
        world.pause_node(older);
        while log(&world, best).start().0 < 10 {
            store(&mut world);
        }
        world.until(PATIENCE, |world| world.ends(best).1 == world.ends(leader).0);
        world.pause_node(best);
        world.until(PATIENCE, |world| world.vbucket().isr.len() == 1);
        world.kill_node(leader);
        world.start_node(leader);
        world.until(PATIENCE, |world| world.checks.coverage.lineages == 1);
        [best, older].into_iter().for_each(|at| world.resume_node(at));
        world.until(PATIENCE, |world| log(world, older).lineage() > Lineage(0));
        assert_eq!(log(&world, leader).end(), log(&world, best).end());
        world.until(PATIENCE, |world| world.unrest_of_nodes().is_none());
    }
}

#[test]
fn follower_with_the_hole_does_not_lead_without_the_moved_tail() {
    // With this `min_isr`, all replicas stay eligible during the handover.
    let mut world = World::at_rest(&Options { replicas: 5, min_isr: 3, narrow_nodes: 5, ..World::small(5).options });
    let leader = |world: &World| world.vbucket().leader.and_then(|leader| world.node_of(leader));
    let [lost @ .., one, other] = [0, 1, 2, 3, 4].map(|step| (leader(&world).unwrap() + step) % 5);
    let survivors = [one, other];
    let is_closed =
        |world: &World, at: usize| world.nodes[at].process.as_ref().unwrap().shard_of(VBUCKET).is_closed(VBUCKET);
    world.push();
    world.until(PATIENCE, |world| survivors.map(|at| world.ends(at)) == [(1, 1); 2]);
    // The survivors miss the commit of the second message, which is acknowledged.
    world.push();
    world.until(PATIENCE, |world| world.checks.coverage.acked == 2);
    assert_eq!(survivors.map(|at| world.ends(at)), [(2, 1); 2]);
    survivors.into_iter().for_each(|at| world.network.cut(Place::Node(lost[0]), Place::Node(at)));
    world.until(PATIENCE, |world| world.vbucket().isr.len() == 3);
    lost.into_iter().for_each(|at| world.kill_node(at));
    lost.into_iter().for_each(|at| world.start_node(at));
    world.until(PATIENCE, |world| world.checks.coverage.lineages == 1);
    world.until(PATIENCE, |world| survivors.iter().all(|at| is_closed(world, *at)));
    survivors.into_iter().for_each(|at| world.mend(Fault::CutWay(Place::Node(lost[0]), Place::Node(at))));
    world.until(PATIENCE, |world| world.checks.coverage.continued == 1);

    let opener = leader(&world).unwrap();
    let follower = one + other - opener;
    let (end, base) = world.ends(opener);
    assert_eq!(end, base + 1);
    // On a slow link, the tail arrives later than the hole.
    world.network.bytes_per_ms = 10;
    world.until(PATIENCE, |world| world.ends(follower).0 == base);
    world.network.cut(Place::Node(opener), Place::Node(follower));
    let paused = [opener, lost[0], lost[1], lost[2]];
    paused.into_iter().for_each(|at| world.pause_node(at));
    paused.into_iter().for_each(|at| _ = world.metadata.fence(world.member(at)));
    world.note_decisions();
    assert_eq!(leader(&world), Some(follower), "{:?}", world.vbucket());
    world.run_until(world.now().plus(5 * SILENCE));

    world.mend(Fault::CutWay(Place::Node(opener), Place::Node(follower)));
    paused.into_iter().for_each(|at| world.resume_node(at));
    world.until(2 * PATIENCE, |world| world.unrest_of_nodes().is_none());
    assert_eq!([0, 1, 2, 3, 4].map(|at| world.ends(at).0), [end; 5]);
}
