//! Messages wait for a group without members, while other keys turn the memory over. Then each node restarts empty, the
//! coordinator first. The members return, and must get every message.

use std::time::{Duration, Instant};

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

const LIMIT: Duration = Duration::from_secs(120);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "backlog",
    about: "a group without members keeps its messages while the memory turns over and all nodes restart",
    setup: |setup| {
        (setup.cluster.is_direct, setup.cluster.memory_mib) = (true, 64);
        setup.plan(&["kill"]);
        (setup.expect.leader_change, setup.expect.evictions) = (true, true);
        (setup.group.members, setup.group.is_sparse) = (4, true);
        (setup.load.rate_per_second, setup.load.payload_bytes) = (1_000, 8_192);
        (setup.subscribers.readers, setup.subscribers.filtered) = (1, 0);
        setup.judge = super::groups::judge;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let (mut waited, mut missing) = (0, 0);
    while arena.goes_on()? {
        arena.crowd.members.dismiss().await;
        // Wait until the log has evicted at least the first fifth of the waiting messages.
        until_pushed(arena, arena.setup.memory_bytes() * 5 / 4).await?;
        let coordinator = arena.coordinator().await?;
        for at in [coordinator].into_iter().chain(arena.others(coordinator)) {
            arena.kill(at)?;
            arena.pass_some(Duration::from_millis(100), Duration::from_secs(1)).await;
            arena.start(at)?;
            arena.until_full(LIMIT).await?;
        }
        waited += arena.crowd.members.unsettled(&arena.crowd.workload).len();
        arena.crowd.members.stay();
        missing += arena.crowd.members.catch_up(&arena.crowd.workload).await;
    }
    arena.verdict.rule("messages waited in the backlog", waited, waited > 0);
    arena.verdict.rule("no waiting message was missing", missing, missing == 0);
    Ok(())
}

/// Waits until the nodes have acknowledged new messages with this many bytes.
async fn until_pushed(arena: &mut Arena, bytes: u64) -> Result<(), HarnessError> {
    let since = Instant::now();
    loop {
        let acked = (arena.pushes_since(since).acked * arena.setup.load.payload_bytes) as u64;
        if acked >= bytes {
            return Ok(());
        }
        arena.cluster.check()?;
        if since.elapsed() > LIMIT {
            let (what, seen) = ("the memory turns over".to_owned(), format!("{acked} of {bytes} bytes"));
            return Err(HarnessError::Late { what, limit: LIMIT, seen });
        }
        arena.pass(Duration::from_millis(200)).await;
    }
}
