//! Stores how far each partition of a Kafka topic has been copied into broky. This *position* is stored as a retained
//! value: broky keeps the latest message of its key.
//!
//! A position has the Kafka offset of the next record, and the producer id for pushing the records. broky deduplicates
//! by producer id and sequence, and the sequence comes from the record's offset. So a restart at an old position stores
//! no duplicates.
//!
//! In a recreated or truncated topic, offsets and thus sequences are used again. The position then gets a new producer
//! id, or broky would drop the new records as duplicates. The topic's id and the leader epoch reveal these two cases.
//! They are headers of the stored message, because release 0.2 reads the payload and accepts no further fields in it.
//!
//! The position has the same `key_partition` as the records, so both are in one vbucket. When all replicas of this
//! vbucket are lost, the position is lost together with the records.

use std::collections::hash_map::RandomState;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, Hasher as _};
use std::num::NonZeroU64;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use broky_client::{Client, Message, PushError, SubscribeError, SubscribeOptions};
use bytes::Bytes;

use super::wire::{LeaderEpoch, TopicId};
use crate::tools::group_name;

/// All stored positions have message keys with this prefix. Patterns such as `*` do not match them.
const PREFIX: &str = "!system/kafka";
/// The key suffix of a marker, which records that the copying of a topic has begun. The tool stores it after saving the
/// start position of every existing partition. Partitions that appear later are copied from their earliest offset,
/// regardless of `--from`.
const STARTED: &str = "started";
/// The header with the topic's id, written as Kafka's tools show it.
const TOPIC_ID_HEADER: &str = "topic-id";
/// The header with the leader epoch and its start, as in `7@1200`.
const EPOCH_HEADER: &str = "leader-epoch";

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
    /// `None` when Kafka has no topic ids, or release 0.2 stored the position.
    pub(crate) topic_id: Option<TopicId>,
    /// The epoch of the record before `next`, if it is known.
    pub(crate) epoch: Option<Epoch>,
}

/// The part of a partition that one leader has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Epoch {
    pub(crate) number: LeaderEpoch,
    /// The offset at which the copy entered this epoch.
    pub(crate) start: u64,
}

impl Position {
    /// A position at this offset, with a new random producer id.
    pub(crate) fn new(next: u64, topic_id: Option<TopicId>) -> Self {
        // The standard library seeds each `RandomState` differently, so the hash of no input serves as a random number.
        let random = RandomState::new().build_hasher().finish();
        Self { next, producer: NonZeroU64::new(random).unwrap_or(NonZeroU64::MIN), topic_id, epoch: None }
    }

    /// The same offset, within this epoch.
    pub(crate) fn in_epoch(self, number: Option<LeaderEpoch>) -> Self {
        let same = self.epoch.filter(|epoch| Some(epoch.number) == number);
        Self { epoch: same.or(number.map(|number| Epoch { number, start: self.next })), ..self }
    }

    /// The position after records of this epoch that end before `end`. Earlier records change nothing.
    pub(crate) fn after(self, end: u64, epoch: Option<LeaderEpoch>) -> Self {
        if end > self.next { Self { next: end, ..self.in_epoch(epoch) } } else { self }
    }

    fn encode(self, key: String) -> Message {
        let mut message = Message::new(key, format!("next={} producer={:016x}", self.next, self.producer));
        if let Some(id) = self.topic_id {
            message = message.header(TOPIC_ID_HEADER, BASE64_URL_SAFE_NO_PAD.encode(id));
        }
        if let Some(Epoch { number, start }) = self.epoch {
            message = message.header(EPOCH_HEADER, format!("{}@{start}", number.0));
        }
        message
    }

    fn decode(text: &[u8], headers: &HashMap<String, Bytes>) -> Option<Self> {
        let (next, producer) = std::str::from_utf8(text).ok()?.strip_prefix("next=")?.split_once(" producer=")?;
        let topic_id = |text| TopicId::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok();
        let epoch = |text: &Bytes| {
            let (number, start) = std::str::from_utf8(text).ok()?.split_once('@')?;
            Some(Epoch { number: LeaderEpoch::from_wire(number.parse().ok()?)?, start: start.parse().ok()? })
        };
        Some(Self {
            next: next.parse().ok()?,
            producer: u64::from_str_radix(producer, 16).ok()?.try_into().ok()?,
            topic_id: headers.get(TOPIC_ID_HEADER).and_then(topic_id),
            epoch: headers.get(EPOCH_HEADER).and_then(epoch),
        })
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

    /// The name of the group that serves as the topic's lock.
    pub(crate) fn lock_name(&self) -> String {
        let name = format!("kafka.{}.{}", self.source, self.name);
        // Release 0.2 uses the plain name. A dot in the source would make it ambiguous.
        match self.source.contains('.') {
            true => group_name::with_hash(&name, &self.key("")),
            false => group_name::shortened(name, &self.key("")),
        }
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
    pub(crate) async fn save(&self, client: &Client, partition: i32, position: Position) -> Result<(), PushError> {
        let message = position.encode(self.key(&partition.to_string()));
        push(client, message.key_partition(self.key_partition(partition))).await
    }

    /// Removes the position of a partition.
    pub(crate) async fn forget(&self, client: &Client, partition: i32) -> Result<(), PushError> {
        let message = Message::new(self.key(&partition.to_string()), "");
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
    use broky_client::AsMessage as _;

    use super::*;

    #[test]
    fn position_survives_being_stored() {
        let position = Position::new(4000, Some(TopicId::from_u128(u128::MAX - 7))).after(4711, Some(LeaderEpoch(3)));
        let message = position.encode(String::new());
        let (payload, headers) = (message.as_message().payload, message.as_message().headers);
        assert_eq!(Position::decode(payload, &headers.iter().cloned().collect()), Some(position));
        assert_eq!(payload, format!("next=4711 producer={:016x}", position.producer).as_bytes());
        assert_ne!(Position::new(0, None).producer, position.producer);
        for wrong in ["", "next=1", "next=1 producer=0", "next=-1 producer=1", "next=1 producer=x"] {
            assert_eq!(Position::decode(wrong.as_bytes(), &HashMap::new()), None, "{wrong}");
        }
    }

    #[test]
    fn epoch_starts_where_the_copy_enters_it() {
        let [one, two] = [1, 2].map(|number| Some(LeaderEpoch(number)));
        let position = Position::new(5, None).after(8, one).after(10, two).after(12, two).after(9, one);
        assert_eq!((position.next, position.epoch), (12, Some(Epoch { number: LeaderEpoch(2), start: 8 })));
    }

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
