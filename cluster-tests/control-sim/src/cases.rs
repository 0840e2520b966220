//! Accidents with a script. A seed varies their delays and random ids.

use std::time::Duration;

use broky_ring::level::Level;
use broky_ring::member::Copies;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::Report;
use crate::accidents::{
    change_sides, copy_folder, give_false_word, grow_unseen, install_staging, keep_stalling, lose, lose_machine,
    replace_behind_a_cut, restart, restore_old_folder, return_to_copy, stop_all_and_return,
};
use crate::blocks::{block_at_random, block_for_long, block_in_turn};
use crate::clients::{cut_for_long, dismissing};
use crate::clocks::WallClocks;
use crate::network::{Block, Cut};
use crate::operator::{install_elsewhere, resolve_split, restore, say_gone};
use crate::rules::{Outcome, Rule, require};
use crate::shape::Shape;
use crate::world::{Deployment, World};

/// A scripted accident.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The name in `control-sim --case NAME`.
    pub name: &'static str,
    shape: fn() -> Shape,
    script: fn(&mut World) -> Outcome,
}

/// All scripted accidents.
pub const ALL: &[Case] = &[
    Case { name: "firewall", shape: three, script: majority_continues_behind_a_firewall_and_dies },
    Case { name: "staging", shape: three, script: |world| install_staging(world, 2) },
    Case { name: "namesakes", shape: three, script: |world| replace_behind_a_cut(world, &[0], &[1, 2]) },
    Case { name: "namesakes-meet", shape: three, script: namesakes_reach_the_majority_at_once },
    Case {
        name: "refused-namesake",
        shape: || Shape { copies: Copies::of(1), ..three() },
        script: namesake_of_the_only_holder_starts,
    },
    Case { name: "founder-cut-off", shape: three, script: founder_is_cut_off },
    Case {
        name: "silent-survivor",
        shape: || Shape { expect: 2, ..three() },
        script: majority_restarts_during_a_pause,
    },
    Case { name: "two-founders", shape: with_folders, script: two_founders_have_one_ancestor },
    Case {
        name: "consent-stop",
        shape: || Shape { has_folders: true, ..Shape::plain(5) },
        script: survivor_stops_before_it_has_joined,
    },
    Case {
        name: "consent-twice",
        shape: || Shape { has_folders: true, ..Shape::plain(5) },
        script: survivor_consents_again_after_it_has_followed,
    },
    Case { name: "stale-founder", shape: three, script: |world| grow_unseen(world, 0, &[1, 2]) },
    Case {
        name: "old-folder",
        shape: with_folders,
        script: |world| restore_old_folder(world, follower(world), &[], &[]),
    },
    Case { name: "first-node", shape: three, script: first_node_restarts_alone },
    Case { name: "false-word", shape: three, script: operator_is_wrong },
    Case { name: "abandoned-founder", shape: || Shape::plain(5), script: founding_is_due_on_an_abandoned_side },
    Case { name: "saved-side", shape: || Shape { copies: Copies::of(1), ..with_folders() }, script: change_sides },
    Case { name: "late-survivor", shape: || Shape { expect: 2, ..three() }, script: survivor_outsleeps_the_wait },
    Case {
        name: "late-pod",
        shape: || Shape { expect: 2, has_pods: true, ..three() },
        script: survivor_outsleeps_the_wait,
    },
    Case { name: "two-halves", shape: || Shape::plain(4), script: each_half_founds_a_cluster },
    Case { name: "moving-rival", shape: three, script: rival_moves_to_another_machine },
    Case { name: "unnamed-node", shape: || Shape { expect: 3, ..Shape::plain(4) }, script: fourth_node_is_in_no_join },
    Case { name: "two-seeds", shape: three, script: both_seeds_restart },
    Case { name: "late-name", shape: three, script: all_restart_while_a_name_is_missing },
    Case { name: "one-expects", shape: || Shape::plain(5), script: all_restart_and_one_may_found },
    Case { name: "lost-machines", shape: three, script: machines_are_lost },
    Case { name: "autoscaling", shape: || quick_to_evict(3), script: all_machines_are_replaced_under_new_names },
    Case { name: "long-cut", shape: || quick_to_evict(4), script: node_is_cut_off_until_it_has_left },
    Case {
        name: "long-stop",
        shape: || Shape { has_folders: true, ..quick_to_evict(4) },
        script: node_is_stopped_until_it_has_left,
    },
    Case { name: "founders-die", shape: || Shape::plain(5), script: founders_die },
    Case { name: "sick-leader", shape: three, script: raft_leader_keeps_stalling },
    Case { name: "sick-voter", shape: || Shape::plain(5), script: raft_leader_dies_beside_a_stalling_voter },
    Case {
        name: "minority",
        shape: || Shape::plain(5),
        script: |world| cut_for_long(world, &[0, 1], &[2, 3, 4], Cut::Drop),
    },
    Case { name: "cut-pair", shape: || Shape::plain(2), script: |world| cut_for_long(world, &[0], &[1], Cut::Drop) },
    Case {
        name: "minority-has-all",
        shape: || Shape { vbuckets: 2, copies: Copies { replicas: 1, min_isr: 1 }, ..Shape::plain(4) },
        script: all_holders_are_cut_off_together,
    },
    Case { name: "one-way", shape: three, script: node_only_receives_and_then_only_sends },
    Case { name: "leader-unheard", shape: three, script: node_loses_only_the_raft_leader },
    Case {
        name: "no-calls-in",
        shape: || with_many_vbuckets(3),
        script: |world| block_leader_and_follower(world, Block::CallsIn),
    },
    Case {
        name: "no-calls-out",
        shape: || with_many_vbuckets(3),
        script: |world| block_leader_and_follower(world, Block::CallsOut),
    },
    Case {
        name: "small-packets",
        shape: || with_many_vbuckets(3),
        script: |world| block_leader_and_follower(world, Block::LargePackets),
    },
    Case {
        name: "small-tls",
        shape: || with_many_vbuckets(3),
        script: |world| block_leader_and_follower(world, Block::LargePacketsOfTls),
    },
    Case { name: "two-rules", shape: || with_many_vbuckets(5), script: block_leader_and_follower_at_once },
    Case { name: "any-two-rules", shape: || with_many_vbuckets(5), script: |world| block_at_random(world, 2) },
    Case {
        name: "uncalled-leader",
        shape: || with_many_vbuckets(5),
        script: leader_cannot_be_called_beside_a_silent_node,
    },
    Case { name: "two-at-one", shape: || with_many_vbuckets(3), script: follower_can_only_send_small_calls },
    Case { name: "two-at-leader", shape: || with_many_vbuckets(3), script: leader_passes_only_small_calls_of_its_own },
    Case { name: "wrong-clock", shape: with_a_wrong_clock, script: all_restart_several_times },
    Case { name: "late-clock", shape: with_a_wrong_clock, script: third_node_starts_after_the_vote },
    Case { name: "last-machine", shape: with_folders, script: only_the_last_machine_returns },
];

