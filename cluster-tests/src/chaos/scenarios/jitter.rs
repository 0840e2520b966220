//! The network is slow, but no link is broken. In the first half of the run, no vbucket may change its leader. In the
//! second half, data stalls ten times as often, and leaders may change.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;
use crate::proxy::Faults;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "jitter",
    about: "40 ms and 20 ms more or less on all links, one chunk in 5,000 stalls; then ten times that",
    setup: |setup| {
        setup.plan(&["bad network", "very bad network"]);
        setup.load.rate_per_second = 1_000;
    },
    run: |arena| Box::pin(run(arena)),
};

fn bad(stall: f64) -> Faults {
    Faults { stall, ..Faults::delayed(Duration::from_millis(40), Duration::from_millis(20)) }
}

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    arena.degrade("bad network", bad(0.0002));
    let before = arena.map().await?;
    arena.pass(arena.setup.conditions.faults_for / 2).await;
    let after = arena.map().await?;
    let moved = after.vbuckets().filter(|(id, vb)| before.vbucket(*id).is_none_or(|old| old.epoch != vb.epoch)).count();
    arena.verdict.rule("vbuckets that changed their leader while the network was bad", moved, moved == 0);
    arena.degrade("very bad network", bad(0.002));
    arena.pass(arena.setup.conditions.faults_for / 2).await;
    Ok(())
}
