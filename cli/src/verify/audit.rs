//! Reads acknowledged messages again, to check that the cluster still has them.
//!
//! Each audit sets a [`Mark`], and reads the history up to it. It judges only the messages before the previous mark.
//! So whenever a fault happens, the messages of at least one period are read again after it. The last audit judges all.
//!
//! A reading resumes at a mark, and not at the earliest message, because only then does a node report evictions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broky_client::{Client, ResumeToken, Start, SubscribeError};

use super::keys::Keys;
use super::ledger::Reading;
use super::load::{NAME, POLL, RETRY_AFTER, Run};
use super::lock;

const PERIOD: Duration = Duration::from_secs(30);

/// A position in the history. The messages from `number` on lie after it.
#[derive(Clone)]
struct Mark {
    position: ResumeToken,
    number: u64,
}

/// Audits until the load has ended and every message is judged. All messages lie after `start`.
pub(super) async fn audit_all(run: Arc<Run>, start: ResumeToken) -> anyhow::Result<()> {
    let mut previous = Mark { position: start.clone(), number: 0 };
    let mut from = start;
    loop {
        let is_last = tokio::time::timeout(PERIOD, run.ending()).await.is_ok();
        let end = if is_last { run.ledger().pushed() } else { previous.number };
        let mark = audit(&run, &from, end).await;
        if is_last {
            return Ok(());
        }
        from = std::mem::replace(&mut previous, mark).position;
    }
}

/// A position after every message that is acknowledged by now.
pub(super) async fn present_position(client: &Client, keys: &Keys) -> Result<ResumeToken, SubscribeError> {
    let live = client.subscription(keys.subscription().credit(1)).name(NAME).current().await?;
    live.resume_token().ok_or_else(|| SubscribeError::InvalidDelivery("no position".to_owned()))
}

/// Judges the messages below `end`. Retries without a limit: `Load::finish` has the time limit.
async fn audit(run: &Run, from: &ResumeToken, end: u64) -> Mark {
    let wait_for = |words: &str| words.clone_into(&mut lock(&run.audit_obstacle));
    wait_for("pushes get no answer");
    while !run.ledger().is_answered_below(end) {
        tokio::time::sleep(POLL).await;
    }
    wait_for("no node serves the history");
    let (reading, mark) = loop {
        match reread(run, from).await {
            Ok(read) => break read,
            Err(error) => wait_for(&format!("cannot read the history: {error}")),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    };
    wait_for("the live subscriber still lacks messages");
    while !run.ledger().judge(Instant::now(), &reading, end) {
        tokio::time::sleep(POLL).await;
    }
    mark
}

async fn reread(run: &Run, from: &ResumeToken) -> anyhow::Result<(Reading, Mark)> {
    let position = present_position(&run.client, &run.keys).await?;
    let number = run.ledger().pushed();
    let mut reading = run.ledger().begin_audit();
    reading.is_cluster_lost = position.cluster_id() != from.cluster_id();
    let start = if reading.is_cluster_lost { Start::Earliest } else { Start::Resume(from.clone()) };
    let options = run.keys.subscription().start(start);
    let mut history = run.client.subscription(options).name(NAME).until(position.clone()).await?;
    while let Some(batch) = tokio::time::timeout(run.timeout, history.next_batch()).await.context("it stalls")? {
        let batch = batch?;
        batch.gaps().for_each(|gap| reading.gaps.add(gap));
        for message in batch.messages().filter_map(|message| run.keys.parse(message)) {
            run.ledger().handle_reread(&mut reading, message);
        }
    }
    reading.has_expired = history.expired_messages() > 0;
    Ok((reading, Mark { position, number }))
}
