//! Every node reaches a majority of the nodes, but some pairs of nodes cannot reach each other.

use std::time::{Duration, Instant};

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

/// Time limit until every vbucket accepts pushes again.
const PROGRESS_LIMIT: Duration = Duration::from_secs(10);

/// Time limit for the newest cluster map to reach all nodes, including nodes without a direct link to the raft leader.
const NEWS_LIMIT: Duration = Duration::from_secs(3);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "overlap",
    about: "five nodes in a ring of which each reaches its neighbours only, or in two halves with one node between; every \
        vbucket takes pushes within 10 s, and every node learns the newest map within 3 s",
    setup: |setup| {
        setup.cluster.nodes = 5;
        setup.plan(&["cut"]);
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let (mut turn, mut standstills, mut news) = (0, Vec::new(), Vec::new());
    while arena.goes_on()? {
        for (one, other) in (0..5_usize).flat_map(|one| (one + 1..5).map(move |other| (one, other))) {
            let is_apart = if turn % 2 == 0 {
                // A ring: each node reaches only its two neighbours.
                !matches!(other - one, 1 | 4)
            } else {
                // Nodes 0 and 1 are cut off from nodes 3 and 4. Node 2 still reaches all nodes.
                one < 2 && other > 2
            };
            if is_apart {
                arena.sever(one, other);
            }
        }
        let since = Instant::now();
        // Every vbucket must accept pushes again while the links are still cut. For that, it needs two of its three
        // replicas in sync. This is always possible: in both network layouts, any three nodes include two that can
        // reach each other.
        standstills.push(arena.until_served(Duration::from_secs(60)).await?);
        news.push(arena.until_all_know_the_map(Duration::from_secs(30)).await?);
        let time = Duration::from_secs(60).min(arena.setup.conditions.faults_for / 3);
        arena.pass(time.saturating_sub(since.elapsed())).await;
        arena.mend_network()?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(3), Duration::from_secs(5)).await;
        turn += 1;
    }
    arena.within("every vbucket takes pushes", &standstills, PROGRESS_LIMIT);
    arena.within("every node learns the newest map", &news, NEWS_LIMIT);
    Ok(())
}
