//! A node is paused while the other nodes continue without it, and then the other nodes die. The paused node resumes
//! with outdated messages and an outdated cluster map. The cluster must keep these messages, and report the rest as
//! lost.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

const LIMIT: Duration = Duration::from_secs(60);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "stale",
    about: "one of three is paused, the others run on and are killed, all return; every subscriber is told, service <= 10 s",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["pause", "kill"]);
        setup.expect.total_loss = true;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut returns = Vec::new();
    while arena.goes_on()? {
        let stale = arena.any();
        arena.pause(stale)?;
        // Wait until the cluster has removed the paused node from the ISR. The cluster does this one second after the
        // node stops answering.
        arena.pass(Duration::from_secs(4)).await;
        let others = arena.others(stale);
        arena.kill_together(&others)?;
        arena.pass(Duration::from_secs(1)).await;
        arena.resume(stale)?;
        others.iter().try_for_each(|at| arena.start(*at))?;
        returns.push(arena.until_served(LIMIT).await?);
        arena.until_full(LIMIT).await?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(4)).await;
    }
    arena.within("every vbucket takes pushes after the restart", &returns, Duration::from_secs(10));
    Ok(())
}
