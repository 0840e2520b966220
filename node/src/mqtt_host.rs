//! Shows a shard to the crate `mqtt`, which does not import it. The simulator uses this type too.

use broky_group::ShardView as _;
use broky_mqtt::{Lead, Node, Place, Rights, Room, User};
use broky_proto::id::{Member, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::wire::stored_messages;
use broky_ring::map::ClusterMap;
use broky_shard::{Shard, ShardId};
use bytes::Bytes;

use crate::access::MqttUser;
use crate::group_host::MappedShard;

/// A worker at one moment.
pub struct ShardNode<'a> {
    /// The worker's shard.
    pub shard: &'a Shard,
    /// The cluster map that the shard has applied.
    pub map: &'a ClusterMap,
    /// The monotonic clock.
    pub now: Timestamp,
    /// Reads the cluster clock.
    pub cluster_ns: &'a dyn Fn() -> i64,
}

impl Node for ShardNode<'_> {
    fn now(&self) -> Timestamp {
        self.now
    }

    fn cluster_ns(&self) -> i64 {
        (self.cluster_ns)()
    }

    fn lead(&self, vbucket: VBucketId) -> Option<Lead> {
        let led = self.map.vbucket(vbucket).filter(|_| !self.shard.is_recovering(vbucket))?;
        let place = Place { member: led.leader?, worker: ShardId::of(vbucket, self.shard.config().shards).0 };
        Some(Lead { place, epoch: led.epoch, lineage: led.lineage })
    }

    fn is_alive(&self, member: Member) -> bool {
        self.map.is_alive(member)
    }

    fn log_end(&self, vbucket: VBucketId) -> Offset {
        MappedShard(self.shard, self.map).log_end(vbucket)
    }

    fn values(&self, vbucket: VBucketId, key_partition: &[u8], end: Offset) -> Option<Vec<Bytes>> {
        let shard = MappedShard(self.shard, self.map);
        let values = shard.values(vbucket, key_partition);
        // Permissions cover only keys, so any user can store a value with this key_partition.
        let own = values.filter(|it| it.key_partition == key_partition && it.key.starts_with(key_partition));
        let messages = own.filter_map(|it| Some(it.stored.slice_ref(stored_messages(it.stored).next()?.ok()?.1)));
        (shard.readable_end(vbucket) >= end).then(|| messages.collect())
    }

    fn room(&self) -> Room {
        Room {
            share_bytes: self.shard.config().memory.backlog_share_bytes(),
            used_bytes: self.shard.group_usage().bytes,
        }
    }

    fn user(&self, rights: &Rights) -> Box<dyn User> {
        Box::new(MqttUser::with(rights))
    }
}
