//! The facts that a simulated broker reads, as far as they differ from those of a real node.

use std::time::Duration;

use broky_host::shard_view::MappedShard;
use broky_mqtt::{Cluster, Figures, Rights, User};
use broky_proto::id::{ClusterId, MapVersion, Offset, UserId, VBucketCount, VBucketId};
use broky_records::{Lead, NodeRoom, ShardView, Value, WorkerAddress};
use bytes::Bytes;

use crate::mqtt::USER;

/// A shard whose node may have less room for sessions than the smallest real one. A run has too few messages to fill that.
pub(super) struct Crowded<'a> {
    pub(super) shard: MappedShard<'a>,
    pub(super) share_bytes: Option<usize>,
}

/// Has no figures, and removes no user.
pub(super) struct QuietCluster;

/// May push to all topics. The node's own code judges its other requests.
pub(super) struct Reader(pub(super) Box<dyn User>);

impl ShardView for Crowded<'_> {
    fn cluster(&self) -> ClusterId {
        self.shard.cluster()
    }

    fn vbuckets(&self) -> VBucketCount {
        self.shard.vbuckets()
    }

    fn map_version(&self) -> MapVersion {
        self.shard.map_version()
    }

    fn me(&self) -> WorkerAddress {
        self.shard.me()
    }

    fn leader(&self, vbucket: VBucketId) -> Option<Lead> {
        self.shard.leader(vbucket)
    }

    fn log_end(&self, vbucket: VBucketId) -> Offset {
        self.shard.log_end(vbucket)
    }

    fn readable_end(&self, vbucket: VBucketId) -> Offset {
        self.shard.readable_end(vbucket)
    }

    fn values<'a>(&'a self, vbucket: VBucketId, prefix: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a> {
        self.shard.values(vbucket, prefix)
    }

    fn value(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.shard.value(vbucket, key_partition, key)
    }

    fn room(&self) -> NodeRoom {
        let room = self.shard.room();
        NodeRoom { share_bytes: self.share_bytes.unwrap_or(room.share_bytes), ..room }
    }

    fn tightest_room(&self) -> NodeRoom {
        if self.share_bytes.is_some() { self.room() } else { self.shard.tightest_room() }
    }

    fn lead(&self, vbucket: VBucketId) -> Option<Lead> {
        self.shard.lead(vbucket)
    }
}

impl Cluster for QuietCluster {
    fn figures(&self) -> Figures {
        Figures::default()
    }

    fn removed_for(&self, _: (UserId, &str)) -> Option<Duration> {
        None
    }
}

impl User for Reader {
    fn identity(&self) -> (UserId, &str) {
        USER
    }

    fn may_push(&self, _: &[u8]) -> bool {
        true
    }

    fn may_subscribe(&self, pattern: &[u8]) -> bool {
        self.0.may_subscribe(pattern)
    }

    fn may_join(&self, group: &str) -> bool {
        self.0.may_join(group)
    }

    fn has_topic_rules(&self) -> bool {
        self.0.has_topic_rules()
    }

    fn may_read_some(&self, filter: &str) -> bool {
        self.0.may_read_some(filter)
    }

    fn may_read_all(&self, filter: &str) -> bool {
        self.0.may_read_all(filter)
    }

    fn rights(&self) -> Rights {
        self.0.rights()
    }
}

/// The permissions of a client. Its user name, if it has one, is the topic that it may not read.
pub(super) fn rights_of(user_name: Option<&str>) -> Rights {
    let subscribe = ["*".to_owned()].into_iter().chain(user_name.map(|topic| format!("*-{topic}"))).collect();
    Rights { subscribe, groups: vec!["*".to_owned()] }
}
