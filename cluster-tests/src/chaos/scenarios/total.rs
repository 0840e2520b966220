//! Two of three nodes die, then the third node dies, and then all three restart.
//!
//! The messages are lost, because nodes keep them only in memory. Every subscriber must be notified of the loss.
//! Without `--data-dir`, the nodes also lose the raft log with the cluster metadata, and form a new cluster.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "total",
    about: "two of three are killed, then the third, and all restarted; every subscriber is told, service back <= 10 s",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["kill"]);
        setup.cluster.is_durable = true;
        setup.expect.total_loss = true;
    },
    run: |arena| Box::pin(run(arena)),
};

pub(super) const IN_MEMORY: Scenario = Scenario {
    name: "total-memory",
    about: "the same without --data-dir: a new cluster replaces the old one",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        setup.cluster.is_durable = false;
    },
    ..SCENARIO
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut returns = Vec::new();
    while arena.goes_on()? {
        let survivor = arena.any();
        arena.kill_together(&arena.others(survivor))?;
        arena.pass_some(Duration::from_millis(100), Duration::from_secs(2)).await;
        arena.kill(survivor)?;
        (0..arena.setup.cluster.nodes).try_for_each(|at| arena.start(at))?;
        returns.push(arena.until_served(Duration::from_secs(60)).await?);
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(5), Duration::from_secs(8)).await;
    }
    arena.within("every vbucket takes pushes after the restart", &returns, Duration::from_secs(10));
    Ok(())
}
