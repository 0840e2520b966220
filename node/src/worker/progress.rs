//! Reports the progress of this worker's subscriptions to operators.
//!
//! A subscription has a part at each shard, and only that shard knows the part's unread messages. So a report asks the
//! shards, and adds up their answers. The data path keeps no figures for this.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use broky_proto::id::{Offset, Token};
use broky_shard::{ReaderId, Shard, ShardId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Clients, Inboxes, OwnShard, Readers, ToWorker, now_unix_ns};
use crate::threads::give_way;

/// A subscriber, as operators see it.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ReaderReport {
    /// The subscription's id. It is unique only within one worker.
    #[serde(skip)]
    pub(crate) id: ReaderId,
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
    /// The time since the last call of a subscriber that has stopped resuming. `None` while the subscriber has a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent_seconds: Option<f64>,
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
/// A shard reports this many parts in one step.
const PARTS_PER_ANSWER: usize = 256;

/// Asks the shards for the progress of one worker's subscriptions.
pub(super) struct Survey<'a> {
    pub(super) shard: &'a OwnShard,
    pub(super) readers: &'a Readers,
    pub(super) inboxes: &'a Inboxes,
}

/// A worker's request for the parts of its subscriptions.
#[derive(Clone)]
pub(crate) struct Question {
    home: ShardId,
    /// The answer begins after this subscription.
    after: ReaderId,
    /// Whether the answer needs [`Backlog::details`].
    wants_details: bool,
    /// A key and a key_partition. With them, only subscriptions that would receive such a message get details.
    message: Option<(Bytes, Bytes)>,
}

/// The answer of one shard to a [`Question`].
pub(crate) type PartReports = Vec<(ReaderId, Backlog)>;

/// The progress of a subscription, or of one of its parts.
#[derive(Default)]
pub(crate) struct Backlog {
    /// Messages that the worker has handed to the transport.
    pub(super) sent_messages: u64,
    /// Messages in the node's memory that the transport has not taken.
    pub(super) unread_messages: u64,
    /// When the oldest of these messages was stored, in Unix nanoseconds.
    pub(super) unread_since: Option<i64>,
    pub(super) details: Option<Details>,
}

/// The figures of a subscription that take longer to find.
pub(super) struct Details {
    patterns: Vec<String>,
    key_partitions: usize,
    missed_messages: u64,
    /// The next offset in the vbucket of [`Question::message`].
    offset: Option<Offset>,
}

impl Question {
    /// Reports the parts that the asking worker's subscriptions have at this shard.
    pub(super) fn answer(&self, shard: &Shard) -> PartReports {
        let (delivery, config) = (shard.delivery(), shard.config());
        let mut wanted = self.message.as_ref().map(|(key, partition)| delivery.readers_of(key, partition));
        wanted.iter_mut().for_each(|wanted| wanted.sort_unstable());
        let vbucket =
            self.message.as_ref().map(|(key, partition)| config.vbuckets.vbucket_of(Token::of(partition, key)));
        let report = |(reader, part)| {
            let progress = delivery.progress(part)?;
            let is_wanted = self.wants_details && wanted.as_ref().is_none_or(|all| all.binary_search(&part).is_ok());
            let details = delivery.interest(part).filter(|_| is_wanted).map(|interest| Details {
                patterns: interest
                    .patterns()
                    .take(PATTERNS_SHOWN)
                    .map(|it| String::from_utf8_lossy(&it).into_owned())
                    .collect(),
                key_partitions: interest.key_partitions().len(),
                missed_messages: progress.missed_messages + delivery.overtaken_messages(part),
                offset: vbucket.filter(|it| config.owns(*it)).and_then(|it| delivery.position_in(part, it)),
            });
            let (unread_messages, unread_since) = (progress.unread_messages, progress.unread_since);
            Some((reader, Backlog { sent_messages: 0, unread_messages, unread_since, details }))
        };
        shard.parts_of(self.home, self.after).filter_map(report).take(self.parts_max()).collect()
    }

    /// The length of a full answer. A question about a message has one answer, because each one searches all subscriptions.
    fn parts_max(&self) -> usize {
        if self.message.is_some() { usize::MAX } else { PARTS_PER_ANSWER }
    }
}

impl Backlog {
    fn add(&mut self, other: Self) {
        self.sent_messages += other.sent_messages;
        self.unread_messages += other.unread_messages;
        self.unread_since = self.unread_since.into_iter().chain(other.unread_since).min();
        match (&mut self.details, other.details) {
            (Some(sum), Some(details)) => {
                sum.missed_messages += details.missed_messages;
                sum.offset = sum.offset.or(details.offset);
            }
            (None, details) => self.details = details,
            (Some(_), None) => {}
        }
    }
}

