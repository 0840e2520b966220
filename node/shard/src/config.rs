//! Settings of a shard.

use broky_proto::id::{ClusterId, Member, VBucketCount, VBucketId};

use crate::budget::Budget;
use crate::ids::ShardId;

/// Settings of a shard, fixed when it starts.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The number of this shard.
    pub shard: ShardId,
    /// Number of shards that own vbuckets; at least one. All nodes of a cluster have the same number.
    pub shards: u16,
    /// This node and its incarnation: the number of its current process lifetime.
    pub me: Member,
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// Number of vbuckets of the cluster.
    pub vbuckets: VBucketCount,
    /// The memory budget of the node. With a larger budget, slow or resuming readers lose fewer messages.
    pub memory: Budget,
    /// Maximum size of a block in bytes. A block exceeds it only to hold a single request that is larger. Larger blocks
    /// need less CPU time per message to store and send. But a reader that wants only a part of a block has more
    /// messages to scan.
    pub block_bytes_max: usize,
}

impl ShardConfig {
    /// The default maximum size of a block: 256 KiB.
    pub const BLOCK_BYTES_MAX_DEFAULT: usize = 256 << 10;

    /// Whether this shard owns a vbucket.
    #[inline]
    #[must_use]
    pub fn owns(&self, vbucket: VBucketId) -> bool {
        ShardId::of(vbucket, self.shards) == self.shard
    }

    pub(crate) fn owned(&self) -> impl Iterator<Item = VBucketId> {
        self.vbuckets.iter().filter(|vbucket| self.owns(*vbucket))
    }
}
