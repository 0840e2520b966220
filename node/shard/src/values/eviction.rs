//! Removes evictable values when the room for values is short.
//!
//! Evictable values count towards no limit that rejects a write. They use the room that other values and groups leave. Beyond it,
//! each node marks its oldest ones as *surplus*, whether it leads or follows their vbuckets. A follower names its newest surplus value in
//! each acknowledgement, and the leader marks all values up to that one. So the node with the least room decides.
//! The values in a user's [share](crate::shares) follow the same rules within that share.
//!
//! Each write and each commit pays for the values that it can displace, so eviction keeps up with any load. A timer serves the
//! shards without writes, and repeats removals that a change of the leader has lost.
//!
//! **Invariant:** a mark removes nothing. Only the leader's [removal message](crate::values) does, so all copies agree.

use broky_delivery::{Quota, Rank};
use broky_proto::data_v1::{Ack, Surplus};
use broky_proto::id::{Offset, UserId};
use broky_proto::replicate::{PeerError, vbucket as vbucket_of};
use broky_proto::time::PushTime;
use bytes::Bytes;

use super::Retainer;
use crate::room::Room;
use crate::shares::exchange_oldest;

/// For each value that a step may remove, it may skip this many values of other leaders.
const VISITS_PER_REMOVAL: usize = 8;
/// A shard with evictable values checks the node's room this often: 100 ms.
const CHECK_PERIOD_NS: i64 = 100_000_000;
/// The shard visits the remaining surplus values again after this time: 1 s.
const REVISIT_PERIOD_NS: u64 = 1_000_000_000;

impl Retainer<'_> {
    /// Returns when to do the next step. `has_more` is true when it can follow at once.
    pub(crate) fn end_eviction_step(&mut self, now: PushTime, mut has_more: bool) -> i64 {
        // Under steady writes, this is the only moment without a due value.
        let evictable = self.retained.evictable_mut();
        if now.cluster_ns.abs_diff(self.retention.revisited_ns) >= REVISIT_PERIOD_NS && evictable.revisit_all() {
            self.retention.revisited_ns = now.cluster_ns;
            has_more |= evictable.has_due();
        }
        now.cluster_ns + if has_more { -1 } else { CHECK_PERIOD_NS }
    }

    pub(crate) fn has_evictable(&self) -> bool {
        self.retained.evictable().bytes() > 0
    }

    /// Notes the values for which a follower has no room.
    pub(crate) fn handle_shortage(&mut self, ack: &Ack) -> Result<(), PeerError> {
        let in_shares = ack.short_shares.iter().filter_map(|share| Some((Some(UserId(share.user)), share.surplus?)));
        let common = ack.surplus.map(|surplus| (None, surplus));
        in_shares.chain(common).try_for_each(|(user, surplus)| self.handle_surplus(user, surplus))
    }

    /// Notes the newest value for which a follower has no room, in a user's share or outside shares.
    fn handle_surplus(&mut self, user: Option<UserId>, surplus: Surplus) -> Result<(), PeerError> {
        let vbucket = vbucket_of(surplus.vbucket, self.config.vbuckets)?;
        let rank = Rank { cluster_ns: surplus.cluster_ns, vbucket, offset: Offset(surplus.offset) };
        self.retained.evictable_mut().want(user, rank);
        Ok(())
    }

    /// Marks up to `values_max` values of each pool as surplus. Returns whether it has reached that number.
    pub(crate) fn mark_surplus(&mut self, values_max: usize) -> bool {
        if self.retention.spares_new_values {
            self.retained.evictable_mut().spare_all();
        }
        let others = self.config.memory.sum_of_others(self.config.shard);
        let config = self.config;
        let Room { values, groups, .. } = Room::of(config, self.retained, self.group_heap_bytes);
        let common_room = config.memory.evictable_bytes_max(values.used_bytes, groups.used_bytes);
        self.retained.evictable_mut().mark(values_max, |pool| {
            let (room, kept_bytes, others_ns) = match pool.share() {
                Some(share) => (room_in(share), share.evictable_bytes(), exchange_oldest(config, share, pool)),
                None => (common_room, pool.kept_bytes() + others.evictable_bytes, others.oldest_evictable_ns),
            };
            let excess = kept_bytes.saturating_sub(room);
            // The shard with the oldest values may be stalled.
            let cannot_wait = excess > room / 4 && pool.kept_bytes() > room / usize::from(config.shards);
            pool.kept_range()
                .is_some_and(|(oldest, newest)| cannot_wait || excess > 0 && is_among_oldest(oldest, newest, others_ns))
        })
    }

    /// Up to `values_max` surplus values that this shard can remove, with their messages.
    pub(crate) fn next_surplus(&mut self, values_max: usize) -> Vec<(Rank, Bytes)> {
        let mut due = Vec::new();
        for _ in 0..values_max * VISITS_PER_REMOVAL {
            let Some(rank) = self.retained.evictable_mut().visit() else { break };
            if self.can_append(rank.vbucket) {
                due.extend(self.value_at(rank.vbucket, rank.offset).map(|message| (rank, message)));
            }
            if due.len() == values_max {
                break;
            }
        }
        due
    }

    /// Counts these values as evicted if their removals are stored. Otherwise they are due again.
    pub(crate) fn note_removals(&mut self, now: PushTime, values: &[(Rank, Bytes)], is_stored: bool) {
        for (rank, _) in values {
            if is_stored {
                self.stats.evicted_values += 1;
                let age_ms = now.cluster_ns.saturating_sub(rank.cluster_ns).max(0).unsigned_abs() / 1_000_000;
                self.stats.evicted_value_ages_ms = self.stats.evicted_value_ages_ms.saturating_add(age_ms);
            } else {
                self.retained.evictable_mut().revisit(*rank);
            }
        }
    }
}

/// The room for the evictable values of a share. A full share keeps a sixteenth, so that a new value can still be read.
fn room_in(share: &Quota) -> usize {
    share.bytes_max.saturating_sub(share.used_bytes()).max(share.bytes_max / 16)
}

/// Whether a shard's oldest value is nearly as old as that of the other shards, or older. The tolerance of an eighth lets equally
/// busy shards evict without waiting for one another.
fn is_among_oldest(oldest: Rank, newest: Rank, others_ns: Option<i64>) -> bool {
    others_ns.is_none_or(|ns| oldest.cluster_ns.saturating_sub(ns) <= newest.cluster_ns.saturating_sub(ns) / 8)
}
