//! An operator who knows only the status of the running nodes, the last words of ended ones, and which machines are gone for good.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use broky_ring::state::UsedNumbers;
use rand::seq::IndexedRandom as _;

use crate::accidents::install_new_node;
use crate::forks::Generation;
use crate::process::Process;
use crate::rules::{Outcome, Rule, Violation, require};
use crate::world::{Deployment, World};

/// The pause between two looks at the status.
const LOOK: Duration = Duration::from_secs(2);
const LOOKS_MAX: usize = 45;

/// Repairs the network, and then follows the status until the cluster is whole.
pub(crate) fn restore(world: &mut World) -> Outcome {
    world.heal();
    for look in 0..LOOKS_MAX {
        world.ledger.refused_namesakes.clear();
        if world.until(LOOK, World::is_whole)? {
            return check_above_abandoned(world);
        }
        if resolve_split(world)? {
            // With `--expect`, the given-up nodes can found their own cluster again and again.
            if look >= LOOKS_MAX / 2 {
                join_kept_side(world);
            }
            continue;
        }
        stop_namesakes(world);
        rename_refused(world)?;
        correct_joins(world)?;
        if look == LOOKS_MAX / 2 {
            introduce_strangers(world)?;
        }
        name_lost_machines(world);
        for name in missing_nodes(world) {
            start_again(world, &name)?;
        }
    }
    let describe = |at: usize| {
        let status = world.process(at).map(|process| (process.status().waiting_for, process.map().version().0));
        format!("{}: {status:?}", world.seats[at].config.name)
    };
    Err(Violation::new(Rule::Returns, world.production().into_iter().map(describe).collect::<Vec<_>>().join("; ")))
}

fn check_above_abandoned(world: &mut World) -> Outcome {
    let used = world.ledger.abandoned_numbers;
    let is_above =
        |world: &World| world.is_whole() && used.are_below(&world.process(world.production()[0]).unwrap().map());
    let has_risen = is_above(world) || world.until(10 * LOOK, is_above)?;
    require(has_risen, Rule::UniqueNumbers, || format!("the kept side of a split stays below {used:?}"))
}

/// Keeps the side that decides and has the most nodes, if a status reports a split. Returns whether one does.
pub(crate) fn resolve_split(world: &mut World) -> Result<bool, Violation> {
    let reporting = world.production().into_iter().filter_map(|at| Some((at, world.process(at)?.status().split)));
    let reporting: Vec<_> =
        reporting.filter(|(at, sides)| !sides.is_empty() && !world.process(*at).unwrap().is_paused()).collect();
    let Some((at, sides)) = reporting.choose(&mut world.rng) else { return Ok(false) };
    let has_staging = world.seats.iter().any(|seat| seat.deployment == Deployment::Staging);
    if has_staging && !world.shape.has_names && sides.iter().any(|side| side.is_other_cluster) {
        // The status warns of another deployment with a node's name and address. The report ends when that node runs elsewhere.
        return Ok(false);
    }
    let generations: Vec<_> = sides.iter().map(|side| Generation(side.generation.clone())).collect();
    let is_earned = |one| generations.iter().any(|other| world.ledger.forks.allows(one, other));
    require(generations.iter().all(is_earned), Rule::OneCluster, || format!("a split: {sides:?}"))?;
    let kept = sides.iter().max_by_key(|side| (side.has_leader, side.nodes.len())).unwrap().generation.clone();
    world.say(&format!("the operator keeps {kept}"));
    world.reach(format!(
        "split: {} sides, {} decide",
        sides.len(),
        sides.iter().filter(|side| side.has_leader).count()
    ));
    world.ledger.abandoned.extend(sides.iter().map(|side| side.generation.clone()).filter(|it| *it != kept));
    world.process(*at).unwrap().resolve(kept);
    Ok(true)
}

