//! Counts a user's uncommitted values in the user's [`Quota`]. Otherwise a producer with many requests in flight could
//! exceed its limit by all of them.

use std::sync::Arc;

use broky_delivery::Quota;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::Replica;

/// The bytes that this shard has added to quotas for uncommitted values. The uncommitted messages bound the list.
#[derive(Default, Debug)]
pub(crate) struct Reserved(Vec<Reservation>);

#[derive(Debug)]
struct Reservation {
    quota: Arc<Quota>,
    vbucket: VBucketId,
    offset: Offset,
    bytes: usize,
}

impl Reserved {
    /// Counts `bytes` in a quota until the message at this offset is committed.
    pub(crate) fn add(&mut self, quota: Arc<Quota>, (vbucket, offset): (VBucketId, Offset), bytes: usize) {
        quota.add(bytes);
        self.0.push(Reservation { quota, vbucket, offset, bytes });
    }

    /// Takes back the bytes of committed messages, which now count as values. Also takes back those of vbuckets that
    /// this shard no longer leads.
    pub(crate) fn release(&mut self, replicas: &VBucketMap<Option<Replica>>) {
        self.0.retain(|it| {
            let led = replicas.at(it.vbucket).as_ref().filter(|replica| replica.leader().is_some());
            let is_pending = led.is_some_and(|replica| replica.log().high_watermark() <= it.offset);
            if !is_pending {
                it.quota.subtract(it.bytes);
            }
            is_pending
        });
    }
}
