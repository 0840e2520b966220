//! Shows a shard to the owners of records, whose crates do not import it.

use broky_proto::id::{ClusterId, MapVersion, Offset, VBucketCount, VBucketId};
use broky_records::{Lead, NodeRoom, ShardView, Value, WorkerAddress};
use broky_ring::map::ClusterMap;
use broky_shard::{Shard, ShardId};
use bytes::Bytes;

/// A shard, with the cluster map that it has applied.
pub struct MappedShard<'a>(pub &'a Shard, pub &'a ClusterMap);

impl ShardView for MappedShard<'_> {
    fn cluster(&self) -> ClusterId {
        self.0.config().cluster
    }

    fn vbuckets(&self) -> VBucketCount {
        self.0.config().vbuckets
    }

    fn map_version(&self) -> MapVersion {
        self.1.version()
    }

    fn me(&self) -> WorkerAddress {
        WorkerAddress { member: self.0.config().me, worker: self.0.config().shard.0 }
    }

    fn leader(&self, vbucket: VBucketId) -> Option<Lead> {
        let led = self.1.vbucket(vbucket).filter(|_| !self.0.is_recovering(vbucket))?;
        let leader = WorkerAddress { member: led.leader?, worker: ShardId::of(vbucket, self.0.config().shards).0 };
        Some(Lead { leader, epoch: led.epoch, lineage: led.lineage })
    }

    fn log_end(&self, vbucket: VBucketId) -> Offset {
        self.0.log(vbucket).map_or(Offset::ZERO, |log| log.end())
    }

    fn readable_end(&self, vbucket: VBucketId) -> Offset {
        self.0.delivery().feed().view(vbucket).log().end()
    }

    fn values<'a>(&'a self, vbucket: VBucketId, prefix: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a> {
        let values = self.0.delivery().retained().with_prefix(vbucket, prefix);
        Box::new(values.map(|(key_partition, key, stored)| Value { key_partition, key, stored }))
    }

    fn value(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.0.delivery().retained().get(vbucket, key_partition, key)
    }

    fn room(&self) -> NodeRoom {
        let usage = self.0.group_usage();
        NodeRoom {
            memory_bytes: self.0.config().memory.limit_bytes(),
            share_bytes: self.0.room().backlog_share_bytes(),
            used_bytes: usage.bytes + self.0.config().memory.saving_bytes(),
            backlogs: usage.backlogs,
        }
    }

    fn tightest_room(&self) -> NodeRoom {
        self.0.rooms_of_followers().fold(self.room(), |tightest, room| {
            let other =
                NodeRoom { share_bytes: room.backlog_share_bytes(), used_bytes: room.groups.used_bytes, ..tightest };
            let has_less = other.share_bytes + tightest.used_bytes < tightest.share_bytes + other.used_bytes;
            if has_less { other } else { tightest }
        })
    }
}
