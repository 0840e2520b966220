//! While a node is down, the scenario damages its *control log*: the raft log with the cluster metadata.
//!
//! The node must then either refuse to start, or rejoin the cluster and bring all its replicas in sync.

use std::time::Duration;

use crate::chaos::{Arena, Damage, Scenario};
use crate::error::HarnessError;

const LIMIT: Duration = Duration::from_secs(60);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "disk",
    about: "a control log is flipped a bit, cut short, or deleted while its node is down, and a leader dies meanwhile",
    setup: |setup| {
        setup.plan(&["kill", "bit flip on disk", "log cut short", "folder deleted"]);
        setup.cluster.is_durable = true;
        setup.expect.leader_change = true;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut kinds = [Damage::BitFlip, Damage::CutShort, Damage::Deleted].into_iter().cycle();
    let (mut turn, mut refused) = (0, 0);
    while arena.goes_on()? || turn < 3 {
        let at = arena.any();
        arena.until_logged(at, LIMIT).await?;
        arena.kill(at)?;
        let damage = kinds.next().unwrap_or(Damage::Deleted);
        arena.damage(at, damage)?;
        if arena.start_or_refused(at, LIMIT).await? {
            refused += 1;
            arena.damage(at, Damage::Deleted)?;
            arena.start(at)?;
        }
        arena.until_full(LIMIT).await?;
        let leader = arena.busiest().await?;
        arena.kill(leader)?;
        arena.start(leader)?;
        arena.until_full(LIMIT).await?;
        turn += 1;
    }
    arena.verdict.figure("damaged folders that were refused", format!("{refused} of {turn}"));
    Ok(())
}
