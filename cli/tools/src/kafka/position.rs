//! How far a partition of a Kafka topic has been copied into broky.
//!
//! A position has the Kafka offset of the next record, and the producer id for pushing the records. broky deduplicates
//! by producer id and sequence, and the sequence comes from the record's offset. So a restart at an old position stores
//! no duplicates.
//!
//! In a recreated or truncated topic, offsets and thus sequences are used again. The position then gets a new producer
//! id, or broky would drop the new records as duplicates. The topic's id and the leader epoch reveal these two cases.
//! They are headers of the stored message, and older positions lack them.
//!
//! A killed source has pushed records beyond its stored position, and a new leader of Kafka can replace just those. So
//! each leader epoch has its own producer id, which is stored before the epoch's first record.

use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::num::NonZeroU64;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use broky_client::Message;
use broky_net::tls::sha256;
use bytes::Bytes;

use super::wire::{LeaderEpoch, TopicId};

/// The header with the topic's id, written as Kafka's tools show it.
const TOPIC_ID_HEADER: &str = "topic-id";
/// The header with the leader epoch and its start, as in `7@1200`.
const EPOCH_HEADER: &str = "leader-epoch";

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

    /// The same offset, within this epoch. All sources compute the same producer id for it.
    pub(crate) fn in_epoch(self, number: Option<LeaderEpoch>) -> Self {
        let producer = match self.epoch.zip(number) {
            Some((old, new)) if old.number == new => return self,
            Some((_, new)) => {
                let hash = sha256(format!("{} {}", self.producer, new.0).as_bytes());
                hash.first_chunk().and_then(|it| NonZeroU64::new(u64::from_be_bytes(*it))).unwrap_or(NonZeroU64::MIN)
            }
            None => self.producer,
        };
        Self { producer, epoch: number.map(|number| Epoch { number, start: self.next }), ..self }
    }

    /// The position after records of this epoch that end before `end`. Earlier records change nothing.
    pub(crate) fn after(self, end: u64, epoch: Option<LeaderEpoch>) -> Self {
        if end > self.next { Self { next: end, ..self.in_epoch(epoch) } } else { self }
    }

    pub(super) fn encode(self, key: String) -> Message {
        let mut message = Message::new(key, format!("next={} producer={:016x}", self.next, self.producer));
        if let Some(id) = self.topic_id {
            message = message.header(TOPIC_ID_HEADER, BASE64_URL_SAFE_NO_PAD.encode(id));
        }
        if let Some(Epoch { number, start }) = self.epoch {
            message = message.header(EPOCH_HEADER, format!("{}@{start}", number.0));
        }
        message
    }

    pub(super) fn decode(text: &[u8], headers: &HashMap<String, Bytes>) -> Option<Self> {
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
}
