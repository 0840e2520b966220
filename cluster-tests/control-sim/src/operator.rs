//! An operator who knows only the status of the running nodes, and which machines are gone for good.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::rules::{Outcome, Rule, Violation};
use crate::world::{Deployment, World};

/// The pause between two looks at the status.
const LOOK: Duration = Duration::from_secs(2);
const LOOKS_MAX: usize = 45;

/// Repairs the network, and then follows the status until the cluster is whole.
pub(crate) fn restore(world: &mut World) -> Outcome {
    world.heal();
    for _ in 0..LOOKS_MAX {
        if world.until(LOOK, World::is_whole)? {
            return Ok(());
        }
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
