//! A node with a thousand subscribers dies, and all of them reconnect to other nodes at the same moment.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "herd",
    about: "a thousand subscribers, and the node that most are at is killed; all resume, nothing is missed",
    setup: |setup| {
        setup.plan(&["kill"]);
        setup.load.rate_per_second = 500;
        setup.load.producers = 2;
        setup.subscribers.herd = 1_000;
        setup.bounds.caught_up_within = Duration::from_secs(10);
        setup.min_acked_during_faults = 500;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    while arena.goes_on()? {
        arena.kill(0)?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(4)).await;
        arena.start(0)?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(8), Duration::from_secs(12)).await;
    }
    Ok(())
}
