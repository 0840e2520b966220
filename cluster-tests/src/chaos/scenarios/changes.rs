//! An operator updates a group under load, and moves its position. The coordinator dies during each change, or right after
//! its confirmation.

use std::time::{Duration, Instant, SystemTime};

use broky_client::{Client, GroupChangeError, GroupChanged, GroupSeek, WhenFull};

use crate::chaos::members::GROUP;
use crate::chaos::{Arena, Scenario};
use crate::check::Repeat;
use crate::error::HarnessError;
use crate::history::{self, Event, Nanos};
use crate::journal::now;
use crate::secure::connect;

const LIMIT: Duration = Duration::from_secs(60);
/// A seek backwards goes back by this time.
const REWIND: Duration = Duration::from_secs(2);
/// The lowest `backlog_max` of an update. A backlog of this size holds several minutes of the load.
const BACKLOG_BYTES: u64 = 100 << 20;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "changes",
    about: "updates and seeks of a group while its coordinators die; each confirmed change has its effect",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.plan(&["kill"]);
        setup.expect.leader_change = true;
        setup.group.members = 20;
        (setup.load.rate_per_second, setup.load.payload_bytes) = (500, 256);
        (setup.subscribers.readers, setup.subscribers.filtered) = (1, 0);
        setup.judge = |report, verdict| {
            super::groups::judge(report, verdict);
            let repeated = report.groups.repeats.get(&Repeat::Seek).copied().unwrap_or_default();
            verdict.rule("seeks repeated messages", repeated, repeated > 0);
        };
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let client = connect(arena.cluster.addresses()).await?;
    let (mut updates, mut lost_updates, mut missing, mut skipped, mut not_skipped) = (0, 0, 0, 0, 0);
    while arena.goes_on()? {
        updates += 1;
        lost_updates += u64::from(!update(arena, &client, updates).await?);
        // Each seek excuses the older messages, so check those before the seek.
        missing += arena.crowd.members.catch_up(&arena.crowd.workload).await;
        arena.crowd.members.dismiss().await;
        arena.pass(Duration::from_secs(1)).await;
        let mut waiting = arena.crowd.members.unsettled(&arena.crowd.workload);
        seek(arena, &client, None).await?;
        arena.crowd.members.stay();
        arena.pass(REWIND).await;
        missing += arena.crowd.members.catch_up(&arena.crowd.workload).await;
        let before = waiting.len();
        arena.crowd.members.remove_settled(&mut waiting);
        (skipped, not_skipped) = (skipped + waiting.len(), not_skipped + before - waiting.len());
        seek(arena, &client, Some(REWIND)).await?;
        missing += arena.crowd.members.catch_up(&arena.crowd.workload).await;
    }
    client.close().await;
    arena.verdict.rule("no confirmed update was lost", format!("{lost_updates} of {updates}"), lost_updates == 0);
    arena.verdict.rule("no message was missing between two seeks", missing, missing == 0);
    let measured = format!("{skipped} of {}", skipped + not_skipped);
    arena.verdict.rule("seeks to new messages skipped the whole backlog", measured, skipped > 0 && not_skipped == 0);
    Ok(())
}

/// Gives the group a new limit, and another `when_full`. Returns whether the next coordinator has that limit.
async fn update(arena: &mut Arena, client: &Client, number: u64) -> Result<bool, HarnessError> {
    let (bytes, when_full) =
        (BACKLOG_BYTES + number, if number % 2 == 1 { WhenFull::Reject } else { WhenFull::DropOldest });
    with_a_kill(arena, async || client.update_group(GROUP).backlog_max(bytes).when_full(when_full).await).await?;
    // An update without options changes nothing, and returns the present ones.
    let (changed, _) = confirmed(async || client.update_group(GROUP).await).await?;
    Ok(changed.definition.options.get("backlog_max") == Some(&bytes.to_string()))
}

/// Moves the group back by the time `rewind`, or with `None` to new messages.
async fn seek(arena: &mut Arena, client: &Client, rewind: Option<Duration>) -> Result<(), HarnessError> {
    // Read the wall clock first, so that the other times are not earlier.
    let to = rewind.map_or(GroupSeek::Live, |rewind| GroupSeek::Since(SystemTime::now() - rewind));
    let (begun, begun_ns) = (Instant::now(), now());
    arena.crowd.members.expect_since(begun - rewind.unwrap_or_default());
    let confirmed_ns = with_a_kill(arena, async || client.seek_group(GROUP, to).await).await?;
    if rewind.is_none() {
        arena.crowd.members.expect_since(Instant::now() - now().since(confirmed_ns));
    }
    let since_ns = rewind.and_then(|rewind| Some(Nanos(begun_ns.0.checked_sub(rewind.as_nanos().try_into().ok()?)?)));
    let seek = history::GroupSeek { group: GROUP.to_owned(), begun_ns, since_ns };
    arena.log.journal.note_at(confirmed_ns, Event::GroupSeek(seek));
    Ok(())
}

/// Applies a change, kills the coordinator a moment after the request, and restarts that node. Returns the time of the
/// confirmation.
async fn with_a_kill(
    arena: &mut Arena,
    change: impl AsyncFn() -> Result<GroupChanged, GroupChangeError>,
) -> Result<Nanos, HarnessError> {
    let at = arena.coordinator().await?;
    let killing = async {
        arena.pass_some(Duration::ZERO, Duration::from_millis(60)).await;
        arena.kill(at)?;
        arena.pass_some(Duration::from_millis(100), Duration::from_secs(1)).await;
        arena.start(at)?;
        arena.until_full(LIMIT).await
    };
    let ((_, confirmed_ns), _) = tokio::try_join!(confirmed(change), killing)?;
    Ok(confirmed_ns)
}

/// Repeats a change until the coordinator confirms it. Also returns the time of the confirmation.
async fn confirmed(
    change: impl AsyncFn() -> Result<GroupChanged, GroupChangeError>,
) -> Result<(GroupChanged, Nanos), HarnessError> {
    let since = Instant::now();
    loop {
        match change().await {
            Ok(changed) => return Ok((changed, now())),
            Err(error) if error.is_retryable() && since.elapsed() < LIMIT => {}
            Err(error) => return Err(HarnessError::answer("a change of the group", error.to_string())),
        }
    }
}
