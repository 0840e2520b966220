//! Tells the operator when the room for values is short: writes are rejected, or evictable values give way.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use broky_shard::ShardStats;
use serde::{Deserialize, Serialize};

use super::outlook::{NOTHING_LOST, NOTHING_TO_DO, list};
use crate::admin::Admin;
use crate::admin::json::Outlook;
use crate::worker::ToWorker;

/// How long the status mentions a rejection.
const REJECTION_SHOWN_FOR: Duration = Duration::from_mins(1);
/// How long the status mentions an eviction.
const EVICTION_SHOWN_FOR: Duration = Duration::from_mins(10);

/// The recent effects of a lack of room at one node.
#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub(super) struct Shortage {
    is_full: bool,
    is_user_full: bool,
    /// The mean age of the latest evicted values.
    pub(super) evicted_after_seconds: Option<f64>,
}

/// Derives the [`Shortage`] from the counters of the node's shards.
#[derive(Default)]
pub(super) struct Watch {
    full: Counter,
    user_full: Counter,
    evicted: Counter,
    ages_ms: Counter,
    age: Duration,
}

#[derive(Default)]
struct Counter {
    total: u64,
    grown_at: Option<Instant>,
}

impl Counter {
    /// Returns the growth. Concurrent reports can bring an older total after a newer one.
    fn update(&mut self, now: Instant, total: u64) -> u64 {
        let growth = total.saturating_sub(self.total);
        if growth > 0 {
            *self = Self { total, grown_at: Some(now) };
        }
        growth
    }

    fn has_grown_within(&self, now: Instant, time: Duration) -> bool {
        self.grown_at.is_some_and(|at| now.duration_since(at) < time)
    }
}

impl Watch {
    fn look(&mut self, now: Instant, shards: &[ShardStats]) -> Shortage {
        let sum = |of: fn(&ShardStats) -> u64| shards.iter().map(of).fold(0, u64::saturating_add);
        self.full.update(now, sum(|it| it.values_full_messages));
        self.user_full.update(now, sum(|it| it.quota_full_messages));
        let evicted = self.evicted.update(now, sum(|it| it.evicted_values));
        let ages_ms = self.ages_ms.update(now, sum(|it| it.evicted_value_ages_ms));
        self.age = ages_ms.checked_div(evicted).map_or(self.age, Duration::from_millis);
        let is_evicting = self.evicted.has_grown_within(now, EVICTION_SHOWN_FOR);
        Shortage {
            is_full: self.full.has_grown_within(now, REJECTION_SHOWN_FOR),
            is_user_full: self.user_full.has_grown_within(now, REJECTION_SHOWN_FOR),
            evicted_after_seconds: is_evicting.then_some(self.age.as_secs_f64()),
        }
    }
}

impl Admin {
    pub(super) async fn own_shortage(&self) -> Option<Shortage> {
        Some(self.watch_values(self.ask_workers(ToWorker::Counts).await?.into_iter().map(|(shard, _)| shard)))
    }

    /// Call this every few seconds, because a rejection is dated by the call that first sees it.
    pub(super) fn watch_values(&self, shards: impl Iterator<Item = ShardStats>) -> Shortage {
        let shards: Vec<_> = shards.collect();
        self.journal.values.lock().unwrap_or_else(PoisonError::into_inner).look(Instant::now(), &shards)
    }
}

/// Adds the shortages of the named nodes to an outlook. Evictions leave the state as it is: they can last for ever, and scripts
/// wait for `well`.
pub(super) fn add_shortages(outlook: &mut Outlook, nodes: &[(String, Option<Shortage>)]) {
    let names = |has: fn(Shortage) -> bool| {
        list(nodes.iter().filter(|(_, shortage)| shortage.is_some_and(has)).map(|(name, _)| name), "and")
    };
    for (names, cause, cure) in [
        (
            names(|it| it.is_full),
            "the room for values is full",
            "remove values, write them as evictable, or raise --memory",
        ),
        (
            names(|it| it.is_user_full),
            "a user's values have reached their limit",
            "remove values of that user, or raise its share or retained_max in the access file",
        ),
    ] {
        if names.is_empty() {
            continue;
        }
        let fault = format!("writes are rejected at {names}, because {cause}");
        if matches!(outlook.state.as_str(), "well" | "recovered") {
            "full".clone_into(&mut outlook.state);
            outlook.summary = fault;
        } else {
            outlook.summary += &format!("; {fault}");
        }
        add_sentence(&mut outlook.action, NOTHING_TO_DO, cure);
    }
    outlook.evicted_after_seconds =
        nodes.iter().filter_map(|(_, shortage)| shortage.as_ref()?.evicted_after_seconds).min_by(f64::total_cmp);
    if let Some(seconds) = outlook.evicted_after_seconds {
        let loss = format!("evictable values give way, and now last about {}", in_words(seconds));
        add_sentence(&mut outlook.data, NOTHING_LOST, &loss);
        let cure = "if evictable values must last longer, store fewer or smaller ones, or raise --memory";
        add_sentence(&mut outlook.action, NOTHING_TO_DO, cure);
    }
}

/// Appends a sentence, or replaces the text if that is the `placeholder`.
fn add_sentence(text: &mut String, placeholder: &str, sentence: &str) {
    *text = if text == placeholder { sentence.to_owned() } else { format!("{text}; {sentence}") };
}

fn in_words(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.1} s"),
        120.0..7_200.0 => format!("{:.0} minutes", seconds / 60.0),
        _ => format!("{:.0} hours", seconds / 3_600.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_shows_the_latest_evictions_and_ends_by_itself() {
        let now = Instant::now();
        let mut watch = Watch::default();
        let first = ShardStats { evicted_values: 1, evicted_value_ages_ms: 90_000, ..ShardStats::default() };
        watch.look(now, &[first]);
        let later = ShardStats { evicted_values: 3, evicted_value_ages_ms: 94_000, values_full_messages: 1, ..first };
        let expected = Shortage { is_full: true, is_user_full: false, evicted_after_seconds: Some(2.0) };
        assert_eq!(watch.look(now, &[later]), expected);
        assert_eq!(watch.look(now + EVICTION_SHOWN_FOR, &[later]), Shortage::default());
    }
}
