//! Stores how far each partition of a Kafka topic has been copied into broky. This *position* is stored as a retained
//! value: broky keeps the latest message of its key.
//!
//! A position has the Kafka offset of the next record, and the producer id for pushing the records. broky deduplicates
//! by producer id and sequence, and the sequence comes from the record's offset. So a restart at an old position stores
//! no duplicates.
//!
//! In a recreated topic, offsets and thus sequences start again. The position then gets a new producer id, or broky
//! would drop the new records as duplicates.
//!
//! The position has the same `key_partition` as the records, so both are in one vbucket. When all replicas of this
//! vbucket are lost, the position is lost together with the records.

use std::collections::BTreeMap;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::num::NonZeroU64;

use broky_client::{Client, Message, PushError, SubscribeError, SubscribeOptions};

/// All stored positions have message keys with this prefix. Patterns such as `*` do not match them.
const PREFIX: &str = "!system/kafka";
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

/// How far a Kafka partition has been copied into broky.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The offset of the next record in Kafka.
    pub(crate) next: u64,
    /// The producer id with which the records are pushed, so that broky can drop duplicates.
    pub(crate) producer: NonZeroU64,
}

impl Position {
    /// A position at this offset, with a new random producer id.
    pub(crate) fn new(next: u64) -> Self {
        // The standard library seeds each `RandomState` differently, so the hash of no input serves as a random number.
        let random = RandomState::new().build_hasher().finish();
        Self { next, producer: NonZeroU64::new(random).unwrap_or(NonZeroU64::MIN) }
    }

    fn encode(self) -> String {
        format!("next={} producer={:016x}", self.next, self.producer)
    }

    fn decode(text: &[u8]) -> Option<Self> {
        let (next, producer) = std::str::from_utf8(text).ok()?.strip_prefix("next=")?.split_once(" producer=")?;
        Some(Self { next: next.parse().ok()?, producer: u64::from_str_radix(producer, 16).ok()?.try_into().ok()? })
    }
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

    fn key(&self, end: &str) -> String {
        format!("{PREFIX}/{}/{}/{end}", self.source, self.name)
    }

    /// Reads the positions from broky.
    pub(crate) async fn load(&self, client: &Client) -> Result<Stored, SubscribeError> {
        let prefix = self.key("");
        let pattern = prefix.replace('\\', r"\\").replace('*', r"\*").replace('?', r"\?") + "*";
        let mut subscription = client.subscription(SubscribeOptions::new([pattern])).latest().await?;
        let mut stored = Stored::default();
        while let Some(batch) = subscription.next_batch().await {
            let batch = batch?;
            for message in batch.messages() {
                let end = message.key().strip_prefix(prefix.as_bytes()).unwrap_or_default();
                let Ok(end) = std::str::from_utf8(end) else { continue };
                stored.is_started |= end == STARTED && !message.payload().is_empty();
                if let (Ok(partition), Some(position)) = (end.parse(), Position::decode(message.payload())) {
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
    pub(crate) async fn save(&self, client: &Client, partition: i32, position: Position) -> Result<(), PushError> {
        let message = Message::new(self.key(&partition.to_string()), position.encode());
        push(client, message.key_partition(self.key_partition(partition))).await
    }

    /// Stores the marker [`STARTED`], which records that the copying of this topic has begun. Call this after saving
    /// the start position of every existing partition.
    pub(crate) async fn save_started(&self, client: &Client) -> Result<(), PushError> {
        push(client, Message::new(self.key(STARTED), "yes")).await
    }
}

async fn push(client: &Client, message: Message) -> Result<(), PushError> {
    client.push(&[message.retain(true)]).await?.into_iter().try_for_each(|outcome| outcome.map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_survives_being_stored() {
        let position = Position::new(4711);
        assert_eq!(Position::decode(position.encode().as_bytes()), Some(position));
        assert_ne!(Position::new(0).producer, position.producer);
        for wrong in ["", "next=1", "next=1 producer=0", "next=-1 producer=1", "next=1 producer=x"] {
            assert_eq!(Position::decode(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
