//! Tracks the client of each subscription, and its lag.
//!
//! A sent message may wait for a long time in socket buffers and HTTP/2 windows, and should count as lag during that
//! time. So a client can report how many messages its application has *taken* from the client library. Without such
//! reports, a message counts as taken when the node has sent it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::task::{Context, Waker};
use std::time::Instant;

use broky_delivery::{Delivery, ReaderProgress, SubscriptionId};
use broky_proto::id::Token;
use broky_proto::limits::NAME_BYTES_MAX;
use broky_proto::v1::Progress;
use broky_shard::Shard;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::connection::Clients;
use super::{ConnectionId, now_unix_ns};

/// The client, node or consumer group that reads a subscription.
#[derive(Default)]
struct Reader {
    waker: Option<Waker>,
    /// The client's connection. `None` when the reader is another node or a consumer group.
    connection: Option<ConnectionId>,
    name: Box<str>,
    /// When the subscription opened. `None` marks an unused entry of `Readers::table`.
    opened: Option<Instant>,
    /// The progress that the client has reported. `None` when it reports none.
    taken: Option<Taken>,
}

/// The progress that a client has reported.
struct Taken {
    messages: u64,
    /// The broker's timestamp of the newest message that the client's program has taken, in Unix nanoseconds.
    ts_broker: i64,
    /// The time since which the client has had unread messages, in Unix nanoseconds. `None` when the client's program
    /// has taken all sent messages.
    waiting_since: Option<i64>,
}

/// A subscriber, as operators see it.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ReaderReport {
    /// The subscription's id. It is unique only within one worker.
    #[serde(skip)]
    pub(crate) id: SubscriptionId,
    /// The name that the client gave, or else its `user-agent`.
    pub name: String,
    /// The client's address.
    pub address: Option<SocketAddr>,
    /// The patterns as text. Bytes that are not UTF-8 are replaced.
    pub patterns: Vec<String>,
    /// The number of key_partitions in the subscription's filter. 0 when the subscription has no such filter.
    pub key_partitions: usize,
    /// The number of messages that the client's program has not taken.
    pub lag_messages: u64,
    /// The age of the oldest message that the client's program has not taken.
    pub lag_seconds: f64,
    /// The number of messages that the node has sent.
    pub delivered_messages: u64,
    /// The number of messages that the subscriber has missed in gaps.
    pub missed_messages: u64,
    /// The time since the subscription opened.
    #[serde(default)]
    pub connected_seconds: f64,
    /// The reader's next offset in the vbucket of the key that the operator asked about. `None` in a report that is not
    /// about one key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
}

impl ReaderReport {
    /// The subscriber's name and address, for log and status texts.
    pub(crate) fn who(&self) -> String {
        let address = self.address.map(|address| format!(" at {address}")).unwrap_or_default();
        format!("{}{address}", self.name)
    }
}

/// The largest lags among several readers.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(crate) struct Lag {
    /// The largest number of unread messages that any reader has.
    pub messages_max: u64,
    /// The age in seconds of the oldest message that any of the readers has not read.
    pub seconds_max: f64,
}

impl Lag {
    /// For each field, the larger of the two values.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            messages_max: self.messages_max.max(other.messages_max),
            seconds_max: self.seconds_max.max(other.seconds_max),
        }
    }
}

/// How many patterns of a subscription a report shows at most.
const PATTERNS_SHOWN: usize = 16;

/// The client behind each subscription, by the index of the subscription.
#[derive(Default)]
pub(super) struct Readers {
    table: RefCell<Vec<Reader>>,
    /// Notified when a subscription opens.
    pub(super) opened: Notify,
}

impl Readers {
    /// Registers the reader of a subscription. `connection` is `None` when the reader is another node or a consumer
    /// group.
    pub(super) fn open(&self, id: SubscriptionId, connection: Option<ConnectionId>, name: &str) {
        let end = name.floor_char_boundary(NAME_BYTES_MAX);
        let name = name.get(..end).unwrap_or_default().into();
        let mut readers = self.table.borrow_mut();
        if readers.len() <= id.index() {
            readers.resize_with(id.index() + 1, Default::default);
        }
        if let Some(reader) = readers.get_mut(id.index()) {
            *reader = Reader { connection, name, opened: Some(Instant::now()), ..Reader::default() };
        }
        self.opened.notify_one();
    }

    pub(super) fn close(&self, id: SubscriptionId) {
        let mut readers = self.table.borrow_mut();
        if let Some(reader) = readers.get_mut(id.index()) {
            *reader = Reader::default();
        }
        while readers.last().is_some_and(|reader| reader.opened.is_none()) {
            readers.pop();
        }
    }