/// Puts the addresses of all nodes into `--join`, as the last words of a given-up node ask.
fn join_kept_side(world: &mut World) {
    let seats = world.production();
    let present: Vec<String> = seats.iter().map(|at| world.seats[*at].config.addresses.peer.clone()).collect();
    seats.into_iter().for_each(|at| world.seats[at].config.join.clone_from(&present));
    world.reach("the operator joins a given-up side to the kept one");
}

/// Stops the older of two processes with one name, when a status says that names must differ, or when it is in no cluster.
/// A dead one does not start again. Nor does one whose cluster cannot learn of the namesake.
fn stop_namesakes(world: &mut World) {
    let complains = |process: &Process| process.status().waiting_for.is_some_and(|it| it.contains("names must differ"));
    let is_asked = world.processes().any(complains);
    for at in world.production() {
        let name = &world.seats[at].config.name;
        let mut namesakes = world.production().into_iter().filter(|other| world.seats[*other].config.name == *name);
        let Some(newer) = namesakes.rfind(|other| *other > at) else { continue };
        let is_outside = world.process(at).is_none_or(|process| process.me().is_none());
        let is_stranger = !is_outside && are_strangers(world, at, newer);
        if is_stranger && world.process(at).is_some_and(|it| world.ledger.abandoned_numbers.are_below(&it.map())) {
            // The kept side of a split has risen, and now yields to a third cluster, which never saw that split.
            world.ledger.abandoned_numbers = UsedNumbers::default();
        }
        if is_asked || is_outside || is_stranger {
            world.kill(at);
            world.seats[at].is_retired = true;
        }
    }
}

/// Installs a node anew under another name, when the cluster refuses it because its namesake has the only copy of some data.
fn rename_refused(world: &mut World) -> Outcome {
    for at in std::mem::take(&mut world.ledger.refused_namesakes) {
        let is_registered = |at: usize| world.process(at).is_some_and(|process| process.me().is_some());
        let has_name = |other: &usize| world.seats[*other].config.name == world.seats[at].config.name;
        let is_taken = world.production().into_iter().filter(has_name).any(is_registered);
        if is_taken && !is_registered(at) && !world.seats[at].is_retired {
            world.reach("the operator renames a refused namesake");
            world.kill(at);
            world.seats[at].is_retired = true;
            let renamed = install_new_node(world);
            world.start(renamed)?;
        }
    }
    Ok(())
}

/// Whether two processes are in different clusters, and no node of either has an address of the other. No status can report that.
fn are_strangers(world: &World, one: usize, other: usize) -> bool {
    let cluster_of = |at: usize| world.process(at).filter(|it| it.me().is_some()).map(|it| it.map().cluster());
    let side = |of: usize| world.production().into_iter().filter(move |at| cluster_of(*at) == cluster_of(of));
    let may_find = |from: usize, to: usize| {
        let process = world.process(from).unwrap();
        let mut known = process.status().nodes.into_iter().map(|node| node.peer).chain(process.join.iter().cloned());
        known.any(|address| address == world.seats[to].config.addresses.peer || address.parse::<SocketAddr>().is_err())
    };
    cluster_of(one).zip(cluster_of(other)).is_some_and(|(ours, theirs)| ours != theirs)
        && !side(one).any(|ours| side(other).any(|theirs| may_find(ours, theirs) || may_find(theirs, ours)))
}

/// Restarts one node with the addresses of all nodes, if `--expect` has let it stay in a cluster that the others cannot find.
/// Each status then lacks nodes that are running.
fn introduce_strangers(world: &mut World) -> Outcome {
    let seats = world.production();
    let strangers = |at: &usize| seats.iter().filter(|other| are_strangers(world, *at, **other)).count();
    let Some(at) = seats.iter().copied().filter(|at| strangers(at) > 0).max_by_key(strangers) else { return Ok(()) };
    world.seats[at].config.join = seats.iter().map(|at| world.seats[*at].config.addresses.peer.clone()).collect();
    world.reach("the operator introduces two clusters");
    world.ledger.introduced = Some(at);
    world.kill(at);
    world.start(at)
}

