//! Keeps the copies of a follower within its memory, when its leaders hold more values than it can.
//!
//! A leader names the size of a vbucket's values when it asks for the follower's log. The follower *promises* that much room, so
//! that several leaders do not count on the same room. Without room, it stays outside that ISR, and the leader keeps asking.
//!
//! The history of a vbucket can contain far more values than the vbucket has now, and evictable values need no promise. So copying
//! can still *overfill* the node. The follower then detaches the vbucket, and the leader restarts the copy with its present values.
//!
//! **Invariant:** the follower discards nothing by itself. Only the leader knows whether commits already count on this copy.

use std::collections::BTreeMap;

use broky_proto::data_v1::Detached;
use broky_proto::id::{Member, VBucketId};
use broky_proto::replicate::vbucket as vbucket_of;
use broky_replication::{Following, Role};

use super::{Follower, InboundError, detach, is_following};
use crate::budget::CopyUsage;
use crate::ids::InboundId;
use crate::outbox::Outbox;
use crate::room::Room;

/// The room that a shard has promised to its leaders.
#[derive(Default, Debug)]
pub(super) struct Promises {
    /// For each vbucket that is being copied: the size of its values at the leader.
    sizes: BTreeMap<VBucketId, usize>,
    /// The figures in the shard's account.
    usage: CopyUsage,
}

impl Follower<'_> {
    /// Promises the room for a copy whose values have `kept_bytes`, instead of an earlier promise. Returns false when they do not fit.
    ///
    /// Call [`Follower::review_promises`] first.
    pub(super) fn promise_room(&mut self, vbucket: VBucketId, kept_bytes: usize) -> bool {
        let held_bytes = self.retained.kept_bytes(vbucket);
        let earlier = self.from_leaders.promises.sizes.remove(&vbucket);
        self.from_leaders.promises.usage.promised_bytes -= earlier.map_or(0, |bytes| bytes.saturating_sub(held_bytes));
        let promised_bytes = self.exchange_usage().promised_bytes;
        let needed_bytes = kept_bytes.saturating_sub(held_bytes);
        if needed_bytes == 0 || self.is_in_isr(vbucket) {
            return true;
        }
        let kept = Room::of(self.config, self.retained, self.group_heap_bytes).kept;
        // Leaders that admit at the same moment exceed the room a little. A follower of their size must still take all copies.
        let allowed_bytes = kept.max_bytes + self.config.memory.limit_bytes() / 32;
        if needed_bytes > allowed_bytes.saturating_sub(kept.used_bytes + promised_bytes) {
            self.stats.declined_copies += 1;
            return false;
        }
        self.from_leaders.promises.sizes.insert(vbucket, kept_bytes);
        self.from_leaders.promises.usage.promised_bytes += needed_bytes;
        self.exchange_usage();
        true
    }

    /// Ends the promises for complete and dropped copies, and counts the values that are still missing. Takes O(promises).
    pub(crate) fn review_promises(&mut self) {
        let Self { config, cluster, retained, .. } = *self;
        let promises = &mut self.from_leaders.promises;
        promises.sizes.retain(|vbucket, _| {
            let assignment = cluster.assignment(*vbucket);
            assignment.is_held && !assignment.isr.contains(&config.me)
        });
        let missing = promises.sizes.iter().map(|(vbucket, bytes)| bytes.saturating_sub(retained.kept_bytes(*vbucket)));
        promises.usage = CopyUsage { retained_bytes: retained.bytes(), promised_bytes: missing.sum() };
        self.exchange_usage();
    }

    /// Reviews the promises if the shard's values have changed.
    #[inline]
    pub(super) fn follow_values(&mut self) {
        if self.retained.bytes() != self.from_leaders.promises.usage.retained_bytes {
            self.review_promises();
        }
    }

    /// Call this before the follower stores a frame with values of these vbuckets. An overfilled node detaches those for which it
    /// is outside the ISR. In the others, its reports have stopped the growth, and it must accept removals.
    pub(crate) fn expect_values(
        &mut self,
        id: InboundId,
        leader: Member,
        vbuckets: impl Iterator<Item = u32>,
        out: &mut Outbox,
    ) -> Result<(), InboundError> {
        self.from_leaders.link_mut(id).is_room_due = true;
        if !self.is_overfilled() {
            return Ok(());
        }
        let mut detached = Detached::default();
        for number in vbuckets {
            let vbucket = vbucket_of(number, self.vbuckets)?;
            if !self.is_in_isr(vbucket)
                && let Some(replica) = self.logs.replica_mut(vbucket)
                && is_following(replica.role(), leader)
                && let Role::Follower(Following { epoch, .. }) = *replica.role()
            {
                replica.follow(epoch, leader);
                detached.vbuckets.push(number);
                detached.epochs.push(epoch.0);
                self.stats.declined_copies += 1;
            }
        }
        detach(id, detached, out);
        Ok(())
    }

    /// Whether values and records exceed their room by a sixteenth of the node's memory.
    pub(super) fn is_overfilled(&mut self) -> bool {
        self.follow_values();
        let memory = &self.config.memory;
        self.exchange_usage().retained_bytes > memory.kept_bytes_max() + memory.limit_bytes() / 16
    }

    fn is_in_isr(&self, vbucket: VBucketId) -> bool {
        self.cluster.assignment(vbucket).isr.contains(&self.config.me)
    }

    fn exchange_usage(&self) -> CopyUsage {
        self.config.memory.exchange_copies(self.config.shard, self.from_leaders.promises.usage)
    }
}
