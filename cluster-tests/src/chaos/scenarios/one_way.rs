//! In a cluster of five, the links between a leader and its two followers pass data in one direction only. None of these
//! three nodes is the raft leader, so all nodes still reach the raft leader.

use std::time::Duration;

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "one-way",
    about: "of five nodes, what a leader sends to two others is lost, or what they send to it; the lead moves <= 5 s",
    setup: |setup| {
        setup.cluster.nodes = 5;
        setup.plan(&["cut"]);
        setup.expect.leader_change = true;
        setup.interruption_p99_max = Some(Duration::from_secs(5));
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut turn = 0;
    while arena.goes_on()? {
        let spared = arena.raft_leader().await;
        let mut sets = arena.replica_sets().await?;
        sets.retain(|set| !set.contains(&spared));
        let chosen = arena.below(sets.len());
        let Some((&at, followers)) = sets.get(chosen).and_then(|set| set.split_first()) else {
            return Err(HarnessError::answer("choose the links", "the raft leader has a copy of every vbucket"));
        };
        for &other in followers {
            if turn % 2 == 0 { arena.cut(at, other) } else { arena.cut(other, at) }
        }
        arena.pass_some(Duration::from_secs(8), Duration::from_secs(12)).await;
        arena.mend_network()?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(4)).await;
        turn += 1;
    }
    Ok(())
}