    /// Registers the reader's task, so that [`wake`](Self::wake) wakes it when the next frame is ready.
    pub(super) fn wait(&self, id: SubscriptionId, cx: &Context<'_>) {
        if let Some(reader) = self.table.borrow_mut().get_mut(id.index())
            && !reader.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            reader.waker = Some(cx.waker().clone());
        }
    }

    /// Wakes the readers that wait for their next frame.
    pub(super) fn wake(&self, ids: impl Iterator<Item = SubscriptionId>) {
        let mut readers = self.table.borrow_mut();
        for id in ids {
            if let Some(waker) = readers.get_mut(id.index()).and_then(|reader| reader.waker.take()) {
                waker.wake();
            }
        }
    }

    pub(super) fn connection_of(&self, id: SubscriptionId) -> Option<ConnectionId> {
        self.table.borrow().get(id.index())?.connection
    }

    /// Records the progress that a client has reported.
    pub(super) fn note_progress(&self, delivery: &Delivery, id: SubscriptionId, progress: &Progress) {
        let sent_messages = delivery.sent_messages(id);
        let mut readers = self.table.borrow_mut();
        let Some(reader) = readers.get_mut(id.index()) else { return };
        let waiting_since = reader.taken.as_ref().and_then(|taken| taken.waiting_since);
        reader.taken = Some(Taken {
            messages: progress.messages.min(sent_messages),
            ts_broker: progress.ts_broker,
            waiting_since: waiting_since.filter(|_| progress.messages < sent_messages),
        });
    }

    /// Call this after sending a frame to a subscriber. If the subscriber was caught up and now has unread messages,
    /// records the current time as the start of its lag.
    pub(super) fn note_sent(&self, delivery: &Delivery, id: SubscriptionId) {
        let mut readers = self.table.borrow_mut();
        let taken = readers.get_mut(id.index()).and_then(|reader| reader.taken.as_mut());
        let Some(taken) = taken.filter(|taken| taken.waiting_since.is_none()) else { return };
        if delivery.sent_messages(id) > taken.messages {
            taken.waiting_since = Some(now_unix_ns());
        }
    }

    /// The largest lag of all readers.
    pub(super) fn lag(&self, delivery: &Delivery) -> Lag {
        let now = now_unix_ns();
        let readers = self.table.borrow();
        let lags = delivery.progress().map(|progress| lag(readers.get(progress.id.index()), &progress, now));
        lags.map(|(messages_max, seconds_max)| Lag { messages_max, seconds_max }).fold(Lag::default(), Lag::max)
    }

    /// Describes this worker's subscribers. If `asked` has a key and a key_partition, includes only the subscribers
    /// that would receive such a message.
    pub(super) fn report(&self, shard: &Shard, clients: &Clients, asked: Option<&(Bytes, Bytes)>) -> Vec<ReaderReport> {
        let now = now_unix_ns();
        let delivery = shard.delivery();
        let readers = self.table.borrow();
        let wanted: Option<BTreeSet<_>> =
            asked.map(|(key, partition)| delivery.readers_of(key, partition).into_iter().collect());
        let vbucket = asked.map(|(key, partition)| shard.config().vbuckets.vbucket_of(Token::of(partition, key)));
        let is_wanted = |progress: &ReaderProgress| wanted.as_ref().is_none_or(|wanted| wanted.contains(&progress.id));
        let report = |progress: ReaderProgress| {
            let reader = readers.get(progress.id.index())?;
            let interest = delivery.interest(progress.id)?;
            let (lag_messages, lag_seconds) = lag(Some(reader), &progress, now);
            let patterns = interest.patterns().take(PATTERNS_SHOWN);
            Some(ReaderReport {
                id: progress.id,
                name: reader.name.to_string(),
                address: reader.connection.and_then(|id| clients.address(id)),
                patterns: patterns.map(|pattern| String::from_utf8_lossy(&pattern).into_owned()).collect(),
                key_partitions: interest.key_partitions().len(),
                lag_messages,
                lag_seconds,
                delivered_messages: reader.taken.as_ref().map_or(progress.sent_messages, |taken| taken.messages),
                missed_messages: progress.missed_messages + delivery.overtaken_messages(progress.id),
                connected_seconds: reader.opened.map_or(0.0, |opened| opened.elapsed().as_secs_f64()),
                offset: vbucket.and_then(|vbucket| Some(delivery.position_in(progress.id, vbucket)?.0)),
            })
        };
        delivery.progress().filter(is_wanted).filter_map(report).collect()
    }
}

/// How far a reader is behind: in messages, and in seconds.
fn lag(reader: Option<&Reader>, progress: &ReaderProgress, now: i64) -> (u64, f64) {
    let taken = reader.and_then(|reader| reader.taken.as_ref());
    let waiting = taken.map_or(0, |taken| progress.sent_messages.saturating_sub(taken.messages));
    let waiting_since = taken.and_then(|taken| taken.waiting_since.map(|since| since.max(taken.ts_broker)));
    // The lag in seconds is the age of the oldest unread message. If there are sent messages that the client has not
    // taken, the oldest is among them. Otherwise it is the first unsent message.
    let since = waiting_since.filter(|_| waiting > 0).or(progress.unread_since);
    #[expect(clippy::cast_precision_loss, reason = "shown with three digits")]
    let seconds = since.map_or(0.0, |since| now.saturating_sub(since).max(0) as f64 / 1e9);
    (progress.unread_messages + waiting, seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(sent_messages: u64, unread_messages: u64, unread_since: Option<i64>) -> ReaderProgress {
        ReaderProgress {
            id: SubscriptionId::default(),
            sent_messages,
            missed_messages: 0,
            unread_messages,
            unread_since,
        }
    }

    #[test]
    fn messages_in_buffers_count_until_the_program_has_taken_them() {
        let second = 1_000_000_000;
        let taken = |messages, waiting_since| Reader {
            taken: Some(Taken { messages, ts_broker: 2 * second, waiting_since }),
            ..Reader::default()
        };
        let now = 10 * second;
        assert_eq!(lag(Some(&taken(40, Some(3 * second))), &progress(100, 7, Some(8 * second)), now), (67, 7.0));
        assert_eq!(lag(Some(&taken(100, None)), &progress(100, 7, Some(8 * second)), now), (7, 2.0));
        assert_eq!(lag(Some(&taken(100, None)), &progress(100, 0, None), now), (0, 0.0));
        // This client does not report its progress.
        assert_eq!(lag(None, &progress(100, 7, Some(8 * second)), now), (7, 2.0));
    }
}
