//! Runs the real control plane, with the real openraft, under seeded accidents in virtual time.
//!
//! Each process has a tokio runtime with a paused clock, and gets its connections, random numbers and wall clock from the
//! simulation (`broky_control::host`). Data directories are real folders. The data plane is a stand-in ([`load`]), because the
//! other simulator runs the real one.
//!
//! A run has three phases: the cluster forms, [`accidents`] happen, and an [`operator`] follows the status until the cluster is
//! back. [`rules`] are checked all the time. The [`cases`] are runs with a script instead of random accidents.

#![deny(missing_docs)]
#![expect(clippy::print_stderr, reason = "test tools write to their terminal")]
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "for tests: a failure here fails the test")]

mod accidents;
mod blocks;
pub mod cases;
mod clients;
mod clocks;
mod forks;
mod journal;
mod load;
mod network;
mod operator;
mod process;
mod rules;
mod saved;
mod shape;
mod world;

use std::collections::BTreeMap;

pub use rules::{Rule, Violation};

use self::shape::Shape;
use self::world::World;

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The first broken rule.
    pub violation: Option<Violation>,
    /// How often the run has reached each situation.
    pub situations: BTreeMap<String, u64>,
    /// The number of raft groups that have replaced a lost one.
    pub refoundings: u64,
    /// A checksum of all events and their times.
    pub digest: u32,
}

/// Runs one seed with random accidents. With `is_verbose`, prints the accidents and the logs of all processes.
#[must_use]
pub fn run_seed(seed: u64, is_verbose: bool) -> Report {
    let mut world = World::new(seed, Shape::draw(seed), is_verbose);
    let outcome =
        world.form().and_then(|()| accidents::suffer(&mut world)).and_then(|()| operator::restore(&mut world));
    world.report(outcome)
}
