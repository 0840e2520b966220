//! Keeps retries safe in the time around an upgrade from 0.7.0.

use std::time::{Duration, Instant};

use broky_ring::level::Level;
use broky_ring::lineage::founded_at;

use super::{WorkerConfig, now_unix_ns};
use crate::threads::{Cell, task_time};

/// The retry window, and a margin for nodes that learn the feature level late.
const REMEMBERED_FOR: Duration = Duration::from_mins(5);
/// A new cluster has the level of 0.7.0 until all founders have reported theirs. It counts as new for this long.
const FOUNDING_TIME: Duration = Duration::from_secs(5);

/// The role of the identity that 0.7.0 gives a request with a retry key.
#[derive(Clone, Copy)]
pub(crate) enum OlderRetries {
    /// A node of that release may run, so new requests are stored under that identity.
    Used,
    /// A first attempt may have that identity.
    Remembered,
}

/// Tells whether the cluster may have stored a request under the identity of 0.7.0.
pub(super) struct LastOlder {
    /// The latest time at which it may have done so. `None` when it never has.
    at: Cell<Option<Instant>>,
    /// Until then, the cluster is new. Requests with a retry key wait for its level, so that it never needs both identities.
    founding_ends: Instant,
}

impl LastOlder {
    /// A process sees each level of a cluster that is younger than the process. Another cluster may have been upgraded just now.
    pub(super) fn new(config: &WorkerConfig) -> Self {
        let unix_time = Duration::from_nanos(now_unix_ns().try_into().unwrap_or_default());
        let founded = founded_at(config.shard.cluster);
        let has_seen_all = unix_time.checked_sub(founded).is_some_and(|age| age <= config.facts.uptime());
        // The founder's clock can be ahead of this one.
        let founding_left = FOUNDING_TIME.saturating_sub(unix_time.abs_diff(founded));
        let now = Instant::now();
        Self { at: Cell::new((!has_seen_all).then_some(now)), founding_ends: now + founding_left }
    }

    /// Call this with the level of each map that is replaced.
    pub(super) fn note(&self, level: Level) {
        if level < Level::KEEPING && !self.is_founding() {
            self.at.set(Some(Instant::now()));
        }
    }

    fn is_founding(&self) -> bool {
        Instant::now() < self.founding_ends
    }

    /// Whether a new cluster is about to raise its level, which decides the identity of a retry key.
    pub(super) fn awaits_first_level(&self, level: Level) -> bool {
        level < Level::KEEPING && self.is_founding()
    }

    /// The role of the older identity at the cluster's present level.
    pub(super) fn older_retries(&self, level: Level) -> Option<OlderRetries> {
        if level < Level::KEEPING {
            return Some(OlderRetries::Used);
        }
        let is_recent = |at: Instant| task_time().saturating_duration_since(at) < REMEMBERED_FOR;
        self.at.get().is_some_and(is_recent).then_some(OlderRetries::Remembered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_level_counts_only_after_the_founding() {
        let is_noted = |founding_left, level| {
            let last = LastOlder { at: Cell::new(None), founding_ends: Instant::now() + founding_left };
            last.note(level);
            last.at.get().is_some()
        };
        assert!(is_noted(Duration::ZERO, Level::OLDEST));
        assert!(!is_noted(Duration::ZERO, Level::KEEPING));
        assert!(!is_noted(Duration::from_hours(1), Level::OLDEST));
    }
}
