//! A leader is paused, and resumes after another node has become the leader. The resumed node must not acknowledge
//! pushes in its old epoch.

use std::time::Duration;

use crate::chaos::{Arena, Scenario, without_gaps};
use crate::error::HarnessError;

/// Durations of the pauses, in turn. The first pause is long enough for the cluster to elect a new leader. So even a
/// short run tests a change of leader.
const PAUSES_SECONDS: [u64; 4] = [5, 1, 30, 60];

pub(super) const SCENARIO: Scenario = Scenario {
    name: "pause",
    about: "SIGSTOP of a leader for 1, 5, 30 and 60 s, SIGCONT under load; interruption p99 <= 3 s, full ISR <= 10 s",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["pause"]);
        setup.expect.leader_change = true;
        setup.interruption_p99_max = Some(Duration::from_secs(3));
        setup.judge = without_gaps;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut returns = Vec::new();
    for (turn, seconds) in PAUSES_SECONDS.into_iter().cycle().enumerate() {
        if !arena.goes_on()? {
            break;
        }
        let at = if turn.is_multiple_of(2) { arena.busiest().await? } else { arena.raft_leader().await };
        let time = Duration::from_secs(seconds).min(arena.setup.conditions.faults_for / 3);
        arena.pause(at)?;
        arena.pass(time).await;
        arena.resume(at)?;
        returns.push(arena.until_full(Duration::from_secs(60)).await?);
        arena.pass_some(Duration::from_secs(5), Duration::from_secs(8)).await;
    }
    arena.within("full ISR after SIGCONT", &returns, Duration::from_secs(10));
    Ok(())
}
