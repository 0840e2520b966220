//! A rule at one node that lets some of its traffic pass. The other nodes must continue without that node.

use std::sync::Arc;
use std::time::Duration;

use broky_control::{DataLink, NoAnswer};
use broky_net::http2::Traffic;
use broky_proto::id::Member;
use broky_ring::command::Command;
use rand::RngExt as _;

use crate::network::Block;
use crate::process::Process;
use crate::rules::{Outcome, Rule, require};
use crate::world::World;

/// The other nodes commit again within this time.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The voters have settled after this time without an accident.
const CALM: Duration = Duration::from_secs(3);
/// Leaders retry their links in the ticks of this first part of each second.
const RETRY_SHARE_MS: u32 = 64;

/// Blocks one node of a calm cluster. Each vbucket must get a leader that clients can reach, and no other node may be fenced.
pub(crate) fn block_for_long(world: &mut World, victim: usize, block: Block) -> Outcome {
    if world.until(CALM, |world| !world.is_whole())? {
        return Ok(());
    }
    let others: Vec<usize> = world.production().into_iter().filter(|at| *at != victim).collect();
    let status = world.process(victim).unwrap().status();
    let is_running = |name: &String| others.iter().any(|at| world.seats[*at].config.name == *name);
    if 2 * status.raft.voters.iter().filter(|name| is_running(name)).count() <= status.raft.voters.len() {
        return Ok(());
    }
    let is_leader = status.raft.leader.as_ref() == Some(&world.seats[victim].config.name);
    world.reach(format!("a rule blocks {block:?}, at the raft leader: {is_leader}"));
    world.say(&format!("a rule blocks {block:?} at {}", world.seats[victim].config.name));
    world.has_busy_links = world.rng.random();
    world.network.block(world.seats[victim].machine, block);
    let has_resumed = world.until(WAIT_MAX, |world| serves_without(world, victim, &others))?;
    require(has_resumed, Rule::CommitsAgain, || format!("a rule against {block:?} at seat {victim} stops the others"))?;
    let mut returns = 0;
    let mut was_alive = true;
    let has_fenced = world.until(WAIT_MAX, |world| {
        let is_alive = world.process(others[0]).unwrap().map().is_alive(world.process(victim).unwrap().me().unwrap());
        returns += usize::from(is_alive && !was_alive);
        was_alive = is_alive;
        has_fenced_any(world, &others)
    })?;
    require(returns == 0, Rule::CommitsAgain, || format!("seat {victim} returns {returns} times under its rule"))?;
    require(!has_fenced, Rule::CommitsAgain, || format!("a rule against {block:?} at seat {victim} fences another"))?;
    let still_serves = world.until(CALM, |world| serves_without(world, victim, &others))?;
    require(still_serves, Rule::CommitsAgain, || {
        format!("a rule against {block:?} at seat {victim} stops the others again")
    })?;
    world.heal();
    Ok(())
}

fn serves_without(world: &World, victim: usize, others: &[usize]) -> bool {
    let victim = world.process(victim).unwrap().me().unwrap();
    others.iter().all(|at| {
        let map = world.process(*at).unwrap().map();
        map.vbuckets().all(|(id, vbucket)| {
            let has_enough_copies = vbucket.replicas.iter().filter(|node| **node != victim.node).count() >= 2;
            !has_enough_copies || vbucket.leader != Some(victim) && world.is_written(&map, id)
        })
    })
}

fn has_fenced_any(world: &World, seats: &[usize]) -> bool {
    seats.iter().filter_map(|at| world.process(*at)).any(|process| !process.map().is_alive(process.me().unwrap()))
}

impl World {
    /// Simulates the replication links under a rule.
    pub(crate) fn run_blocked_links(&mut self) {
        if !self.network.has_blocks() {
            return;
        }
        for at in 0..self.seats.len() {
            let Some(process) = self.process(at) else { continue };
            let links = if self.has_busy_links { self.carry_small_frames(process) } else { Vec::new() };
            if self.now().subsec_millis() < RETRY_SHARE_MS {
                self.report_broken_links(process);
            }
            self.seats[at].process.as_mut().unwrap().copies.links = links;
        }
    }

    /// Small frames still pass on the links that one side can dial. They count as signs of life.
    fn carry_small_frames(&self, process: &Process) -> Vec<Arc<DataLink>> {
        let map = process.map();
        let is_linked = |member: &Member| map.is_alive(*member) && Some(*member) != process.me();
        let peers = self.processes().filter_map(Process::me).filter(is_linked);
        process.inside(|control| peers.map(|peer| control.dialler().data_links.add(peer, Traffic::new(0))).collect())
    }

    /// A leader reports the followers that it does not reach. It offers to resign where it reaches none.
    /// Each process reports the failed pushes that it forwards.
    fn report_broken_links(&self, process: &Process) {
        let Some(me) = process.me() else { return };
        let is_unreached = |other: &&Process| !self.network.connects(process.machine, other.machine);
        let unreached: Vec<Member> = self.processes().filter(is_unreached).filter_map(Process::me).collect();
        let map = process.map();
        if map.vbuckets().any(|(_, vbucket)| vbucket.leader.is_some_and(|leader| unreached.contains(&leader))) {
            process.inside(|control| control.note_failed_call());
        }
        for (id, vbucket) in map.vbuckets().filter(|(_, vbucket)| vbucket.leader == Some(me)) {
            let missing: Vec<Member> = vbucket.isr.iter().copied().filter(|it| unreached.contains(it)).collect();
            for follower in &missing {
                process.inside(|control| control.report_unreachable(*follower, NoAnswer::Silent));
            }
            if !missing.is_empty() && missing.len() + 1 == vbucket.isr.len() {
                process.propose(Command::Resign { leader: me, vbuckets: vec![(id, vbucket.epoch)] });
            }
        }
    }
}
