//! One zone at a time is cut off. The first zone has most of the nodes, so it must not have most of the votes.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

const ZONES: &[&str] = &["a", "a", "a", "b", "c"];

pub(super) const SCENARIO: Scenario = Scenario {
    name: "zone",
    about: "of five nodes in the zones a, a, a, b and c, one zone is cut off; all vbuckets take pushes within 5 s",
    setup: |setup| {
        setup.plan(&["cut"]);
        setup.cluster.nodes = ZONES.len();
        setup.cluster.zones = ZONES;
        setup.expect.leader_change = true;
        setup.interruption_p99_max = Some(Duration::from_secs(5));
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut zones = ["a", "b", "c"].iter().cycle();
    while arena.goes_on()? {
        let zone = zones.next();
        let (lost, others): (Vec<usize>, Vec<usize>) = (0..ZONES.len()).partition(|at| ZONES.get(*at) == zone);
        for at in lost {
            others.iter().for_each(|other| arena.sever(at, *other));
        }
        arena.pass(Duration::from_secs(6)).await;
        arena.until_served(Duration::from_secs(60)).await?;
        arena.mend_network()?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(4), Duration::from_secs(6)).await;
    }
    Ok(())
}
