//! Completes the cluster's [record of losses](broky_ring::loss) with the losses that this node has seen.

use std::time::{Duration, Instant};

use broky_control::rest;
use broky_proto::id::MapVersion;
use broky_ring::command::{BATCH_MAX, Command};
use broky_ring::map::ClusterMap;

use super::Exchange;
use crate::facts::shortages::QUEUE_LOST;
use crate::worker::now_unix_ns;

/// The pause after a proposal, so that the next one has the news of many vbuckets.
const NOTE_PAUSE: Duration = Duration::from_millis(100);
/// A stop waits this long for the record. Without a majority of the voters, it waits in vain.
const RECORDED_WITHIN: Duration = Duration::from_secs(3);
/// How often a node looks whether an hour of the report is over.
const LOOK_EVERY: Duration = Duration::from_mins(1);

/// Measures the present hour of the report, from the moment at which this process has learned of it.
#[derive(Default)]
pub(crate) struct Hour(Option<(MapVersion, Instant)>);

impl Hour {
    /// Takes the hour that the record names. Returns the command that ends it, when it is over.
    pub(crate) fn look(&mut self, now: Instant, hour: Option<MapVersion>) -> Option<Command> {
        self.0 = hour.map(|hour| self.0.filter(|(known, _)| *known == hour).unwrap_or((hour, now)));
        let (hour, since) = self.0?;
        (now.duration_since(since) >= Duration::from_hours(1)).then_some(Command::AgeLosses { hour })
    }
}

/// Adds this node's knowledge to the cluster's record of losses, and counts the hours of the report.
pub(super) async fn keep_recording(exchange: &Exchange) {
    // Before the registration, the map can change by the replay of old log entries.
    if exchange.control.registered().await.is_err() {
        return;
    }
    let mut maps = exchange.control.map();
    let mut hour = Hour::default();
    loop {
        let map = maps.borrow_and_update().clone();
        if let Some(command) = next_note(exchange, &map).or_else(|| hour.look(Instant::now(), map.losses().hour())) {
            // Only the map shows that a proposal is done, so the next round repeats a failed one.
            let _ = exchange.control.propose(command).await;
            tokio::time::sleep(NOTE_PAUSE).await;
            continue;
        }
        tokio::select! {
            () = exchange.facts.losses.news.notified() => {}
            Ok(()) = maps.changed() => {}
            () = rest(LOOK_EVERY) => {}
        }
    }
}

/// Waits until the cluster's record has each loss that only this process knows. Call this before the process ends.
pub(super) async fn until_recorded(exchange: &Exchange) {
    let mut maps = exchange.control.map();
    let recorded = async {
        loop {
            let map = maps.borrow_and_update().clone();
            if next_note(exchange, &map).is_none() || maps.changed().await.is_err() {
                return;
            }
        }
    };
    if tokio::time::timeout(RECORDED_WITHIN, recorded).await.is_err() {
        tracing::warn!("the cluster has not recorded a loss that this node has seen: the status may lack its details");
    }
}

/// The facts that this process knows, and the record lacks.
fn next_note(exchange: &Exchange, map: &ClusterMap) -> Option<Command> {
    // The calendar clock is aligned when the workers start.
    if !exchange.workers.have_started() {
        return None;
    }
    let record = map.losses();
    let mut vbuckets = exchange.facts.losses.unrecorded(record);
    vbuckets.retain(|(id, loss)| map.vbucket(*id).is_some_and(|vbucket| loss.lineage <= vbucket.lineage));
    vbuckets.truncate(BATCH_MAX);
    let signs = exchange.facts.shortages.recent(Instant::now()).into_iter();
    let groups: Vec<String> =
        signs.filter(|it| it.cause == QUEUE_LOST && record.lacks_group(&it.name)).map(|it| it.name).collect();
    let lacks_date = record.hour().is_some() && record.last_unix_s().is_none();
    (lacks_date || !vbuckets.is_empty() || !groups.is_empty()).then(|| {
        let unix_s = exchange.control.cluster_time().calendar_ns(now_unix_ns()) / 1_000_000_000;
        Command::NoteLosses { vbuckets, groups, unix_s }
    })
}
