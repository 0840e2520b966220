//! A worker's part in safe retries: the steps of the retry window, and the time around an upgrade from 0.7.0.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_replication::retry_window_step;
use broky_ring::level::Level;
use broky_ring::lineage::founded_at;

use super::{Worker, WorkerConfig, now_unix_ns};
use crate::threads::{Cell, task_time};

/// The retry window, and a margin for nodes that learn the feature level late.
const REMEMBERED_FOR: Duration = Duration::from_mins(5);

/// The role of the identity that 0.7.0 gives a request with a retry key.
#[derive(Clone, Copy)]
pub(crate) enum OlderRetries {
    /// A node of that release may run, so new requests are stored under that identity.
    Used,
    /// A first attempt may have that identity.
    Remembered,
}

/// The latest time at which the cluster may have had a node of 0.7.0. `None` when it never had one.
pub(super) struct LastOlder(Cell<Option<Instant>>);

impl LastOlder {
    /// A process sees each level of a cluster that is younger than the process. Another cluster may have been upgraded just now.
    pub(super) fn new(config: &WorkerConfig) -> Self {
        let unix_time = Duration::from_nanos(now_unix_ns().try_into().unwrap_or_default());
        let cluster_age = unix_time.checked_sub(founded_at(config.shard.cluster));
        let has_seen_all = cluster_age.is_some_and(|age| age <= config.facts.uptime());
        Self(Cell::new((!has_seen_all).then(Instant::now)))
    }

    /// Call this with the level of each map that is replaced. A new cluster has the level 0, and takes no retry key then.
    pub(super) fn note(&self, level: Level) {
        if (Level::RETRY_KEYS..Level::KEEPING).contains(&level) {
            self.0.set(Some(Instant::now()));
        }
    }
}

impl Worker {
    pub(super) fn older_retries(&self) -> Option<OlderRetries> {
        if self.peers.borrowed_map().level() < Level::KEEPING {
            return Some(OlderRetries::Used);
        }
        let is_recent = |at: Instant| task_time().saturating_duration_since(at) < REMEMBERED_FOR;
        self.last_older.0.get().is_some_and(is_recent).then_some(OlderRetries::Remembered)
    }

    pub(super) async fn keep_aging_retries(self: Arc<Self>) {
        loop {
            tokio::time::sleep(retry_window_step()).await;
            self.act(|shard, out| shard.age_retries(out));
        }
    }
}
