//! Accidents with a script. A seed varies their delays and random ids.

use std::time::Duration;

use crate::Report;
use crate::accidents::{install_staging, lose, restore_old_folder};
use crate::network::Cut;
use crate::operator::{install_elsewhere, restore};
use crate::rules::Outcome;
use crate::shape::Shape;
use crate::world::World;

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
    Case { name: "namesakes", shape: three, script: names_are_reused_during_a_partition },
    Case { name: "founder-cut-off", shape: three, script: founder_is_cut_off },
    Case {
        name: "silent-survivor",
        shape: || Shape { expect: 2, ..three() },
        script: majority_restarts_during_a_pause,
    },
    Case { name: "two-founders", shape: with_folders, script: two_founders_have_one_ancestor },
    Case { name: "stale-founder", shape: three, script: founder_does_not_know_the_newest_nodes },
    Case {
        name: "old-folder",
        shape: with_folders,
        script: |world| restore_old_folder(world, follower(world), &[], &[]),
    },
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

fn with_folders() -> Shape {
    Shape { has_folders: true, ..three() }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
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

fn names_are_reused_during_a_partition(world: &mut World) -> Outcome {
    let namesakes = ["n1", "n2"].map(|name| install_elsewhere(world, name));
    world.cut(&[0, namesakes[0], namesakes[1]], &[1, 2], Cut::Drop);
    world.pass(seconds(4))?;
    namesakes.into_iter().try_for_each(|at| world.start(at))?;
    world.pass(seconds(8))
}

fn founder_is_cut_off(world: &mut World) -> Outcome {
    lose(world, &[1, 2])?;
    world.until_logged(seconds(10), &["founding"])?;
    let moment = Duration::from_millis(rand::Rng::random_range(&mut world.rng, 0..40));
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
    restore_old_folder(world, 0, &[1, 2], &[1, 2])
}

/// The cluster grows while one node is cut off. Then the other first nodes restart, and reach only that node.
fn founder_does_not_know_the_newest_nodes(world: &mut World) -> Outcome {
    world.ledger.may_fork = true;
    let late = install_elsewhere(world, "late");
    world.cut(&[0], &[1, 2, late], Cut::Drop);
    world.pass(seconds(3))?;
    world.start(late)?;
    world.pass(seconds(6))?;
    world.heal();
    world.cut(&[late], &[0, 1, 2], Cut::Drop);
    lose(world, &[1, 2])?;
    world.pass(seconds(6))
}
