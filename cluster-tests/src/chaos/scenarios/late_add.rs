//! A leader proposes to add a follower to the ISR, and the follower restarts before the control plane applies the
//! proposal. Then the leader dies. The control plane must reject the proposal, because the restarted follower has no
//! messages (KIP-903).

use std::time::{Duration, Instant};

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

/// A proposal can be faster than the cut. So a short run continues until one was late, for at most this many rounds.
const ROUNDS_MAX: usize = 20;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "late-add",
    about: "what a leader proposes is held on its way, its follower is bounced, the proposal comes, the leader dies",
    setup: |setup| {
        setup.cluster.nodes = 3;
        // Keep the load small. Then the restarted follower catches up at once, and its leader proposes the ISR change
        // right after the restart.
        (setup.load.payload_bytes, setup.load.rate_per_second) = (128, 1_000);
        setup.plan(&["cut", "kill"]);
        setup.expect.leader_change = true;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut rounds = 0;
    while arena.goes_on()? || rounds < ROUNDS_MAX && arena.came_too_late() == 0 {
        rounds += 1;
        let raft = arena.raft_leader().await;
        let (leader, follower) = ((raft + 1) % 3, (raft + 2) % 3);
        arena.kill(follower)?;
        arena.pass_some(Duration::from_millis(200), Duration::from_millis(1_500)).await;
        arena.start(follower)?;
        // The restarted follower is about to catch up, and `leader` will propose adding it to the ISR. Block the link
        // from `leader` to the raft leader, so that the proposal is delayed until the network is repaired. Block it
        // only after the follower has registered. With an earlier cut, `leader` would have time to find a detour
        // through the third node, and the proposal would arrive without delay.
        until_all_alive(arena).await?;
        arena.cut(leader, raft);
        arena.pass_some(Duration::from_millis(200), Duration::from_millis(500)).await;
        arena.kill(follower)?;
        arena.start(follower)?;
        // Wait, so that the control plane registers the follower's new process before the delayed proposal arrives.
        arena.pass_some(Duration::from_millis(200), Duration::from_millis(500)).await;
        arena.mend_network()?;
        arena.pass_some(Duration::from_millis(100), Duration::from_millis(700)).await;
        arena.kill(leader)?;
        arena.start(leader)?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(4)).await;
    }
    let refused = arena.came_too_late();
    arena.verdict.rule("changes of an ISR that came too late, refused: some", refused, refused > 0);
    Ok(())
}

/// Waits until the restarted follower has registered, but at most ten seconds.
async fn until_all_alive(arena: &Arena) -> Result<(), HarnessError> {
    let begun = Instant::now();
    loop {
        let map = arena.map().await?;
        if map.nodes().all(|(id, _)| map.alive(id).is_some()) || begun.elapsed() > Duration::from_secs(10) {
            return Ok(());
        }
        arena.pass(Duration::from_millis(5)).await;
    }
}