impl Survey<'_> {
    /// The largest lag of this worker's subscribers. Omits the subscriptions of groups, which report their own lag.
    pub(super) async fn lag(&self) -> Lag {
        let backlogs = self.backlogs(false, None).await;
        let now = now_unix_ns();
        let mut largest = Lag::default();
        let compare = |(id, backlog)| {
            let lag = self.readers.look(id, |reader| reader.is_subscriber().then(|| reader.lag(&backlog, now)));
            if let Some((messages_max, seconds_max)) = lag.flatten() {
                largest = largest.max(Lag { messages_max, seconds_max });
            }
        };
        in_steps(backlogs, compare).await;
        largest
    }

    /// The number of messages in the node's memory that each subscription of this worker has not read.
    pub(super) async fn unread_messages(&self) -> BTreeMap<ReaderId, u64> {
        self.backlogs(false, None).await.into_iter().map(|(id, backlog)| (id, backlog.unread_messages)).collect()
    }

    /// Describes this worker's subscribers. If `message` has a key and a key_partition, includes only the subscribers
    /// that would receive such a message.
    pub(super) async fn report_readers(&self, clients: &Clients, message: Option<(Bytes, Bytes)>) -> Vec<ReaderReport> {
        let backlogs = self.backlogs(true, message).await;
        let now = now_unix_ns();
        let report = |(id, mut backlog): (ReaderId, Backlog)| {
            let Details { patterns, key_partitions, missed_messages, offset } = backlog.details.take()?;
            self.readers.look(id, |reader| {
                let (lag_messages, lag_seconds) = reader.lag(&backlog, now);
                ReaderReport {
                    id,
                    name: reader.name.to_string(),
                    address: reader.connection.and_then(|id| clients.address(id)),
                    patterns,
                    key_partitions,
                    lag_messages,
                    lag_seconds,
                    delivered_messages: reader.delivered_of(backlog.sent_messages),
                    missed_messages,
                    connected_seconds: reader.opened.map_or(0.0, |opened| opened.elapsed().as_secs_f64()),
                    absent_seconds: reader.absence.map(|(since, _)| since.elapsed().as_secs_f64()),
                    offset: offset.map(|offset| offset.0),
                }
            })
        };
        let mut reports = Vec::with_capacity(backlogs.len());
        in_steps(backlogs, |entry| reports.extend(report(entry))).await;
        reports
    }

    /// Asks all shards for the parts of this worker's subscriptions. Omits the subscriptions of other nodes.
    async fn backlogs(&self, wants_details: bool, message: Option<(Bytes, Bytes)>) -> BTreeMap<ReaderId, Backlog> {
        let home = self.shard.read().config().shard;
        let question = Question { home, after: ReaderId::default(), wants_details, message };
        let mut backlogs = BTreeMap::<ReaderId, Backlog>::new();
        if self.shard.read().subscriptions() == 0 {
            return backlogs;
        }
        for (shard, inbox) in (0..).zip(self.inboxes.of_shards()) {
            let mut next = Some(question.after);
            while let Some(after) = next {
                let asked = Question { after, ..question.clone() };
                let parts = if shard == home.0 {
                    asked.answer(&self.shard.read())
                } else {
                    let (answer, answered) = oneshot::channel();
                    // Sending and receiving fail only when the node stops.
                    let _ = inbox.send(ToWorker::Parts(asked, answer));
                    answered.await.unwrap_or_default()
                };
                next = parts.last().map(|(id, _)| *id).filter(|_| parts.len() == question.parts_max());
                parts.into_iter().for_each(|(id, part)| backlogs.entry(id).or_default().add(part));
                if next.is_some() {
                    give_way().await;
                }
            }
        }
        let mut open = BTreeMap::new();
        let complete = |(id, mut backlog): (ReaderId, Backlog)| {
            let Some(own) = self.shard.read().home_progress(id) else { return };
            let (unread_messages, unread_since) = (own.queued_messages, own.queued_since);
            backlog.add(Backlog { sent_messages: own.sent_messages, unread_messages, unread_since, details: None });
            open.insert(id, backlog);
        };
        in_steps(backlogs, complete).await;
        open
    }
}

async fn in_steps(backlogs: BTreeMap<ReaderId, Backlog>, mut visit: impl FnMut((ReaderId, Backlog))) {
    const READERS_PER_STEP: usize = 256;
    for (count, entry) in (1..).zip(backlogs) {
        visit(entry);
        if count % READERS_PER_STEP == 0 {
            give_way().await;
        }
    }
}
