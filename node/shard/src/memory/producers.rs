//! The memory for deduplication: the producers and retry keys that the replicas of a shard remember.
//!
//! All shards share the limits, so a busy vbucket can use the room of idle ones. No entry goes within the retry window. Older
//! ones stay while their kind takes little memory. When the young ones fill their room, leaders reject new ones
//! ([`crate::store::retries`]).

use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::DedupBytes;

use crate::budget::retries::RetryRoom;
use crate::logs::Logs;
use crate::stats::ShardStats;

/// A shard publishes its sums in steps of this size, so that a push causes no shared write.
const PUBLISH_BYTES: usize = 16 << 10;

/// The memory of each vbucket's deduplication state.
#[derive(Debug)]
pub(crate) struct ProducerCounts {
    /// The shard updates it with each block that has messages of the vbucket.
    sizes: VBucketMap<DedupBytes>,
    sum: DedupBytes,
    /// The part of `sum` that the node's total includes.
    published: DedupBytes,
    /// The vbuckets that may have entries from before the retry window, the largest one last.
    aged: Vec<VBucketId>,
    room: RetryRoom,
}

impl ProducerCounts {
    pub(crate) fn new(vbuckets: VBucketCount, room: RetryRoom) -> Self {
        let sizes = VBucketMap::new(vbuckets, |_| DedupBytes::default());
        Self { sizes, sum: DedupBytes::default(), published: DedupBytes::default(), aged: Vec::new(), room }
    }

    /// Counts the producers and the retry keys that a vbucket remembers.
    #[inline]
    pub(crate) fn count(&mut self, logs: &Logs, vbucket: VBucketId) {
        let size = logs.replica(vbucket).map(|replica| replica.dedup().bytes()).unwrap_or_default();
        // Ignore a vbucket that does not exist. The number can come from a replicated block, and a faulty leader must
        // not crash this follower.
        if let Some(known) = self.sizes.get_mut(vbucket).filter(|known| **known != size) {
            let before = std::mem::replace(known, size);
            self.recount(before, size);
        }
    }

    fn recount(&mut self, before: DedupBytes, size: DedupBytes) {
        let Self { sum, published, .. } = self;
        sum.producers = sum.producers + size.producers - before.producers;
        sum.keys = sum.keys + size.keys - before.keys;
        sum.strangers = sum.strangers + size.strangers - before.strangers;
        if sum.producers.abs_diff(published.producers) + sum.keys.abs_diff(published.keys) >= PUBLISH_BYTES {
            self.room.recount(std::mem::replace(published, *sum), *sum);
        }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.sum.producers + self.sum.keys + self.sum.strangers
    }

    /// Advances the retry window of each vbucket.
    pub(crate) fn age(&mut self, logs: &mut Logs, vbuckets: VBucketCount) {
        self.aged.clear();
        for vbucket in vbuckets.iter() {
            let Some(replica) = logs.replica_mut(vbucket) else { continue };
            replica.age_retries();
            self.aged.extend((!replica.dedup().is_empty()).then_some(vbucket));
            self.count(logs, vbucket);
        }
        self.aged.sort_by_key(|vbucket| self.sizes.at(*vbucket).producers + self.sizes.at(*vbucket).keys);
    }

    /// Whether [`ProducerCounts::forget_old`] has work.
    #[inline]
    pub(crate) fn must_forget(&self) -> bool {
        !self.aged.is_empty() && (self.room.has_excess_keys() || self.room.has_excess_producers())
    }

    /// Forgets a bounded number of entries from before the retry window.
    pub(crate) fn forget_old(&mut self, logs: &mut Logs, stats: &mut ShardStats) {
        let Some(vbucket) = self.aged.pop() else { return };
        let Some(dedup) = logs.replica_mut(vbucket).map(|replica| replica.dedup_mut()) else { return };
        let before = dedup.len();
        let may_have_more = self.room.has_excess_keys() && dedup.forget_old_keys()
            || self.room.has_excess_producers() && dedup.forget_old_producers();
        stats.forgotten_producers += (before - dedup.len()) as u64;
        self.aged.extend(may_have_more.then_some(vbucket));
        self.count(logs, vbucket);
    }
}
