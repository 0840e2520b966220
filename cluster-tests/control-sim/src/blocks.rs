//! Rules at one or two nodes that let some of their traffic pass. The other nodes must continue without these nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broky_control::{DataLink, NoAnswer};
use broky_net::http2::Traffic;
use broky_proto::id::{Epoch, Member, NodeId};
use broky_ring::command::Command;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::accidents::random_time;
use crate::network::Block;
use crate::process::Process;
use crate::rules::{Outcome, Rule, Violation, require};
use crate::world::World;

/// Under one rule, the other nodes commit again within this time. Real nodes notice a rule up to 3 s later.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The same from the second of two rules on. A victim can then win an election before it is fenced.
const WAIT_FOR_TWO_MAX: Duration = Duration::from_secs(10);
/// No victim may return, and no other node may be fenced, for this long afterwards.
const WATCH: Duration = Duration::from_secs(10);
/// The cluster is whole this long after the rules, without an operator.
const RETURN_MAX: Duration = Duration::from_secs(30);
/// The voters have settled after this time without an accident.
const CALM: Duration = Duration::from_secs(3);
/// Leaders retry their links in the ticks of this first part of each second.
const RETRY_SHARE_MS: u32 = 64;
/// A proposal for this many vbuckets is a large packet.
const MANY_VBUCKETS: usize = 340;

/// Draws `count` rules. Two can hit the same node.
pub(crate) fn block_at_random(world: &mut World, count: usize) -> Outcome {
    let seats = world.production();
    let mut draw = |_| (*seats.choose(&mut world.rng).unwrap(), *Block::ALL.choose(&mut world.rng).unwrap());
    let rules: Vec<_> = (0..count).map(&mut draw).collect();
    block_for_long(world, &rules)
}

/// Runs [`block_in_turn`] with random traffic, and sometimes with a pause between the rules.
pub(crate) fn block_for_long(world: &mut World, rules: &[(usize, Block)]) -> Outcome {
    world.has_busy_links = world.rng.random();
    world.has_large_proposals = world.rng.random();
    let pause = if rules.len() > 1 && world.rng.random() { random_time(world, 4_000) } else { Duration::ZERO };
    block_in_turn(world, rules, pause)
}

/// Blocks some packets of these seats in a calm cluster. While the other nodes have a majority of the voters, each vbucket must
/// get a leader that clients can reach, and no other node may be fenced. No generation may end.
pub(crate) fn block_in_turn(world: &mut World, rules: &[(usize, Block)], pause: Duration) -> Outcome {
    if world.until(CALM, |world| !world.is_whole())? {
        return Ok(());
    }
    let (victims, others): (Vec<usize>, Vec<usize>) =
        world.production().into_iter().partition(|at| rules.iter().any(|(victim, _)| victim == at));
    let raft = world.process(victims[0]).unwrap().status().raft;
    let is_running = |name: &&String| others.iter().any(|at| world.seats[*at].config.name == **name);
    let has_majority = 2 * raft.voters.iter().filter(is_running).count() > raft.voters.len();
    let is_leader = victims.iter().any(|at| raft.leader.as_ref() == Some(&world.seats[*at].config.name));
    let refoundings = world.ledger.refoundings;
    for (number, (victim, block)) in rules.iter().enumerate() {
        if number > 0 {
            world.pass(pause)?;
        }
        world.say(&format!("a rule blocks {block:?} at {}", world.seats[*victim].config.name));
        world.network.block(world.seats[*victim].machine, *block);
    }
    if has_majority {
        let limit = if rules.len() == 1 { WAIT_MAX } else { WAIT_FOR_TWO_MAX };
        let waited = check_progress(world, &victims, &others, limit)?;
        world.reach(format!(
            "rules at {} nodes, at the raft leader: {is_leader}, delay commits for up to {} s",
            victims.len(),
            waited.as_secs() + 1
        ));
    } else {
        world.reach("rules leave no majority");
        world.pass(WATCH)?;
    }
    world.heal();
    let has_returned = world.until(RETURN_MAX, World::is_whole)?;
    require(has_returned, Rule::Returns, || format!("the seats {victims:?} do not return after their rules"))?;
    require(world.ledger.refoundings == refoundings, Rule::CommitsAgain, || {
        "rules have caused a re-founding".to_owned()
    })
}

/// Returns the time until the `others` have committed again.
fn check_progress(
    world: &mut World,
    victims: &[usize],
    others: &[usize],
    limit: Duration,
) -> Result<Duration, Violation> {
    let members: Vec<Member> = victims.iter().map(|at| world.process(*at).unwrap().me().unwrap()).collect();
    let begun = world.now();
    let has_resumed = world.until(limit, |world| serves_without(world, &members, others))?;
    let waited = world.now().saturating_sub(begun);
    require(has_resumed, Rule::CommitsAgain, || format!("the rules at the seats {victims:?} stop the others"))?;
    let mut fenced = BTreeSet::new();
    let mut has_returned = false;
    let has_fenced = world.until(WATCH, |world| {
        let map = world.process(others[0]).unwrap().map();
        has_returned |= fenced.iter().any(|victim| map.is_alive(*victim));
        fenced.extend(members.iter().filter(|victim| !map.is_alive(**victim)));
        has_fenced_any(world, others)
    })?;
    require(!has_returned, Rule::CommitsAgain, || format!("a seat of {victims:?} returns under its rule"))?;
    require(!has_fenced, Rule::CommitsAgain, || format!("the rules at the seats {victims:?} fence another"))?;
    let still_serves = world.until(CALM, |world| serves_without(world, &members, others))?;
    require(still_serves, Rule::CommitsAgain, || format!("the rules at the seats {victims:?} stop the others again"))?;
    Ok(waited)
}

fn serves_without(world: &World, victims: &[Member], others: &[usize]) -> bool {
    // The map can still list a lost machine as a replica.
    let running: Vec<NodeId> = others.iter().filter_map(|at| Some(world.process(*at)?.me()?.node)).collect();
    let is_healthy = |node: &&NodeId| running.contains(node);
    others.iter().all(|at| {
        let map = world.process(*at).unwrap().map();
        map.vbuckets().all(|(id, vbucket)| {
            let has_enough_copies = vbucket.replicas.iter().filter(is_healthy).count() >= 2;
            !has_enough_copies || vbucket.leader.is_some_and(|it| !victims.contains(&it)) && world.is_written(&map, id)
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
        let reached = self.processes().filter(|other| self.network.passes_small(process.machine, other.machine));
        let peers = reached.filter_map(Process::me).filter(is_linked);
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
            if !missing.is_empty() && self.has_large_proposals {
                // No leader has this epoch, so only the size of the proposal has an effect.
                process.propose(Command::Resign { leader: me, vbuckets: vec![(id, Epoch::default()); MANY_VBUCKETS] });
            }
            if !missing.is_empty() && missing.len() + 1 == vbucket.isr.len() {
                process.propose(Command::Resign { leader: me, vbuckets: vec![(id, vbucket.epoch)] });
            }
        }
    }
}
