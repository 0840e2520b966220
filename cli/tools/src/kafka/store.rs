//! Stores the positions of a topic in broky, as retained values: broky keeps the latest message of each key.
//!
//! A position has the same `key_partition` as the records, so both are in one vbucket. When all replicas of this vbucket
//! are lost, the position is lost together with the records.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_client::{Client, Message, PushError, SubscribeError, SubscribeOptions};
use broky_proto::system::KAFKA_POSITIONS;

use super::lock::Lease;
use super::position::Position;
use crate::group_name;

/// How often a running source stores an unchanged value again, because broky may have lost it.
pub(super) const REPAIR_EVERY: Duration = Duration::from_secs(5);
/// The key suffix of a marker, which records that the copying of a topic has begun. The tool stores it after saving the
/// start position of every existing partition. Partitions that appear later are copied from their earliest offset,
/// regardless of `--from`.
const STARTED: &str = "started";

/// A topic of a Kafka cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Topic {
    /// The name of the Kafka cluster, given by the user.
    pub(crate) source: String,
    pub(crate) name: String,
}

/// Reads and writes the positions of a topic.
#[derive(Clone)]
pub(super) struct Store {
    pub(super) topic: Topic,
    pub(super) broky: Client,
    /// Without a valid lease, a write waits for ever.
    pub(super) lease: Lease,
}

/// The stored positions of a topic.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct Stored {
    pub(crate) positions: BTreeMap<i32, Position>,
    /// Whether the copying of this topic has begun ([`STARTED`]). Each partition that existed at the beginning got a
    /// position. So if this is true, a partition without a position counts as created later.
    pub(crate) is_started: bool,
}

impl Topic {
    /// The `key_partition` for all records of a Kafka partition. With the same `key_partition`, the records go to one
    /// vbucket and stay in order.
    pub(crate) fn key_partition(&self, partition: i32) -> String {
        format!("{}/{partition}", self.name)
    }

    /// The name of the group that serves as the topic's lock.
    pub(crate) fn lock_name(&self) -> String {
        let name = format!("kafka.{}.{}", self.source, self.name);
        // Stored locks have the plain name. A dot in the source would make it ambiguous.
        match self.source.contains('.') {
            true => group_name::with_hash(&name, &self.key("")),
            false => group_name::shortened(name, &self.key("")),
        }
    }

    fn key(&self, end: &str) -> String {
        format!("{KAFKA_POSITIONS}/{}/{}/{end}", self.source, self.name)
    }
}

impl Store {
    /// Reads the positions from broky.
    pub(crate) async fn load(&self) -> Result<Stored, SubscribeError> {
        let prefix = self.topic.key("");
        let pattern = prefix.replace('\\', r"\\").replace('*', r"\*").replace('?', r"\?") + "*";
        let mut subscription = self.broky.subscription(SubscribeOptions::new([pattern])).latest().await?;
        let mut stored = Stored::default();
        while let Some(batch) = subscription.next_batch().await {
            let batch = batch?;
            for message in batch.messages() {
                let end = message.key().strip_prefix(prefix.as_bytes()).unwrap_or_default();
                let Ok(end) = std::str::from_utf8(end) else { continue };
                stored.is_started |= end == STARTED && !message.payload().is_empty();
                if let (Ok(partition), Some(position)) =
                    (end.parse(), Position::decode(message.payload(), &message.headers()))
                {
                    stored.positions.insert(partition, position);
                }
            }
            if batch.has_latest() {
                break;
            }
        }
        Ok(stored)
    }

    /// Stores the position of a partition.
    pub(crate) async fn save(&self, partition: i32, position: Position) -> Result<(), PushError> {
        let message = position.encode(self.topic.key(&partition.to_string()));
        self.push(message.key_partition(self.topic.key_partition(partition))).await
    }

    /// Removes the position of a partition.
    pub(crate) async fn forget(&self, partition: i32) -> Result<(), PushError> {
        let message = Message::new(self.topic.key(&partition.to_string()), "");
        self.push(message.key_partition(self.topic.key_partition(partition))).await
    }

    /// Stores the marker [`STARTED`], which records that the copying of this topic has begun. Call this after saving
    /// the start position of every existing partition.
    pub(crate) async fn save_started(&self) -> Result<(), PushError> {
        self.push(Message::new(self.topic.key(STARTED), "yes")).await
    }

    async fn push(&self, message: Message) -> Result<(), PushError> {
        if !self.lease.is_valid() {
            // Another source may have the lock. The caller's task ends when that is known.
            std::future::pending::<()>().await;
        }
        self.broky.push(&[message.retain(true)]).await?.into_iter().try_for_each(|outcome| outcome.map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topic_has_its_own_lock() {
        let lock = |source: &str, name: &str| Topic { source: source.into(), name: name.into() }.lock_name();
        assert_eq!(lock("kafka", "b.c"), "kafka.kafka.b.c");
        let long = "t".repeat(248);
        let topics = [("a", "b.c"), ("a.b", "c"), ("a b", "c"), ("a_b", "c"), ("a/b", "c"), ("a", &format!("{long}1"))];
        let locks: std::collections::BTreeSet<_> = topics.map(|(source, name)| lock(source, name)).into();
        assert!(locks.len() == topics.len() && !locks.contains(&lock("a", &format!("{long}2"))), "{locks:?}");
        assert!(locks.iter().all(|name| group_name::is_valid(name)), "{locks:?}");
    }
}
