//! Records the message counts of the last minutes, for the charts of the status page. Also publishes an event when a
//! subscriber misses messages.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use broky_control::rest;
use broky_shard::ReaderId;

use super::events::Kind;
use crate::admin::Admin;
use crate::exchange::ask;
use crate::worker::ToWorker;

/// How often the node samples its message counters for the charts of the status page.
const EVERY: Duration = Duration::from_secs(2);
/// The history keeps at most this many samples. With one sample every two seconds, they cover five minutes.
const POINTS_MAX: usize = 150;

/// The number of messages that each subscription has missed, by worker index and subscription id.
type Missed = HashMap<(usize, ReaderId), u64>;

/// Samples of the node's message counters from the last minutes, oldest first. Each sample is (time, total pushed,
/// total delivered).
#[derive(Default)]
pub(crate) struct History(VecDeque<(Instant, u64, u64)>);

impl History {
    fn note(&mut self, pushed: u64, delivered: u64) {
        if self.0.len() >= POINTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), pushed, delivered));
    }

    /// The samples, oldest first. Each is (age in seconds, total pushed, total delivered).
    pub(crate) fn points(&self) -> Vec<(f64, u64, u64)> {
        self.0.iter().map(|(at, pushed, delivered)| (at.elapsed().as_secs_f64(), *pushed, *delivered)).collect()
    }
}

/// Records the message counts, and publishes an event for each subscriber that has missed messages, and for each recovery.
/// Never returns.
pub(crate) async fn keep_history(admin: Arc<Admin>) {
    let (mut gaps, mut missed) = (0, Missed::new());
    loop {
        rest(EVERY).await;
        admin.announce_recovered().await;
        let workers = admin.workers.ask_all(ToWorker::Counts).await;
        let Some(workers) = workers.filter(|workers| !workers.is_empty()) else { continue };
        admin.watch_shortages(&workers);
        let pushed = workers.iter().map(|it| it.shard.messages_of_clients()).sum();
        let delivered = workers.iter().map(|it| it.delivery.delivered_messages).sum();
        admin.journal.history.lock().unwrap_or_else(PoisonError::into_inner).note(pushed, delivered);
        let gaps_now: u64 = workers.iter().map(|it| it.delivery.gaps).sum();
        if std::mem::replace(&mut gaps, gaps_now) != gaps_now {
            admin.report_missed(&mut missed).await;
        }
    }
}

impl Admin {
    /// Publishes an event for each subscriber that has missed messages since the last call. `known` holds each
    /// subscriber's total of missed messages from the last call. This call updates the totals.
    async fn report_missed(&self, known: &mut Missed) {
        let mut missed = Vec::new();
        for (worker, inbox) in self.workers.inboxes().iter().enumerate() {
            let Some(readers) = ask(inbox, |answer| ToWorker::Readers(None, answer)).await else { return };
            let readers = readers.into_iter().filter(|reader| reader.missed_messages > 0 && reader.group().is_none());
            missed.extend(readers.map(|reader| ((worker, reader.id), reader)));
        }
        let mut now = Missed::new();
        for (id, reader) in missed {
            let news = reader.missed_messages.saturating_sub(known.get(&id).copied().unwrap_or_default());
            if news > 0 {
                self.announce(Kind::SubscriberMissed { subscriber: reader.who(), messages: news });
            }
            now.insert(id, reader.missed_messages);
        }
        *known = now;
    }
}