/// Restarts a node that is in no cluster with the addresses of all nodes, when its status says that `--join` lacks one, or when
/// `--join` has only former addresses.
fn correct_joins(world: &mut World) -> Outcome {
    let seats = world.production().into_iter().map(|at| &world.seats[at]);
    let present: Vec<String> = seats.map(|seat| seat.config.addresses.peer.clone()).collect();
    for at in world.production() {
        let Some(process) = world.process(at).filter(|process| process.me().is_none()) else { continue };
        let reason = process.status().waiting_for.unwrap_or_default();
        let is_former = |address: &String| !present.contains(address) && reason.contains(address);
        let join = &process.join;
        if reason.contains("which --join does not name") || !join.is_empty() && join.iter().all(is_former) {
            world.seats[at].config.join.clone_from(&present);
            world.reach("the operator corrects --join");
            world.kill(at);
            world.start(at)?;
        }
    }
    Ok(())
}

/// Says `broky gone` for each awaited node whose process is certainly gone from its address.
pub(crate) fn name_lost_machines(world: &mut World) {
    for at in world.production() {
        let Some(status) = world.process(at).filter(|process| !process.is_paused()).map(Process::status) else {
            continue;
        };
        for name in &status.awaited_voters {
            let known = status.nodes.iter().find(|node| node.name == *name).map(|node| &node.peer);
            let mut seats = world.production().into_iter().map(|at| &world.seats[at].config);
            if !seats.any(|config| config.name == *name && known.is_none_or(|peer| *peer == config.addresses.peer)) {
                say_gone(world, at, name);
            }
        }
    }
}

pub(crate) fn say_gone(world: &mut World, at: usize, name: &str) {
    let Some(process) = world.process(at) else { return };
    let map = process.map();
    let is_taken = process.inside(|control| control.note_gone(name)).is_ok();
    let mut seats = world.production().into_iter().map(|at| &world.seats[at]);
    if is_taken && seats.any(|seat| seat.config.name == name && seat.cluster() == Some(map.cluster())) {
        world.ledger.forks.note_misled(map.ancestry().id());
    }
}

/// The nodes that a status asks for.
fn missing_nodes(world: &World) -> BTreeSet<String> {
    let all = || {
        let seats = world.seats.iter().filter(|seat| seat.deployment == Deployment::Production);
        seats.map(|seat| seat.config.name.clone())
    };
    let statuses: Vec<_> = world.production().into_iter().filter_map(|at| Some(world.process(at)?.status())).collect();
    if statuses.iter().all(|status| status.vbuckets == 0) {
        return all().collect();
    }
    let mut missing = BTreeSet::new();
    for status in statuses {
        missing.extend(
            status.nodes.iter().filter(|node| node.liveness != "unknown" && !node.is_alive()).map(|it| it.name.clone()),
        );
        if status.is_current {
            missing.extend(all().filter(|name| status.nodes.iter().all(|node| node.name != *name)));
        }
        missing.extend(status.awaited_voters);
    }
    missing
}

/// Starts a node on its machine, or on a new one if that machine is gone.
fn start_again(world: &mut World, name: &str) -> Outcome {
    let seats: Vec<usize> = world.production().into_iter().filter(|at| world.seats[*at].config.name == name).collect();
    if seats.iter().any(|at| world.process(*at).is_some()) {
        return Ok(());
    }
    let at = seats.last().copied().unwrap_or_else(|| install_elsewhere(world, name));
    world.start(at)
}

/// Installs a node with this name on a new machine. Returns its seat.
pub(crate) fn install_elsewhere(world: &mut World, name: &str) -> usize {
    let machine = world.new_machine();
    let at = world.install(Deployment::Production, name.to_owned(), machine);
    world.update_joins(Deployment::Production);
    at
}
