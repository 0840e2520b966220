//! The evictable values of a shard, oldest first.
//!
//! A value is *kept* until the shard lacks room for it. Then it is *surplus*: still readable, but waiting for the removal by its
//! leader. Surplus values no longer count against the room, so a slow removal costs no further value.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{Offset, VBucketId};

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

/// The index of a shard's evictable values. Each value is in exactly one of the three collections.
#[derive(Default, Debug)]
pub struct Evictable {
    /// With the memory of each value.
    kept: BTreeMap<Rank, usize>,
    /// The surplus values that the shard has yet to visit.
    due: BTreeSet<Rank>,
    /// The surplus values whose removal is uncommitted, or up to another leader.
    visited: BTreeSet<Rank>,
    kept_bytes: usize,
    bytes: usize,
}

impl Evictable {
    pub(super) fn insert(&mut self, rank: Rank, bytes: usize) {
        self.kept.insert(rank, bytes);
        self.kept_bytes += bytes;
        self.bytes += bytes;
    }

    pub(super) fn remove(&mut self, rank: Rank, bytes: usize) {
        self.bytes -= bytes;
        if self.kept.remove(&rank).is_some() {
            self.kept_bytes -= bytes;
        } else if !self.visited.remove(&rank) {
            self.due.remove(&rank);
        }
    }

    /// The memory of the kept and the surplus values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory of the kept values.
    #[must_use]
    pub fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// The oldest and the newest kept value.
    #[must_use]
    pub fn kept_range(&self) -> Option<(Rank, Rank)> {
        Some((*self.kept.first_key_value()?.0, *self.kept.last_key_value()?.0))
    }

    /// The newest value that waits for its removal.
    #[must_use]
    pub fn newest_surplus(&self) -> Option<Rank> {
        self.due.last().max(self.visited.last()).copied()
    }

    /// Makes the oldest kept value surplus.
    pub fn mark_oldest(&mut self) {
        if let Some((rank, bytes)) = self.kept.pop_first() {
            self.kept_bytes -= bytes;
            self.due.insert(rank);
        }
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
