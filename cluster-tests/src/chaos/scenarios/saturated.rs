//! All links between the nodes carry less than the producers push. The producers must slow down, and no copy may be lost.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;
use crate::proxy::Faults;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "saturated",
    about: "the links between the nodes carry 2 Mbit/s, less than the load; no follower leaves an ISR",
    setup: |setup| {
        setup.plan(&["narrow"]);
        setup.load.rate_per_second = 1_000;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut changed = Vec::new();
    while arena.goes_on()? {
        arena.until_settled(Duration::from_secs(60)).await?;
        let before = arena.map().await?;
        arena.degrade("narrow", Faults { bytes_per_second: NonZeroU32::new(250_000), ..Faults::default() });
        arena.pass(Duration::from_secs(12)).await;
        arena.mend_network()?;
        arena.pass(Duration::from_secs(3)).await;
        let after = arena.map().await?;
        let pairs = before.vbuckets().zip(after.vbuckets());
        changed.push(pairs.filter(|((_, old), (_, new))| old.isr_version != new.isr_version).count());
    }
    arena.verdict.rule("no ISR changes", format!("{changed:?}"), changed.iter().all(|count| *count == 0));
    Ok(())
}
