//! Some subscribers read slower than the producers push. These subscribers must get a gap notice for all messages that
//! they miss. They must not delay the other subscribers.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "slow",
    about: "a third of the subscribers read far slower than is pushed, through a small memory, and a node dies",
    setup: |setup| {
        setup.plan(&["kill"]);
        setup.subscribers.slow = 3;
        setup.cluster.memory_mib = 32;
        setup.load.payload_bytes = 4_096;
        setup.expect.evictions = true;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    while arena.goes_on()? {
        arena.pass_some(Duration::from_secs(8), Duration::from_secs(12)).await;
        let at = arena.any();
        arena.kill(at)?;
        arena.pass_some(Duration::from_secs(1), Duration::from_secs(3)).await;
        arena.start(at)?;
        arena.until_full(Duration::from_secs(60)).await?;
    }
    Ok(())
}
