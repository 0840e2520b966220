//! Settings of a shard.

use broky_proto::id::{ClusterId, Member, VBucketCount, VBucketId};
use thiserror::Error;

/// The number of a shard within its node. Each worker thread has one shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShardId(pub u16);

/// Settings of a shard, fixed when it starts.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The number of this shard.
    pub shard: ShardId,
    /// Number of shards of the node; at least one.
    pub shards: u16,
    /// This node and its incarnation: the number of its current process lifetime.
    pub me: Member,
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// Number of vbuckets of the cluster.
    pub vbuckets: VBucketCount,
    /// Memory budget in bytes: for blocks, their index, retained values, and the state of the producers. At least
    /// [`ShardConfig::MEMORY_BYTES_MIN`]. With a larger budget, slow or resuming readers lose fewer messages.
    pub memory_bytes: usize,
    /// Maximum size of a block in bytes. A block exceeds it only to hold a single request that is larger. Larger blocks
    /// need less CPU time per message to store and send. But a reader that wants only a part of a block has more
    /// messages to scan.
    pub block_bytes_max: usize,
}

/// Why the settings of a shard are invalid. Nothing was started; change the setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ConfigError {
    /// The memory budget is below the minimum.
    #[error("a shard needs at least {min} bytes of memory, got {got}", min = ShardConfig::MEMORY_BYTES_MIN)]
    MemoryTooSmall {
        /// The budget given, in bytes.
        got: usize,
    },
}

impl ShardConfig {
    /// The smallest valid memory budget: 16 MiB. It has room for two requests of maximum size, their index, and some
    /// older messages.
    pub const MEMORY_BYTES_MIN: usize = 16 << 20;
    /// The default maximum size of a block: 256 KiB.
    pub const BLOCK_BYTES_MAX_DEFAULT: usize = 256 << 10;

    /// Checks the settings.
    ///
    /// # Errors
    /// [`ConfigError`] names the invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.memory_bytes < Self::MEMORY_BYTES_MIN {
            return Err(ConfigError::MemoryTooSmall { got: self.memory_bytes });
        }
        Ok(())
    }

    /// Whether this shard owns a vbucket.
    #[inline]
    #[must_use]
    pub fn owns(&self, vbucket: VBucketId) -> bool {
        self.shards == 1 || vbucket.0 % self.shards == self.shard.0
    }

    /// The part of the memory budget that holds no readable messages, because evicted blocks wait in it until all
    /// workers have dropped them ([`crate::memory::releases`]). It is an eighth of the budget, but at most 32 MiB.
    pub(crate) fn reserve_bytes(&self) -> usize {
        if self.shards == 1 { 0 } else { (self.memory_bytes / 8).min(32 << 20) }
    }

    /// Size of an arena, the buffer that holds many blocks, in bytes. It is a 64th of the memory budget, but at least
    /// 64 KiB and at most 4 MiB.
    pub(crate) fn arena_bytes(&self) -> usize {
        (self.memory_bytes / 64).clamp(64 << 10, 4 << 20)
    }
}
