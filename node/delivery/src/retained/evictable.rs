//! The evictable values of a shard, oldest first.
//!
//! A value is *kept* until the shard lacks room for it. Then it is *surplus*: still readable, but waiting for the removal by its
//! leader. Surplus values no longer count against the room, so a slow removal costs no further value.
//!
//! Each share has a *pool* of its own, and all other values are in the common pool. A value displaces only values of its pool.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use broky_proto::id::{Offset, UserId, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::system::{group_of_jobs, is_record_key};

use crate::quota::Quota;

/// The place of a value in the order of eviction. It is the same at all copies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank {
    /// When the leader stored the value, on the cluster clock.
    pub cluster_ns: i64,
    /// The vbucket of the value.
    pub vbucket: VBucketId,
    /// The offset of the value.
    pub offset: Offset,
}

/// The index of a shard's evictable values. Each surplus value is either due or visited.
#[derive(Default, Debug)]
pub struct Evictable {
    common: Pool,
    of_shares: Vec<Pool>,
    /// The surplus values that the shard has yet to visit.
    due: BTreeSet<Rank>,
    /// The surplus values whose removal is uncommitted, or up to another leader.
    visited: BTreeSet<Rank>,
    bytes: usize,
}

/// The values of a shard that compete for one room.
#[derive(Default, Debug)]
pub struct Pool {
    share: Option<Arc<Quota>>,
    /// With the memory of each value.
    kept: BTreeMap<Rank, usize>,
    surplus: BTreeSet<Rank>,
    kept_bytes: usize,
    /// The pool keeps this much without room, so that a change of the shares evicts nothing. Each write lowers it by its size.
    spared_bytes: usize,
    /// The newest surplus value of any follower, until the shard has marked all values up to it.
    wanted: Option<Rank>,
}

impl Pool {
    /// `None` for the common pool.
    #[must_use]
    pub fn share(&self) -> Option<&Quota> {
        self.share.as_deref()
    }

    /// The memory of the kept values.
    #[must_use]
    pub fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// The oldest and the newest kept value. `None` when no value can give way.
    #[must_use]
    pub fn kept_range(&self) -> Option<(Rank, Rank)> {
        let range = (*self.kept.first_key_value()?.0, *self.kept.last_key_value()?.0);
        (self.kept_bytes > self.spared_bytes).then_some(range)
    }

    /// The newest value that waits for its removal.
    #[must_use]
    pub fn newest_surplus(&self) -> Option<Rank> {
        self.surplus.last().copied()
    }

    fn keep(&mut self, rank: Rank, bytes: usize) {
        self.kept.insert(rank, bytes);
        self.kept_bytes += bytes;
        if let Some(share) = &self.share {
            share.evictable_bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Returns whether the value was kept.
    fn release(&mut self, rank: Rank) -> bool {
        let Some(bytes) = self.kept.remove(&rank) else { return false };
        self.kept_bytes -= bytes;
        self.spared_bytes = self.spared_bytes.min(self.kept_bytes);
        if let Some(share) = &self.share {
            share.evictable_bytes.fetch_sub(bytes, Relaxed);
        }
        true
    }
}

impl Evictable {
    pub(super) fn new(shares: &[Arc<Quota>]) -> Self {
        let pool = |share: &Arc<Quota>| Pool { share: Some(share.clone()), ..Pool::default() };
        Self { of_shares: shares.iter().map(pool).collect(), ..Self::default() }
    }

    pub(super) fn insert(&mut self, key: &[u8], rank: Rank, bytes: usize) {
        self.pool_of(key).keep(rank, bytes);
        self.bytes += bytes;
    }

    pub(super) fn remove(&mut self, key: &[u8], rank: Rank, bytes: usize) {
        self.bytes -= bytes;
        let pool = self.pool_of(key);
        if !pool.release(rank) && pool.surplus.remove(&rank) && !self.visited.remove(&rank) {
            self.due.remove(&rank);
        }
    }

    /// Lets the present values stay until writes displace them.
    pub fn spare_all(&mut self) {
        self.of_shares.iter_mut().chain([&mut self.common]).for_each(|pool| pool.spared_bytes = pool.kept_bytes);
    }

    /// Lets a new value, or a record with jobs, displace spared values.
    pub(super) fn note_write(&mut self, key: &[u8], bytes: usize) {
        let pool = match group_of_jobs(key) {
            Some(group) => self.of_shares.iter_mut().find(|pool| pool.share().is_some_and(|it| it.covers_group(group))),
            None => (!is_record_key(key)).then(|| self.pool_of(key)),
        };
        if let Some(pool) = pool {
            pool.spared_bytes = pool.spared_bytes.saturating_sub(bytes);
        }
    }

    fn pool_of(&mut self, key: &[u8]) -> &mut Pool {
        let own = self.of_shares.iter_mut().find(|pool| pool.share().is_some_and(|share| share.covers(key)));
        own.filter(|_| !Bug::EvictAcrossShares.is_planted()).unwrap_or(&mut self.common)
    }

    /// The memory of the kept and the surplus values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The values that are in no share.
    #[must_use]
    pub fn common(&self) -> &Pool {
        &self.common
    }

    /// Each share with its values.
    pub fn of_shares(&self) -> impl Iterator<Item = (&Quota, &Pool)> {
        self.of_shares.iter().filter_map(|pool| Some((pool.share()?, pool)))
    }

    /// Notes the newest value for which a follower has no room, in a user's share or in the common pool.
    pub fn want(&mut self, user: Option<UserId>, rank: Rank) {
        let mut pools = self.of_shares.iter_mut().chain([&mut self.common]);
        if let Some(pool) = pools.find(|pool| pool.share().map(|share| share.user) == user) {
            pool.wanted = pool.wanted.max(Some(rank));
        }
    }

    /// Makes the oldest values of each pool surplus, while a follower wants that or the pool `lacks_room`. Returns whether it has
    /// stopped at `values_max` values in a pool.
    pub fn mark(&mut self, values_max: usize, lacks_room: impl Fn(&Pool) -> bool) -> bool {
        let mut has_more = false;
        'pools: for pool in self.of_shares.iter_mut().chain([&mut self.common]) {
            for _ in 0..values_max {
                let oldest = pool.kept.keys().next().copied();
                let Some(rank) = oldest.filter(|_| oldest <= pool.wanted || lacks_room(pool)) else {
                    pool.wanted = None;
                    continue 'pools;
                };
                pool.release(rank);
                pool.surplus.insert(rank);
                self.due.insert(rank);
            }
            has_more = true;
        }
        has_more
    }

    /// Whether [`Evictable::visit`] has a value.
    #[must_use]
    pub fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns each surplus value once, oldest first.
    pub fn visit(&mut self) -> Option<Rank> {
        let rank = self.due.pop_first()?;
        self.visited.insert(rank);
        Some(rank)
    }

    /// Makes [`Evictable::visit`] return a value again, if the value still exists.
    pub fn revisit(&mut self, rank: Rank) {
        self.due.extend(self.visited.take(&rank));
    }

    /// Does the same for all surplus values. Returns false, and changes nothing, while a value is due.
    pub fn revisit_all(&mut self) -> bool {
        let is_done = self.due.is_empty();
        if is_done {
            self.due = std::mem::take(&mut self.visited);
        }
        is_done
    }
}
