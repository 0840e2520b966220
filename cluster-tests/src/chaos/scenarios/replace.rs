//! Every node is replaced by a node with a new name, one at a time, as soon as the cluster reports that the old node
//! may stop.
//!
//! Operators replace nodes in this way when machine images or container names change. The cluster must survive one more
//! death at any moment. To test that, the scenario kills another node during every second replacement.

use std::collections::VecDeque;
use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

const LIMIT: Duration = Duration::from_secs(90);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "replace",
    about: "every node is replaced under a new name, as soon as --can-stop allows; one more may die at any moment",
    setup: |setup| {
        setup.plan(&["join", "drain", "stop"]);
        setup.expect.leader_change = true;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut members: VecDeque<usize> = (0..arena.setup.cluster.nodes).collect();
    let mut replaced = 0;
    while let Some(old) = members.pop_front() {
        // Even in a short run, replace every node once.
        if replaced >= arena.setup.cluster.nodes && !arena.goes_on()? {
            break;
        }
        let newcomer = arena.join()?;
        members.push_back(newcomer);
        arena.until_full(LIMIT).await?;
        if replaced % 2 == 1 {
            arena.pass_some(Duration::ZERO, Duration::from_secs(1)).await;
            let victim = members.front().copied().unwrap_or(newcomer);
            arena.kill(victim)?;
            arena.start(victim)?;
            arena.until_full(LIMIT).await?;
        }
        let tolerance = arena.watch_tolerance(newcomer)?;
        arena.until_may_stop(old, LIMIT).await?;
        arena.drain(old, LIMIT).await?;
        arena.until_may_stop(old, LIMIT).await?;
        arena.leave(old).await?;
        arena.until_settled(LIMIT).await?;
        arena.judge_tolerance(&tolerance);
        replaced += 1;
    }
    arena.verdict.rule("every node was replaced", replaced, replaced >= arena.setup.cluster.nodes);
    Ok(())
}