impl Case {
    /// Forms a cluster, runs the script, and lets the operator restore the cluster.
    #[must_use]
    pub fn run(&self, seed: u64, is_verbose: bool) -> Report {
        let mut world = World::new(seed, (self.shape)(), is_verbose);
        let outcome = world.form().and_then(|()| (self.script)(&mut world)).and_then(|()| restore(&mut world));
        world.report(outcome)
    }
}

fn three() -> Shape {
    Shape::plain(3)
}

/// For about half of the seeds, one of the two holders has no vote. Their side then has a minority.
fn all_holders_are_cut_off_together(world: &mut World) -> Outcome {
    world.until(Duration::from_secs(3), |_| false)?;
    let is_holder =
        |at: &usize| world.process(*at).is_some_and(|it| it.me().is_some_and(|me| it.map().copies_at(me.node) > 0));
    let (holders, others): (Vec<_>, Vec<_>) = world.production().into_iter().partition(is_holder);
    cut_for_long(world, &holders, &others, Cut::Reset)
}

fn with_folders() -> Shape {
    Shape { has_folders: true, ..three() }
}

/// Each node leads a vbucket.
fn with_many_vbuckets(nodes: usize) -> Shape {
    Shape { vbuckets: 8, ..Shape::plain(nodes) }
}

