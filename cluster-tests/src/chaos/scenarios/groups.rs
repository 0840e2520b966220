//! A consumer group shares the messages of all producers, while nodes die. The group must miss no message.

use std::time::Duration;

use crate::chaos::{Arena, Scenario, Verdict};
use crate::check::Report;
use crate::error::HarnessError;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "groups",
    about: "50 members of a group join, leave and die at random, and so do its coordinators and leaders",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["kill"]);
        setup.expect.leader_change = true;
        (setup.group.members, setup.group.member_life_max) = (50, Some(Duration::from_secs(20)));
        (setup.load.rate_per_second, setup.load.payload_bytes) = (1_000, 256);
        (setup.subscribers.readers, setup.subscribers.filtered) = (1, 0);
        setup.judge = |report, verdict| {
            judge(report, verdict);
            verdict.rule("members died", report.groups.died, report.groups.died > 0);
        };
    },
    run: |arena| Box::pin(run(arena, true)),
};

pub(super) const COORDINATORS: Scenario = Scenario {
    name: "coordinators",
    about: "only coordinators of the group die, and its members stay; no message reaches the application twice",
    setup: |setup| {
        (SCENARIO.setup)(setup);
        setup.group.member_life_max = None;
        setup.judge = |report, verdict| {
            judge(report, verdict);
            let repeated = report.groups.repeated();
            verdict.rule("no message reached the application twice", repeated, repeated == 0);
        };
    },
    run: |arena| Box::pin(run(arena, false)),
};

async fn run(arena: &mut Arena, with_leaders: bool) -> Result<(), HarnessError> {
    for turn in 0.. {
        if !arena.goes_on()? {
            break;
        }
        let is_leader = with_leaders && turn % 2 == 1;
        let at = if is_leader { arena.busiest().await? } else { arena.coordinator().await? };
        arena.kill(at)?;
        arena.pass_some(Duration::from_millis(100), Duration::from_secs(3)).await;
        arena.start(at)?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(1), Duration::from_secs(5)).await;
    }
    Ok(())
}

pub(super) fn judge(report: &Report, verdict: &mut Verdict) {
    verdict.rule("no gap notice to the group", report.groups.gaps, report.groups.gaps == 0);
}
