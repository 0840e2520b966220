//! A cluster grows from three nodes to five, and shrinks to three again, under load. The scenario measures how much the
//! planned moves of vbuckets delay pushes.

use std::time::{Duration, Instant};

use broky_ring::map::ClusterMap;

use crate::chaos::{Arena, OWN_CORES, Scenario, Violations, lighten, without_gaps};
use crate::error::HarnessError;
use crate::percentile::percentile;

const QUIET: Duration = Duration::from_secs(5);
const LIMIT: Duration = Duration::from_secs(180);
/// Longest allowed interruption of pushes to a vbucket while the cluster moves the vbucket to another node.
pub(super) const MOVE_LIMIT: Duration = Duration::from_millis(200);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "grow",
    about: "two nodes join three, then they are drained and leave; interruption p99 <= 200 ms, copies evenly spread",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.idle_cores_min = OWN_CORES;
        setup.plan(&["join", "drain"]);
        setup.judge = |report, verdict| {
            without_gaps(report, verdict);
            for fault in ["join of another node", "drain of the leader"] {
                verdict.bound(&format!("interruption, {fault}"), report.interruptions.after(fault), 99, MOVE_LIMIT);
            }
        };
    },
    run: |arena| Box::pin(run(arena)),
};

pub(super) const LIGHT: Scenario = Scenario {
    name: "grow-light",
    about: "the same with 1,000 messages a second; its time limits also apply on few cores",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        lighten(setup);
    },
    ..SCENARIO
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut uneven = Violations::default();
    while arena.goes_on()? {
        let quiet_three = latencies(arena, QUIET).await;
        let since = Instant::now();
        let newcomers = [arena.join()?, arena.join()?];
        arena.until_settled(LIMIT).await?;
        let joins = arena.latencies(since);
        check_balance(&arena.map().await?, &mut uneven);
        // Five nodes now share the machine's cores, which makes pushes slower. So measure the normal latency again.
        let quiet_five = latencies(arena, QUIET).await;
        let since = Instant::now();
        for at in newcomers {
            arena.drain(at, LIMIT).await?;
        }
        let drains = arena.latencies(since);
        for at in newcomers {
            arena.leave(at).await?;
        }
        arena.until_settled(LIMIT).await?;
        check_balance(&arena.map().await?, &mut uneven);
        let quiet = percentile(&quiet_three, 99).max(percentile(&quiet_five, 99));
        // On shared cores, a node that copies takes the time of the other nodes. Only the promised limit applies then.
        let limit = if arena.setup.idle_cores_min == OWN_CORES { quiet * 3 } else { MOVE_LIMIT };
        for (what, latencies) in [("push while two nodes join", joins), ("push while two are drained", drains)] {
            arena.verdict.bound(what, &latencies, 99, limit);
            arena.verdict.spread(what, &latencies);
        }
    }
    arena.verdict.never("node with 5 % more or less than the mean", &uneven);
    Ok(())
}

async fn latencies(arena: &Arena, time: Duration) -> Vec<Duration> {
    let since = Instant::now();
    arena.pass(time).await;
    arena.latencies(since)
}

/// Checks how evenly the cluster spreads leaders and copies. Reports a node if its number of leaders or copies differs
/// from the mean by more than 5 %. Always accepts the mean rounded up or down.
fn check_balance(map: &ClusterMap, uneven: &mut Violations) {
    let (nodes, vbuckets) = (map.nodes().count(), map.vbuckets().count());
    let copies: usize = map.vbuckets().map(|(_, vb)| vb.replicas.len()).sum();
    for (id, node) in map.nodes() {
        let leads = map.vbuckets().filter(|(_, vb)| vb.leader.is_some_and(|leader| leader.node == id)).count();
        for (what, count, sum) in [("leads", leads, vbuckets), ("holds", map.copies_at(id), copies)] {
            let most = sum.div_ceil(nodes).max(sum * 105 / (nodes * 100));
            let least = (sum / nodes).min((sum * 95).div_ceil(nodes * 100));
            if count > most || count < least {
                uneven.add(|| format!("{} of {nodes} nodes {what} {count} of {sum}", node.name));
            }
        }
    }
}
