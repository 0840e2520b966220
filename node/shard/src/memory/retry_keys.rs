//! Limits the memory of retry keys.
//!
//! All shards share one limit, so the window of a busy key does not shrink with the number of cores. Above the limit, the
//! vbucket with the most keys forgets its oldest ones. A shard within its equal share forgets nothing.

use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;

use crate::budget::{Budget, RETRY_KEYS_DIVISOR};

/// The size of one key in both of its trees, with their unused room.
const KEY_BYTES: usize = 80;
/// A shard publishes its count in steps of this size, so that a push causes no shared write.
const PUBLISH_STEP: usize = 64;
/// A vbucket forgets this fraction of its keys at once, so that the search for that vbucket is rare.
const FORGET_DIVISOR: usize = 128;

/// The number of retry keys in each vbucket of a shard.
#[derive(Debug)]
pub(crate) struct RetryKeyCounts {
    counts: VBucketMap<usize>,
    sum: usize,
    /// The part of `sum` that the node's total includes.
    published: usize,
    sum_share: usize,
    budget: Budget,
}

impl RetryKeyCounts {
    pub(crate) fn new(vbuckets: VBucketCount, budget: &Budget) -> Self {
        let counts = VBucketMap::new(vbuckets, |_| 0);
        Self { counts, sum: 0, published: 0, sum_share: keys_in(budget.share_bytes()), budget: budget.clone() }
    }

    #[inline]
    pub(crate) fn set(&mut self, vbucket: VBucketId, count: usize) {
        if self.sum == 0 && count == 0 {
            return;
        }
        let Some(known) = self.counts.get_mut(vbucket) else { return };
        self.sum = self.sum - std::mem::replace(known, count) + count;
        if self.sum.abs_diff(self.published) >= PUBLISH_STEP {
            self.budget.recount_retry_keys(std::mem::replace(&mut self.published, self.sum), self.sum);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.sum * KEY_BYTES
    }

    /// A vbucket that must forget keys, and how many. `None` while the keys fit.
    pub(crate) fn next_to_forget(&self) -> Option<(VBucketId, usize)> {
        if self.sum <= self.sum_share || self.budget.retry_keys() <= keys_in(self.budget.limit_bytes()) {
            return None;
        }
        let (vbucket, count) = self.counts.iter().max_by_key(|(_, count)| **count)?;
        Some((vbucket, count.div_ceil(FORGET_DIVISOR)))
    }
}

fn keys_in(memory_bytes: usize) -> usize {
    memory_bytes / RETRY_KEYS_DIVISOR / KEY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_vbucket_uses_the_room_of_idle_shards_until_they_need_it() {
        let budget = Budget::new(128 << 20, 8).unwrap();
        let [mut busy, mut quiet] = [(); 2].map(|()| RetryKeyCounts::new(VBucketCount::new(16).unwrap(), &budget));
        busy.set(VBucketId(0), 10);
        busy.set(VBucketId(8), 51_200);
        assert_eq!(busy.next_to_forget(), None);
        quiet.set(VBucketId(1), 5_000);
        assert_eq!((busy.next_to_forget(), quiet.next_to_forget()), (Some((VBucketId(8), 400)), None));
    }
}
