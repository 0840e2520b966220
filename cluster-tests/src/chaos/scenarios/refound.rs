//! A majority of the nodes dies and restarts without data directories, as often as the survivors can re-found the cluster.
//!
//! In some rounds, an accident strikes a survivor before the kill or during the founding. In some, a second kill follows.
//! Each re-founding may report a loss. The history checker excuses a lost message only when all its copies have died.
//!
//! The checker finds most losses by the final read. After a later death of all copies, it would excuse an earlier loss
//! too. So in each round, one replica of the first vbucket (the *keeper*) is never killed.

use std::time::{Duration, Instant};

use crate::chaos::{Arena, Load, Scenario, Subscribers};
use crate::error::HarnessError;
use crate::proxy::Faults;

const LIMIT: Duration = Duration::from_secs(60);
/// A re-founding raises the map version by at least this much. The decisions of one round raise it by far less.
const JUMP_MIN: u64 = 1 << 19;
/// The longest accident before the kill. It can outlast the time after which the cluster continues without a silent node.
const BEFORE_MAX: Duration = Duration::from_millis(1_800);
/// A founding and the recovery of the vbuckets take about this time after the restart.
const FOUNDING: Duration = Duration::from_millis(800);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "refound",
    about: "two of three are killed and restarted in a loop, amid pauses, cuts and resets; no surviving message is lost",
    setup: |setup| {
        setup.cluster.vbuckets = 2;
        setup.cluster.memory_mib = 256;
        setup.load = Load { producers: 1, rate_per_second: 20, payload_bytes: 64 };
        setup.subscribers = Subscribers { readers: 2, filtered: 0, slow: 0, herd: 0 };
        setup.warm = Duration::from_secs(1);
        setup.min_acked_during_faults = 20;
        setup.plan(&["kill"]);
        setup.expect.total_loss = true;
    },
    run: |arena| Box::pin(run(arena)),
};

pub(super) const OF_FIVE: Scenario = Scenario {
    name: "refound-five",
    about: "the same with three or four of five nodes",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        setup.cluster.nodes = 5;
    },
    ..SCENARIO
};

pub(super) const DIRECT: Scenario = Scenario {
    name: "refound-direct",
    about: "the same with three nodes and without the proxy, which is cheaper: each accident is a pause",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        setup.cluster.is_direct = true;
    },
    ..SCENARIO
};

/// The parts that the nodes have in one round.
struct Round {
    keeper: usize,
    victims: Vec<usize>,
    /// The nodes that the first kill spares. The keeper is one of them.
    survivors: Vec<usize>,
}

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut rounds = 0;
    let mut refoundings = Vec::new();
    while arena.goes_on()? {
        let begun = Instant::now();
        let before = arena.map().await?.version();
        Round::draw(arena).await?.play(arena).await?;
        // The first wait sends no requests, so it costs less than the second.
        arena.until_served(LIMIT).await?;
        arena.until_full(LIMIT).await?;
        rounds += 1;
        if arena.map().await?.version().0 >= before.0 + JUMP_MIN {
            refoundings.push(begun.elapsed());
        }
    }
    let measured = format!("{} in {rounds} rounds", refoundings.len());
    arena.verdict.rule("re-foundings: in most rounds", measured, refoundings.len() * 2 > rounds);
    arena.verdict.spread("duration of a round", &refoundings);
    Ok(())
}

impl Round {
    async fn draw(arena: &mut Arena) -> Result<Self, HarnessError> {
        let replicas = arena.replica_sets().await?.into_iter().next().unwrap_or_default();
        let keeper = pick(arena, &replicas);
        let mut victims = arena.others(keeper);
        let mut survivors = vec![keeper];
        let majority = arena.setup.cluster.nodes / 2 + 1;
        while victims.len() > majority && arena.below(4) > 0 {
            survivors.push(victims.swap_remove(arena.below(victims.len())));
        }
        Ok(Self { keeper, victims, survivors })
    }

    async fn play(mut self, arena: &mut Arena) -> Result<(), HarnessError> {
        if arena.below(3) == 0 {
            self.disturb_survivor(arena)?;
            arena.pass_some(Duration::ZERO, BEFORE_MAX).await;
        }
        arena.kill_together(&self.victims)?;
        while !self.victims.is_empty() {
            let next = self.victims.swap_remove(arena.below(self.victims.len()));
            arena.pass_some(Duration::ZERO, Duration::from_millis(50)).await;
            arena.start(next)?;
        }
        if arena.below(3) == 0 {
            arena.pass_some(Duration::ZERO, FOUNDING).await;
            self.disturb_survivor(arena)?;
            arena.pass_some(Duration::ZERO, FOUNDING).await;
        }
        if arena.below(4) == 0 {
            arena.pass_some(Duration::ZERO, FOUNDING).await;
            self.kill_again(arena)?;
        }
        arena.mend_everything()
    }

    /// Pauses a survivor, or disturbs its links to one other node or to all. The accident lasts until the round ends.
    fn disturb_survivor(&self, arena: &mut Arena) -> Result<(), HarnessError> {
        let at = pick(arena, &self.survivors);
        let mut others = arena.others(at);
        if arena.below(3) == 0 {
            others = vec![pick(arena, &others)];
        }
        let kinds = if arena.setup.cluster.is_direct { 1 } else { 5 };
        match arena.below(kinds) {
            0 if arena.cluster.node(at)?.is_paused() => {}
            0 => arena.pause(at)?,
            1 => others.into_iter().for_each(|other| arena.sever(at, other)),
            2 => others.into_iter().for_each(|other| arena.cut(at, other)),
            3 => others.into_iter().for_each(|other| arena.cut(other, at)),
            _ => {
                for way in others.into_iter().flat_map(|other| [(at, other), (other, at)]) {
                    arena.disturb("reset", way, Faults::reset());
                }
            }
        }
        Ok(())
    }

    /// Kills one node or several, and spares the keeper.
    fn kill_again(&self, arena: &mut Arena) -> Result<(), HarnessError> {
        let mut nodes = arena.others(self.keeper);
        let certain = pick(arena, &nodes);
        nodes.retain(|at| *at == certain || arena.below(2) == 0);
        arena.kill_together(&nodes)
    }
}

fn pick(arena: &mut Arena, nodes: &[usize]) -> usize {
    nodes.get(arena.below(nodes.len())).copied().unwrap_or_default()
}
