//! Builds and finds the records of one owner. All have one key_partition, so they are in one log, in order.

use std::fmt::{Display, Write as _};

use broky_proto::id::{Offset, Token, VBucketCount, VBucketId};
use broky_proto::v1::Message;
use bytes::{Bytes, BytesMut};

use crate::contract::{ShardView, payload_of};

/// Most keys are shorter than this.
const KEY_BYTES: usize = 64;
const KEYS_PER_BUFFER: usize = 16;

/// The key_partition of one owner's records. The key of a record adds a slash and the record's name.
pub struct Partition {
    key_partition: Bytes,
    /// The keys of a batch share this buffer.
    keys: BytesMut,
}

/// Waits until the records of a vbucket are readable.
///
/// A new leader may not know yet that the former leader's last messages are committed, so it still hides them from readers.
/// Without this wait, an owner could miss its newest records, and load an outdated state.
#[derive(Clone, Copy, Debug)]
pub struct Loader {
    vbucket: VBucketId,
    log_end: Offset,
}

impl Partition {
    /// See [`broky_proto::system`] for the key_partitions.
    #[must_use]
    pub fn new(key_partition: String) -> Self {
        Self { key_partition: key_partition.into(), keys: BytesMut::new() }
    }

    /// The vbucket with the records. Their owner runs at its leader.
    #[must_use]
    pub fn vbucket(&self, vbuckets: VBucketCount) -> VBucketId {
        vbuckets.vbucket_of(Token::of(&self.key_partition, &[]))
    }

    /// The message that stores the record `name`. An empty payload removes the record.
    pub fn record(&mut self, name: impl Display, payload: Bytes) -> Message {
        if self.keys.capacity() < KEY_BYTES {
            self.keys.reserve(KEYS_PER_BUFFER * KEY_BYTES);
        }
        self.keys.extend_from_slice(&self.key_partition);
        // The buffer grows, so this cannot fail.
        let _ = write!(self.keys, "/{name}");
        let key = self.keys.split().freeze();
        Message { key_partition: self.key_partition.clone(), key, payload, retain: true, ..Message::default() }
    }

    /// The name and the payload of each committed record. The payloads are slices of the node's retained values.
    ///
    /// Permissions cover only keys, so any user can store a value with this key_partition. Such values are left out.
    pub fn read_all<'a>(&'a self, shard: &'a dyn ShardView) -> impl Iterator<Item = (&'a [u8], Bytes)> {
        let values = shard.values(self.vbucket(shard.vbuckets()), &self.key_partition);
        let own = values.filter(|value| value.key_partition == self.key_partition);
        own.filter_map(|value| Some((value.name()?, value.payload()?)))
    }

    /// The payload of the committed record `name`.
    pub fn read(&mut self, shard: &dyn ShardView, name: &str) -> Option<Bytes> {
        let Message { key_partition, key, .. } = self.record(name, Bytes::new());
        payload_of(shard.value(self.vbucket(shard.vbuckets()), key_partition, key)?)
    }
}

impl Loader {
    /// Begins to wait for the messages that the vbucket has now.
    #[must_use]
    pub fn new(shard: &dyn ShardView, vbucket: VBucketId) -> Self {
        Self { vbucket, log_end: shard.log_end(vbucket) }
    }

    /// Whether the records can be read. No input announces that, so the owner asks again after a pause.
    #[must_use]
    pub fn is_ready(&self, shard: &dyn ShardView) -> bool {
        shard.readable_end(self.vbucket) >= self.log_end
    }
}
