//! The messages of one run: a key of its own, a key_partition for each vbucket, and a number as the payload.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use broky_client::{Message, MessageView, Offset, SubscribeOptions, Topology, VBucketId};
use svix_ksuid::{Ksuid, KsuidLike as _};

const TTL_MS: u32 = 15 * 60_000;
/// The time to live of each message. After a longer outage, the audit cannot judge the messages before it.
pub(super) const TTL: Duration = Duration::from_millis(TTL_MS as u64);
/// So many consecutive messages share a key_partition. They are in flight together, so a retry could swap them.
pub(super) const BURST: u64 = 2;

pub(super) struct Keys {
    pub(super) key: String,
    pub(super) partitions: Vec<(String, VBucketId)>,
}

/// A delivered message of this run.
#[derive(Clone, Copy)]
pub(super) struct Numbered {
    pub(super) number: u64,
    pub(super) offset: Offset,
}

impl Keys {
    pub(super) fn new(prefix: &str, map: &Topology) -> Self {
        let key = format!("{prefix}{}", Ksuid::new(None::<SystemTime>, None).to_base62());
        let mut covered = HashSet::new();
        let candidates = (0..u64::MAX).map(|number| {
            let name = format!("{key}.{number}");
            let vbucket = map.vbucket_of(name.as_bytes(), b"");
            (name, vbucket)
        });
        let distinct = candidates.filter(|(_, vbucket)| covered.insert(*vbucket));
        let partitions = distinct.take(map.vbuckets().into()).collect();
        Self { key, partitions }
    }

    pub(super) fn subscription(&self) -> SubscribeOptions {
        SubscribeOptions::new([self.key.clone()])
    }

    /// A message that the subscriptions do not match.
    pub(super) fn probe(&self) -> Message {
        Message::new(format!("{}.probe", self.key), "").ttl_ms(TTL_MS)
    }

    pub(super) fn message(&self, number: u64) -> Message {
        let message = Message::new(self.key.clone(), number.to_string());
        message.key_partition(self.partition(number).0.clone()).ttl_ms(TTL_MS)
    }

    /// `None` when [`Keys::message`] makes no such message.
    pub(super) fn parse(&self, message: MessageView<'_>) -> Option<Numbered> {
        let number = str::from_utf8(message.payload()).ok()?.parse().ok()?;
        let has_partition = message.key_partition() == self.partition(number).0.as_bytes();
        (has_partition && message.key() == self.key.as_bytes()).then(|| Numbered { number, offset: message.offset() })
    }

    /// The index of a message's key_partition.
    pub(super) fn index_of(&self, number: u64) -> usize {
        usize::try_from(number / BURST % self.partitions.len() as u64).unwrap_or(0)
    }

    pub(super) fn vbucket_of(&self, number: u64) -> VBucketId {
        self.partition(number).1
    }

    #[expect(clippy::indexing_slicing, reason = "the index is a remainder of the length")]
    fn partition(&self, number: u64) -> &(String, VBucketId) {
        &self.partitions[self.index_of(number)]
    }
}
