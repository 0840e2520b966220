//! Limits the memory for deduplication state. Tracks the number of producers per vbucket. When their total exceeds the
//! limit, chooses a vbucket that must forget a producer.

use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::{Dedup, Replica};

use super::retry_keys::RetryKeyCounts;
use crate::budget::Budget;
use crate::logs::Logs;
use crate::stats::ShardStats;

/// Approximate size of one producer's deduplication state in one vbucket, in bytes.
const PRODUCER_BYTES: usize = 256;
/// Number of vbuckets that the shard compares when the deduplication state exceeds its memory limit. Of these, the
/// vbucket with the most producers forgets one producer.
const FORGET_AMONG: usize = 8;

/// The number of producers in the deduplication state of each vbucket, and the limit for their sum.
#[derive(Debug)]
pub(crate) struct ProducerCounts {
    /// Number of remembered producers of each vbucket. The shard updates it with each block that has messages of the
    /// vbucket.
    counts: VBucketMap<usize>,
    sum: usize,
    sum_max: usize,
    /// Index of the vbucket at which `next_to_forget` continues its search.
    search_from: usize,
    retry_keys: RetryKeyCounts,
}

impl ProducerCounts {
    /// Limits the memory for remembered producers to an eighth of the shard's share.
    pub(crate) fn new(vbuckets: VBucketCount, budget: &Budget) -> Self {
        let counts = VBucketMap::new(vbuckets, |_| 0);
        let retry_keys = RetryKeyCounts::new(vbuckets, budget);
        Self { counts, sum: 0, sum_max: budget.producer_bytes_max() / PRODUCER_BYTES, search_from: 0, retry_keys }
    }

    /// Counts the producers and the retry keys that a vbucket remembers.
    pub(crate) fn count(&mut self, logs: &Logs, vbucket: VBucketId) {
        let dedup = logs.replica(vbucket).map(Replica::dedup);
        self.retry_keys.set(vbucket, dedup.map_or(0, |dedup| dedup.retry_keys().count()));
        let count = dedup.map_or(0, Dedup::len);
        // Ignore a vbucket that does not exist. The number can come from a replicated block, and a faulty leader must
        // not crash this follower.
        let Some(known) = self.counts.get_mut(vbucket) else { return };
        self.sum = self.sum - std::mem::replace(known, count) + count;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.sum * PRODUCER_BYTES + self.retry_keys.bytes()
    }

    /// Forgets retry keys until they fit their share of the memory budget.
    pub(crate) fn forget_retry_keys(&mut self, logs: &mut Logs) {
        while let Some((vbucket, count)) = self.retry_keys.next_to_forget() {
            if let Some(replica) = logs.replica_mut(vbucket) {
                replica.retry_keys_mut().forget_oldest(count);
            }
            self.count(logs, vbucket);
        }
    }

    /// Forgets producers until the deduplication state fits its share of the memory budget.
    pub(crate) fn forget_producers(&mut self, logs: &mut Logs, stats: &mut ShardStats) {
        while let Some(vbucket) = self.next_to_forget() {
            if !logs.replica_mut(vbucket).is_some_and(Replica::forget_producer) {
                return;
            }
            stats.forgotten_producers += 1;
            self.count(logs, vbucket);
        }
    }

    /// Chooses a vbucket that must drop the deduplication state of one producer. `None` while the state of all vbuckets
    /// fits the memory limit.
    ///
    /// Each call compares the next [`FORGET_AMONG`] vbuckets that have producers, in round-robin order, and picks the
    /// one with the most producers. Plain round-robin would also pick a vbucket with a single producer, which may still
    /// be active and need its state for retries.
    fn next_to_forget(&mut self) -> Option<VBucketId> {
        if self.sum <= self.sum_max {
            return None;
        }
        let (later, earlier) = (self.counts.iter().skip(self.search_from), self.counts.iter().take(self.search_from));
        let remembering = later.chain(earlier).filter(|(_, count)| **count > 0);
        let few: Vec<(VBucketId, usize)> =
            remembering.take(FORGET_AMONG).map(|(vbucket, count)| (vbucket, *count)).collect();
        self.search_from = few.last().map_or(0, |(vbucket, _)| usize::from(vbucket.0) + 1);
        few.into_iter().max_by_key(|(_, count)| *count).map(|(vbucket, _)| vbucket)
    }
}
