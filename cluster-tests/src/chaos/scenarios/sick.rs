//! A node stalls for 0.5 s of each 0.6 s, as a throttled container does. While it is set aside, another node dies and returns.

use std::time::{Duration, Instant};

use crate::chaos::{Arena, OWN_CORES, Scenario, lighten, without_gaps};
use crate::error::HarnessError;
use crate::observer::pull_map;
use crate::percentile::percentile;

const LIMIT: Duration = Duration::from_secs(90);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "sick",
    about: "the raft leader keeps stalling: aside <= 4 s, then pushes p99 <= 100 ms; another node is killed; both return",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.cluster.nodes = 5;
        setup.idle_cores_min = OWN_CORES;
        setup.plan(&["pause", "kill"]);
        setup.expect.leader_change = true;
        setup.interruption_p99_max = Some(Duration::from_secs(5));
        setup.judge = without_gaps;
    },
    run: |arena| Box::pin(run(arena)),
};

pub(super) const LIGHT: Scenario = Scenario {
    name: "sick-light",
    about: "the same with 1,000 messages a second; its time limits also apply on few cores",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        lighten(setup);
    },
    ..SCENARIO
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut decisions = Vec::new();
    let mut tails = Vec::new();
    while arena.goes_on()? {
        let sick = arena.raft_leader().await;
        let healthy = (sick + 1) % arena.setup.cluster.nodes;
        decisions.push(stall_until_aside(arena, sick, healthy).await?);
        stall(arena, sick, 4).await?;
        let since = Instant::now();
        stall(arena, sick, 5).await?;
        let mut latencies = arena.latencies(since);
        latencies.sort_unstable();
        tails.push(percentile(&latencies, 99));
        arena.kill(healthy)?;
        stall(arena, sick, 6).await?;
        arena.start(healthy)?;
        arena.until_settled(LIMIT).await?;
        // A relapse of this process would take ever longer.
        arena.stop(sick).await?;
        arena.start(sick)?;
        arena.until_settled(LIMIT).await?;
    }
    arena.within("the stalling node is aside", &decisions, Duration::from_secs(4));
    arena.within("p99 of all pushes meanwhile", &tails, Duration::from_millis(100));
    Ok(())
}

/// Returns the time until the map of the node `healthy` has the node `sick` alive, but in no ISR.
async fn stall_until_aside(arena: &mut Arena, sick: usize, healthy: usize) -> Result<Duration, HarnessError> {
    let since = Instant::now();
    let name = arena.cluster.node(sick)?.name.clone();
    while since.elapsed() < LIMIT {
        stall(arena, sick, 1).await?;
        let map = pull_map(arena.cluster.node(healthy)?.spec.peer).await?;
        let member = map.nodes().find(|(_, node)| node.name == name).and_then(|(id, _)| map.alive(id));
        if member.is_some_and(|member| map.vbuckets().all(|(_, vbucket)| !vbucket.isr.contains(&member))) {
            return Ok(since.elapsed());
        }
    }
    Err(HarnessError::Late {
        what: format!("{name} is set aside"),
        limit: LIMIT,
        seen: "it is in an ISR, or dead".to_owned(),
    })
}

async fn stall(arena: &mut Arena, at: usize, times: usize) -> Result<(), HarnessError> {
    for _ in 0..times {
        arena.pause(at)?;
        arena.pass(Duration::from_millis(500)).await;
        arena.resume(at)?;
        arena.pass(Duration::from_millis(100)).await;
    }
    Ok(())
}
