//! Two of three machines lose power under load, and start again without any state.
//!
//! The third node cannot tell when the others ended, so every vbucket begins a new lineage. That node has every
//! acknowledged message, and the checker excuses no loss.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

const LIMIT: Duration = Duration::from_secs(60);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "power",
    about: "two of three fall silent and restart, in either order; nothing acked is lost, service back <= 5 s",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["power"]);
        setup.expect.leader_change = true;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut returns = Vec::new();
    while arena.goes_on()? {
        let survivor = arena.any();
        let mut others = arena.others(survivor);
        let first = arena.below(others.len());
        others.rotate_left(first);
        arena.cut_power(&others)?;
        arena.pass(Duration::from_secs(2)).await;
        for at in others {
            arena.pass_some(Duration::ZERO, Duration::from_secs(1)).await;
            arena.restore_power(at)?;
        }
        returns.push(arena.until_served(LIMIT).await?);
        arena.until_full(LIMIT).await?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(3)).await;
    }
    arena.within("every vbucket takes pushes after the last start", &returns, Duration::from_secs(5));
    Ok(())
}
