//! Finds out where the logs start, for a group that reads the whole history.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::Starts;
use broky_proto::id::{NodeId, Offset};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Exchange, Question, Workers};
use crate::worker::{ToWorker, WorkerStats};

/// How long to wait for a node's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// One node's answer to [`Question::Starts`].
#[derive(Serialize, Deserialize, Debug)]
pub(super) struct OwnStarts {
    /// The first offset of each log, by the number of its vbucket.
    offsets: BTreeMap<u16, u64>,
    /// When the node's oldest message was stored, in Unix nanoseconds.
    oldest_stored_at: Option<i64>,
}

/// Where the logs start at their leaders. `None` when a vbucket has no leader that answers.
pub(super) async fn all_starts(exchange: &Exchange) -> Option<Starts> {
    let map = exchange.map();
    let asked = map.nodes().map(|(id, node)| async move {
        let answer = timeout(ANSWER_WITHIN, exchange.ask(node, &Question::Starts)).await;
        Some((id, answer.ok()??))
    });
    let answers: BTreeMap<NodeId, OwnStarts> = join_all(asked).await.into_iter().flatten().collect();
    let offsets = map.vbuckets().map(|(id, vbucket)| {
        let own = answers.get(&vbucket.leader?.node)?;
        Some((id, Offset(*own.offsets.get(&id.0)?)))
    });
    let oldest_stored_at = answers.values().filter_map(|own| own.oldest_stored_at).min();
    Some(Starts { offsets: offsets.collect::<Option<_>>()?, oldest_stored_at })
}

pub(super) async fn own_starts(workers: &Workers) -> Option<OwnStarts> {
    let oldest_stored_at = history_start(&workers.ask_all(ToWorker::Stats).await?);
    let logs = workers.ask_all(ToWorker::Logs).await?;
    let offsets = logs.iter().flatten().map(|log| (log.vbucket.0, log.start.0)).collect();
    Some(OwnStarts { offsets, oldest_stored_at })
}

/// The time from which the node has the messages of every key, in Unix nanoseconds.
pub(crate) fn history_start(workers: &[WorkerStats]) -> Option<i64> {
    // Quiet shards keep their old messages beside a flood, so the shard with the shortest history counts.
    let evicting = workers.iter().filter(|worker| worker.shard.evicted_messages > 0);
    let shortest = evicting.filter_map(|worker| worker.oldest_stored_at).max();
    shortest.or_else(|| workers.iter().filter_map(|worker| worker.oldest_stored_at).min())
}