fn quick_to_evict(nodes: usize) -> Shape {
    Shape { dead_after: seconds(1), ..Shape::plain(nodes) }
}

fn with_a_wrong_clock() -> Shape {
    Shape { clocks: WallClocks::OneWrong(0), ..with_folders() }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn raft_leader(world: &World) -> usize {
    let name = world.process(0).unwrap().status().raft.leader;
    world.seats.iter().position(|seat| Some(&seat.config.name) == name.as_ref()).unwrap()
}

/// A node that does not lead the raft group.
fn follower(world: &World) -> usize {
    let leader = world.process(0).unwrap().status().raft.leader;
    usize::from(leader.as_deref() == Some("n0"))
}

fn all_but(world: &World, at: usize) -> Vec<usize> {
    world.production().into_iter().filter(|other| *other != at).collect()
}

fn majority_continues_behind_a_firewall_and_dies(world: &mut World) -> Outcome {
    world.pass(seconds(2))?;
    let alone = follower(world);
    let others = all_but(world, alone);
    world.cut(&[alone], &others, Cut::Reset);
    world.pass(seconds(7))?;
    lose(world, &others)
}

fn node_only_receives_and_then_only_sends(world: &mut World) -> Outcome {
    for (from, to) in [(&[0][..], &[1, 2][..]), (&[1, 2], &[0])] {
        world.pass(seconds(3))?;
        world.cut_one_way(from, to, Cut::Drop);
        world.pass(seconds(5))?;
        let found = dismissing(world);
        require(found == [0].into(), Rule::MovesClients, || format!("the seats {found:?} send their clients away"))?;
        restore(world)?;
    }
    Ok(())
}

fn node_loses_only_the_raft_leader(world: &mut World) -> Outcome {
    world.pass(seconds(2))?;
    let leader = raft_leader(world);
    world.cut(&[follower(world)], &[leader], Cut::Drop);
    let has_dismissed = world.until(seconds(8), |world| !dismissing(world).is_empty())?;
    require(!has_dismissed, Rule::MovesClients, || format!("the seats {:?} send their clients away", dismissing(world)))
}

fn block_leader_and_follower(world: &mut World, block: Block) -> Outcome {
    let leader = raft_leader(world);
    block_for_long(world, &[(leader, block)])?;
    restore(world)?;
    block_for_long(world, &[(follower(world), block)])
}

fn block_leader_and_follower_at_once(world: &mut World) -> Outcome {
    let leader = raft_leader(world);
    let rules = [leader, follower(world)].map(|at| (at, *Block::ALL.choose(&mut world.rng).unwrap()));
    block_for_long(world, &rules)
}

/// The echoes to the second node time out, and must not delay those to the healthy nodes.
fn leader_cannot_be_called_beside_a_silent_node(world: &mut World) -> Outcome {
    block_in_turn(
        world,
        &[(raft_leader(world), Block::CallsIn), (follower(world), Block::LargePackets)],
        Duration::ZERO,
    )
}

/// Its large proposals and maps must not delay its heartbeats, which are its only prompt calls.
fn follower_can_only_send_small_calls(world: &mut World) -> Outcome {
    world.has_busy_links = true;
    world.has_large_proposals = true;
    let victim = follower(world);
    block_in_turn(world, &[(victim, Block::CallsIn), (victim, Block::LargePackets)], Duration::ZERO)
}

fn leader_passes_only_small_calls_of_its_own(world: &mut World) -> Outcome {
    let victim = raft_leader(world);
    let large = *[Block::LargePackets, Block::LargePacketsOfTls].choose(&mut world.rng).unwrap();
    block_for_long(world, &[(victim, Block::CallsIn), (victim, large)])
}

fn raft_leader_keeps_stalling(world: &mut World) -> Outcome {
    world.pass(seconds(2))?;
    let healthy = follower(world);
    let status = |world: &World| world.process(healthy).unwrap().status();
    let aside = |world: &World| status(world).nodes.into_iter().find(|node| node.is_aside).map(|node| node.name);
    let name = status(world).raft.leader;
    let sick = world.seats.iter().position(|seat| Some(&seat.config.name) == name.as_ref()).unwrap();
    keep_stalling(world, sick, 12)?;
    let leader = status(world).raft.leader;
    let has_stepped_aside = aside(world) == name && leader.is_some() && leader != name;
    require(has_stepped_aside, Rule::Returns, || {
        format!("{name:?} stalls, but {leader:?} leads, and {:?} is aside", aside(world))
    })?;
    let has_returned = world.until(seconds(25), |world| aside(world).is_none())?;
    require(has_returned, Rule::Returns, || format!("{name:?} stays aside"))
}

fn raft_leader_dies_beside_a_stalling_voter(world: &mut World) -> Outcome {
    world.pass(seconds(2))?;
    let sick = follower(world);
    keep_stalling(world, sick, 12)?;
    let name = world.process(sick).unwrap().status().raft.leader;
    let leader = world.seats.iter().position(|seat| Some(&seat.config.name) == name.as_ref()).unwrap();
    let healthy = all_but(world, sick).into_iter().find(|at| *at != leader).unwrap();
    world.pause(sick, seconds(2));
    world.kill(leader);
    let is_fenced = world.until(seconds(1), |world| {
        let map = world.process(healthy).unwrap().map();
        map.nodes().any(|(id, node)| Some(&node.name) == name.as_ref() && map.alive(id).is_none())
    })?;
    require(is_fenced, Rule::Returns, || format!("{name:?} counts as alive a second after its death"))
}

fn namesakes_reach_the_majority_at_once(world: &mut World) -> Outcome {
    let lineages = |world: &World| -> Vec<_> {
        world.process(0).unwrap().map().vbuckets().map(|(_, vbucket)| vbucket.lineage).collect()
    };
    let before = lineages(world);
    replace_behind_a_cut(world, &[0], &[1, 2])?;
    restore(world)?;
    require(lineages(world) == before, Rule::KeepsLastCopy, || "namesakes have replaced all copies".to_owned())
}

fn namesake_of_the_only_holder_starts(world: &mut World) -> Outcome {
    world.pass(seconds(3))?;
    let leader = world.process(0).unwrap().map().vbuckets().next().unwrap().1.leader;
    let holder = world.production().into_iter().find(|at| world.process(*at).unwrap().me() == leader).unwrap();
    let namesake = install_elsewhere(world, &world.seats[holder].config.name.clone());
    world.start(namesake)?;
    restore(world)?;
    require(world.process(holder).is_some(), Rule::KeepsLastCopy, || "the only holder has ended".to_owned())
}

fn founder_is_cut_off(world: &mut World) -> Outcome {
    lose(world, &[1, 2])?;
    world.until_logged(seconds(10), &["founding"])?;
    let moment = Duration::from_millis(world.rng.random_range(0..40));
    world.pass(moment)?;
    world.cut(&[0], &[1, 2], Cut::Drop);
    world.pass(seconds(15))
}

fn majority_restarts_during_a_pause(world: &mut World) -> Outcome {
    world.pause(0, seconds(3));
    lose(world, &[1, 2])?;
    world.pass(seconds(3))
}

fn two_founders_have_one_ancestor(world: &mut World) -> Outcome {
    restore_old_folder(world, 0, &[1, 2], &[1, 2])?;
    // This founder has exactly the state of the previous one.
    return_to_copy(world, 0, &[1, 2])
}

/// The survivor stops once when it has only consented, and once when it has followed.
fn survivor_stops_before_it_has_joined(world: &mut World) -> Outcome {
    for message in ["founding", "the cluster continues in another generation"] {
        world.pass(seconds(3))?;
        lose(world, &[2, 3, 4])?;
        let survivor = world.until_logged(seconds(20), &["a survivor founds the next generation"])?.unwrap();
        world.until_logged(seconds(5), &[message])?;
        world.stop_and_save(survivor);
        world.pass(seconds(3))?;
        world.start(survivor)?;
        await_whole(world)?;
    }
    Ok(())
}

/// A misled founder asks a survivor that has followed a generation, but has no log of it. That second founding fails.
fn survivor_consents_again_after_it_has_followed(world: &mut World) -> Outcome {
    let consent = ["a survivor founds the next generation"];
    let others = [2, 3, 4];
    world.pass(seconds(3))?;
    others.iter().for_each(|at| world.wipe(*at));
    // The copies have the final logs of the first generation, so the same node founds both times.
    world.pass(seconds(5))?;
    let folders = [0, 1].map(|at| world.seats[at].config.data_dir.clone().unwrap());
    folders.iter().for_each(|folder| copy_folder(folder, &folder.with_extension("copy")));
    restart(world, &others)?;
    let survivor = world.until_logged(seconds(20), &consent)?.unwrap();
    let founder = 1 - survivor;
    let former = world.process(survivor).unwrap().map().ancestry().id();
    while world.process(survivor).unwrap().map().ancestry().id() == former {
        world.until_logged(seconds(5), &["the cluster continues in another generation"])?.unwrap();
    }
    world.stop_and_save(survivor);
    world.pass(seconds(10))?;

    world.wipe(founder);
    copy_folder(&folders[founder].with_extension("copy"), &folders[founder]);
    world.cut(&[0, 1], &others, Cut::Drop);
    restart(world, &[0, 1])?;
    world.pass(seconds(10))?;
    others.iter().for_each(|at| say_gone(world, founder, &world.seats[*at].config.name.clone()));
    let asked = world.until_logged(seconds(20), &consent)?;
    require(asked == Some(survivor), Rule::Returns, || "no founder asks the survivor again".to_owned())?;
    world.wipe(founder);
    world.pass(Duration::from_millis(100))?;

    world.stop_and_save(survivor);
    world.heal();
    restart(world, &[0, 1])?;
    await_whole(world)
}

/// The first node has no `--join`, as after growing from one node. It restarts, misses the calls of its cluster, and founds
/// a second one.
fn first_node_restarts_alone(world: &mut World) -> Outcome {
    let join = std::mem::take(&mut world.seats[0].config.join);
    world.seats[0].config.expect = None;
    world.seats[0].config.awaits_call = false;
    restart(world, &[0])?;
    world.seats[0].config.join = join;
    await_split(world)
}

fn operator_is_wrong(world: &mut World) -> Outcome {
    give_false_word(world, &[0], &[1, 2])?;
    world.heal();
    await_split(world)
}

/// The smaller side of a split awaits a node. The word that this node is gone comes just after the operator has given up that side.
fn founding_is_due_on_an_abandoned_side(world: &mut World) -> Outcome {
    world.pass(seconds(3))?;
    give_false_word(world, &[0, 1], &[2, 3, 4])?;
    world.heal();
    await_split(world)?;
    world.kill(1);
    let awaits = world.until(seconds(10), |world| world.process(0).unwrap().status().awaited_voters == ["n1"])?;
    require(awaits && resolve_split(world)?, Rule::OneCluster, || "no split awaits n1".to_owned())?;
    world.pass(Duration::from_millis(80))?;
    say_gone(world, 0, "n1");
    world.pass(seconds(1))
}

fn survivor_outsleeps_the_wait(world: &mut World) -> Outcome {
    world.pause(0, seconds(40));
    lose(world, &[1, 2])?;
    world.pass(seconds(40))?;
    await_split(world)
}

/// The cluster has grown to twice its `--expect`.
fn each_half_founds_a_cluster(world: &mut World) -> Outcome {
    world.seats.iter_mut().for_each(|seat| seat.config.expect = Some(2));
    world.cut(&[0, 1], &[2, 3], Cut::Reset);
    lose(world, &world.production())?;
    world.pass(seconds(15))?;
    world.heal();
    // In quiet mode, a node looks for rivals once a minute.
    world.until(seconds(65), |world| world.processes().any(|process| !process.status().split.is_empty()))?;
    await_split(world)
}

/// The second cluster replaces its only process at an address that the first one knows.
fn rival_moves_to_another_machine(world: &mut World) -> Outcome {
    world.seats[0].config.join.clear();
    world.seats[0].config.expect = None;
    world.seats[0].config.awaits_call = false;
    lose(world, &[0])?;
    await_split(world)?;
    let hub = vec![world.seats[0].config.addresses.peer.clone()];
    let other = install_elsewhere(world, "g0");
    world.seats[other].config.join = hub;
    world.start(other)?;
    world.pass(seconds(5))?;
    world.kill(0);
    world.update_joins(Deployment::Production);
    world.pass(seconds(10))?;
    await_split(world)
}

/// Waits until each node reports a split.
fn await_split(world: &mut World) -> Outcome {
    let is_reported = world.until(seconds(10), |world| world.processes().all(|it| it.status().split.len() == 2))?;
    require(is_reported, Rule::OneCluster, || "a node reports no split".to_owned())
}

fn fourth_node_is_in_no_join(world: &mut World) -> Outcome {
    world.seats.iter_mut().for_each(|seat| seat.config.join.truncate(3));
    world.pause(0, seconds(5));
    lose(world, &[1, 2, 3])?;
    world.pass(seconds(5))
}

fn both_seeds_restart(world: &mut World) -> Outcome {
    let names = [0, 1].map(|at| format!("seed{at}.example:7401"));
    names.iter().zip(&world.seats).for_each(|(name, seat)| world.network.set_name(name.clone(), seat.machine));
    world.seats.iter_mut().for_each(|seat| seat.config.join = names.to_vec());
    lose(world, &[0, 1])
}

/// As in the chart: one name leads to any node, and DNS has cached that the name for all nodes is missing.
fn all_restart_while_a_name_is_missing(world: &mut World) -> Outcome {
    let names = ["any.example:7401", "all.example:7401"].map(str::to_owned);
    world.network.set_name(names[0].clone(), world.seats[0].machine);
    world.seats.iter_mut().for_each(|seat| seat.config.join = names.to_vec());
    lose(world, &world.production())?;
    require(world.until(seconds(10), World::is_whole)?, Rule::Returns, || "the nodes wait for the name".to_owned())
}

fn all_restart_and_one_may_found(world: &mut World) -> Outcome {
    world.seats.iter_mut().skip(1).for_each(|seat| seat.config.expect = None);
    lose(world, &world.production())
}

fn machines_are_lost(world: &mut World) -> Outcome {
    [1, 2].into_iter().for_each(|at| lose_machine(world, at));
    Ok(())
}

/// A new cluster raises its level after the first heartbeats, and no node leaves before that.
fn await_level(world: &mut World) -> Outcome {
    world.until(seconds(5), |world| world.processes().all(|process| process.map().level() == Level::CURRENT)).map(drop)
}

/// Waits until the node at `at` has left, by the maps of all other running nodes.
fn await_departure(world: &mut World, at: usize) -> Outcome {
    let name = world.seats[at].config.name.clone();
    let has_left = world.until(seconds(20), |world| {
        let mut others = all_but(world, at).into_iter().filter_map(|other| world.process(other));
        others.all(|process| process.map().departed().any(|(_, node)| node.name == name))
    })?;
    require(has_left, Rule::Returns, || format!("{name} does not leave"))
}

fn await_whole(world: &mut World) -> Outcome {
    require(world.until(seconds(20), World::is_whole)?, Rule::Returns, || "the cluster needs an operator".to_owned())
}

/// Afterwards, a majority is lost.
fn all_machines_are_replaced_under_new_names(world: &mut World) -> Outcome {
    await_level(world)?;
    for old in world.production() {
        world.kill(old);
        world.seats[old].is_retired = true;
        let new = install_elsewhere(world, &format!("new{old}"));
        world.start(new)?;
        await_departure(world, old)?;
    }
    lose(world, &world.production()[1..])?;
    await_whole(world)
}

/// Before the second return, the other nodes lose their majority.
fn node_is_cut_off_until_it_has_left(world: &mut World) -> Outcome {
    await_level(world)?;
    for lost in [0, 2] {
        let absent = world.rng.random_range(0..4);
        let others = all_but(world, absent);
        world.cut(&[absent], &others, Cut::Drop);
        await_departure(world, absent)?;
        lose(world, &others[..lost])?;
        world.pass(seconds(4))?;
        world.heal();
        await_whole(world)?;
    }
    Ok(())
}

/// The node has a saved file. Before its second return, the other nodes lose their majority.
fn node_is_stopped_until_it_has_left(world: &mut World) -> Outcome {
    await_level(world)?;
    for lost in [0, 2] {
        let absent = world.rng.random_range(0..4);
        world.stop_and_save(absent);
        await_departure(world, absent)?;
        lose(world, &all_but(world, absent)[..lost])?;
        world.pass(seconds(4))?;
        world.start(absent)?;
        await_whole(world)?;
    }
    Ok(())
}

/// The wrong wall clock changes at each start.
fn all_restart_several_times(world: &mut World) -> Outcome {
    [0, 3, 0].into_iter().try_for_each(|hours| {
        stop_all_and_return(world, &[0, 1, 2], Duration::from_hours(hours))?;
        restore(world)
    })
}

/// Two nodes disagree on the length of a stop, and give leases before the third one starts.
fn third_node_starts_after_the_vote(world: &mut World) -> Outcome {
    world.stop_and_save(2);
    world.pass(seconds(3))?;
    [0, 1].into_iter().for_each(|at| world.stop_and_save(at));
    world.sleep(Duration::from_hours(3));
    restart(world, &[0, 1])?;
    world.process(0).unwrap().set_wall_clock(Duration::ZERO);
    let serves = world.until(seconds(20), |world| world.processes().any(|it| it.copies.lead_ns.is_some()))?;
    require(serves, Rule::Returns, || "two of three nodes do not serve".to_owned())?;
    restore(world)?;
    world.pass(seconds(2))
}

fn only_the_last_machine_returns(world: &mut World) -> Outcome {
    [0, 1, 2].into_iter().for_each(|at| world.stop_and_save(at));
    world.sleep(Duration::from_hours(2));
    [0, 1].into_iter().for_each(|at| lose_machine(world, at));
    world.start(2)
}

/// Three of five founders die when they have promised.
fn founders_die(world: &mut World) -> Outcome {
    lose(world, &world.production())?;
    world.until_logged(seconds(10), &["founding"])?;
    let moment = Duration::from_millis(world.rng.random_range(0..30));
    world.pass(moment)?;
    lose(world, &[0, 1, 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each case is a test of its own, so that they run side by side.
    macro_rules! passes {
        ($($test:ident: $name:literal,)*) => {
            $(#[test]
            fn $test() {
                let violation = ALL.iter().find(|case| case.name == $name).unwrap().run(1, false).violation;
                assert!(violation.is_none(), "scripts/control-sim --case {} --seeds 1 --verbose: {violation:?}", $name);
            })*

            #[test]
            fn each_case_has_a_test() {
                assert_eq!(ALL.iter().map(|case| case.name).collect::<Vec<_>>(), [$($name),*]);
            }
        };
    }

    passes! {
        loss_behind_a_firewall_is_reported: "firewall",
        staging_at_a_reused_address_harms_no_node: "staging",
        reused_names_found_no_second_cluster: "namesakes",
        namesakes_wait_for_the_copies_and_votes_of_the_running_nodes: "namesakes-meet",
        namesake_of_the_only_holder_needs_another_name: "refused-namesake",
        cluster_returns_when_its_founder_was_cut_off: "founder-cut-off",
        restarted_majority_waits_for_a_silent_survivor: "silent-survivor",
        two_founders_with_one_ancestor_use_different_numbers: "two-founders",
        consent_outlasts_a_planned_stop: "consent-stop",
        second_consent_keeps_the_followed_generation: "consent-twice",
        node_that_a_founder_does_not_know_keeps_its_copies: "stale-founder",
        directory_that_goes_back_harms_no_leader: "old-folder",
        second_cluster_of_a_first_node_is_a_split: "first-node",
        false_word_leads_to_a_split_that_keeps_the_data: "false-word",
        abandoned_process_founds_no_further_generation: "abandoned-founder",
        saved_file_of_another_side_inherits_no_place: "saved-side",
        survivor_that_appears_after_the_wait_is_a_split: "late-survivor",
        silence_at_the_former_addresses_of_pods_hides_no_split: "late-pod",
        clusters_without_a_common_node_are_a_split: "two-halves",
        report_of_a_split_outlasts_the_process_that_revealed_it: "moving-rival",
        node_outside_join_does_not_stand_in_for_a_silent_one: "unnamed-node",
        seeds_return_when_join_spells_their_addresses_differently: "two-seeds",
        name_that_dns_does_not_know_yet_delays_no_founding: "late-name",
        only_node_with_expect_founds_the_cluster: "one-expects",
        survivor_continues_on_the_word_that_machines_are_gone: "lost-machines",
        replaced_machines_delay_no_later_founding: "autoscaling",
        process_that_was_cut_off_for_long_returns_by_itself: "long-cut",
        node_that_was_off_for_long_returns_with_its_saved_file: "long-stop",
        promise_ends_when_its_founding_has_no_majority: "founders-die",
        stalling_raft_leader_steps_aside_and_returns: "sick-leader",
        failover_does_not_wait_for_a_voter_that_is_aside: "sick-voter",
        only_the_minority_sends_its_clients_away: "minority",
        both_nodes_of_a_cut_pair_answer_their_clients: "cut-pair",
        minority_with_all_copies_keeps_its_clients: "minority-has-all",
        cut_in_one_direction_sends_clients_away: "one-way",
        loss_of_only_the_raft_leader_sends_no_client_away: "leader-unheard",
        others_continue_without_a_node_that_cannot_be_called: "no-calls-in",
        others_continue_without_a_node_that_cannot_call: "no-calls-out",
        others_continue_without_a_node_that_loses_large_packets: "small-packets",
        others_continue_without_a_node_that_loses_the_handshakes_of_tls: "small-tls",
        others_continue_under_rules_at_the_raft_leader_and_a_follower: "two-rules",
        others_continue_under_any_two_rules: "any-two-rules",
        leader_that_cannot_be_called_fences_no_healthy_node: "uncalled-leader",
        others_continue_without_a_node_that_can_only_send_small_calls: "two-at-one",
        leader_that_hears_only_raft_fences_itself: "two-at-leader",
        one_wrong_clock_does_not_measure_a_stop: "wrong-clock",
        late_vote_ends_no_lease: "late-clock",
        last_machine_loads_its_file_after_hours: "last-machine",
    }
}
