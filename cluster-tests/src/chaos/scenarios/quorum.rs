//! Two of three nodes die at the same moment, and return later. The surviving node has every acknowledged message.
//! While it is alone, it must not acknowledge new messages.
//!
//! Without `--data-dir`, the survivor re-founds the cluster. So readers may get a gap notice, although no message is lost.

use std::time::{Duration, Instant};

use crate::chaos::{Arena, Scenario, without_gaps};
use crate::error::HarnessError;

const LIMIT: Duration = Duration::from_secs(60);
/// How long the scenario waits after the kill, so that replies in flight can reach the clients.
const LAST_REPLIES: Duration = Duration::from_millis(50);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "quorum",
    about: "two of three are killed and return after 5 s; the third acknowledges nothing alone, and nothing acked is lost",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["kill"]);
        setup.expect.leader_change = true;
    },
    run: |arena| Box::pin(run(arena)),
};

pub(super) const ON_DISK: Scenario = Scenario {
    name: "quorum-disk",
    about: "the same with --data-dir, and without a gap notice",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        setup.cluster.is_durable = true;
        setup.judge = without_gaps;
    },
    ..SCENARIO
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let (mut survivor, mut tried, mut acked, mut returns) = (0, 0, 0, Vec::new());
    while arena.goes_on()? {
        let others = arena.others(survivor);
        arena.kill_together(&others)?;
        arena.pass(LAST_REPLIES).await;
        let alone = Instant::now();
        arena.pass(Duration::from_secs(5)).await;
        let pushes = arena.pushes_since(alone);
        (tried, acked) = (tried + pushes.tried, acked + pushes.acked);
        others.iter().try_for_each(|at| arena.start(*at))?;
        returns.push(arena.until_served(LIMIT).await?);
        arena.until_settled(LIMIT).await?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(3)).await;
        survivor = (survivor + 1) % arena.setup.cluster.nodes;
    }
    let measured = format!("{acked}, while {tried} were tried");
    arena.verdict.rule("pushes that the survivor acknowledged alone: none", measured, acked == 0 && tried > 0);
    arena.verdict.spread("every vbucket takes pushes after the restart", &returns);
    Ok(())
}
