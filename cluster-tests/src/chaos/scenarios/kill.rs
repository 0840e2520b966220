//! A node dies, and restarts after other nodes have taken over its vbuckets. The scenario measures how long pushes are
//! interrupted.

use std::time::Duration;

use super::grow::MOVE_LIMIT;
use crate::chaos::{Arena, OWN_CORES, Scenario, Verdict, without_gaps};
use crate::check::Report;
use crate::error::HarnessError;
use crate::percentile::percentile;

const LIMIT: Duration = Duration::from_secs(60);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "kill",
    about: "kill -9 of any node, which returns after 3 s; interruption p50 <= 300 ms, p99 <= 1.5 s; full ISR <= 10 s",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["kill"]);
        setup.expect.leader_change = true;
        setup.judge = judge;
    },
    run: |arena| Box::pin(run(arena)),
};

pub(super) const OF_FIVE: Scenario = Scenario {
    name: "kill-five",
    about: "the same with five nodes; vbuckets without a copy on the killed node are not interrupted",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        setup.cluster.nodes = 5;
        setup.judge = |report, verdict| {
            judge(report, verdict);
            // Killing a node must not interrupt pushes to vbuckets that have no copy there. But pushes pause briefly
            // even without a fault. So allow twice the 99th percentile of those ordinary pauses.
            let noise = percentile(report.interruptions.after("no fault"), 99);
            let others = report.interruptions.after("kill of another node");
            // On shared cores, the failover takes the time of all nodes. The other vbuckets must still not wait for its end.
            let failover = percentile(report.interruptions.after("kill of the leader"), 50);
            let limit = if shares_cores() { (noise * 2).max(failover / 2) } else { noise * 2 };
            verdict.bound("interruption, no copy on the killed node", others, 99, limit);
        };
    },
    ..SCENARIO
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let (mut turn, mut returns) = (0, Vec::new());
    while arena.goes_on()? {
        let (raft, nodes) = (arena.raft_leader().await, arena.setup.cluster.nodes);
        // Kill the raft leader in every second turn, and another node in the other turns. The first case is slower,
        // because vbuckets get new leaders only after a new raft leader is elected.
        let at = if turn % 2 == 0 { raft } else { (raft + 1 + arena.below(nodes - 1)) % nodes };
        arena.kill(at)?;
        arena.pass_some(Duration::from_secs(3), Duration::from_millis(3_200)).await;
        arena.start(at)?;
        if shares_cores() {
            let name = arena.cluster.node(at)?.name.clone();
            arena.log.begin("return", name);
        }
        returns.push(arena.until_full(LIMIT).await?);
        arena.until_settled(LIMIT).await?;
        arena.pass_some(Duration::from_secs(1), Duration::from_secs(2)).await;
        turn += 1;
    }
    arena.within("full ISR after the return", &returns, Duration::from_secs(10));
    Ok(())
}

fn judge(report: &Report, verdict: &mut Verdict) {
    without_gaps(report, verdict);
    let led = report.interruptions.after("kill of the leader");
    let followed = report.interruptions.after("kill of a follower");
    verdict.bound("interruption, led by the killed node", led, 50, Duration::from_millis(300));
    verdict.bound("interruption, led by the killed node", led, 99, Duration::from_millis(1_500));
    // The removal of a follower waits for the raft group, as the choice of a leader does. So either median can be the higher one.
    verdict.bound("interruption, followed by the killed node", followed, 50, Duration::from_millis(300));
    verdict.bound("interruption, followed by the killed node", followed, 99, Duration::from_millis(1_500));
    if shares_cores() {
        let returned = report.interruptions.after("return of another node");
        verdict.bound("interruption, after the return", returned, 99, MOVE_LIMIT);
    }
}

/// Whether the nodes wait for each other's cores. A node that copies then delays all others, so a return has the limit of a move.
fn shares_cores() -> bool {
    std::thread::available_parallelism().map_or(true, |cores| (cores.get() as u64) < OWN_CORES)
}
