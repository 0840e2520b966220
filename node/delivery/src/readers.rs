//! The subscriptions of one shard.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use slab::Slab;

use crate::blocks::BlockSeq;
use crate::interest::InterestId;
use crate::subscription::{Position, Subscription, SubscriptionId};

/// The subscriptions are divided into this many slots, so that their heartbeats are not all due at once. Each call of
/// [`crate::Delivery::handle_heartbeat`] triggers the heartbeats of one slot.
pub const HEARTBEAT_SLOTS: usize = 8;
/// A reader that has caught up gets its cursors at least once in this many heartbeat periods, if a block has arrived.
pub(crate) const CURSORS_EVERY_HEARTBEATS: u32 = 60;

#[derive(Default, Debug)]
pub(crate) struct Readers {
    /// Each subscription with its generation number. The slab reuses indices, so the generation keeps an old id from
    /// matching a new subscription.
    table: Slab<(u32, Subscription)>,
    generation: u32,
    heartbeat_slot: usize,
    /// In so many of the next slots, all cursors are due, because a flood can soon evict the positions of the readers.
    pub(crate) flooded_slots: usize,
    /// Subscriptions that cannot start yet, because a vbucket that may hold matching messages is not readable. Also
    /// those whose interest a relaying leader has not confirmed yet.
    pub(crate) waiting: BTreeSet<(InterestId, SubscriptionId)>,
    /// The entry of `waiting` at which their review continues. `None` while no review runs.
    pub(crate) review: Option<(InterestId, SubscriptionId)>,
    /// Whether another review must follow, because a vbucket has changed meanwhile.
    pub(crate) is_review_due: bool,
    /// The readers that later steps wake. Some may be closed.
    pub(crate) to_wake: VecDeque<SubscriptionId>,
    /// Includes each reader that has `resuming` or `filling`.
    pub(crate) catching_up: BTreeSet<SubscriptionId>,
    /// The waiting subscriptions that begin only when readers see these vbuckets up to these offsets.
    pub(crate) behind: BTreeMap<SubscriptionId, Vec<(VBucketId, Offset)>>,
    /// Includes each reader that can still need a block before `lagging_before`. Evictions visit only these readers.
    pub(crate) lagging: BTreeSet<SubscriptionId>,
    /// The feed's tail when `lagging` was collected. A reader that had caught up then never needs an earlier block.
    lagging_before: BlockSeq,
}

impl Readers {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn insert(&mut self, subscription: Subscription) -> SubscriptionId {
        self.generation = self.generation.wrapping_add(1);
        id_of(self.table.insert((self.generation, subscription)), self.generation)
    }

    pub(crate) fn remove(&mut self, id: SubscriptionId) -> Option<Subscription> {
        self.waiting.remove(&(self.get(id)?.interest, id));
        self.behind.remove(&id);
        self.catching_up.remove(&id);
        self.lagging.remove(&id);
        Some(self.table.remove(id.index()).1)
    }

    pub(crate) fn get(&self, id: SubscriptionId) -> Option<&Subscription> {
        let (generation, subscription) = self.table.get(id.index())?;
        (*generation == id.generation).then_some(subscription)
    }

    pub(crate) fn get_mut(&mut self, id: SubscriptionId) -> Option<&mut Subscription> {
        let (generation, subscription) = self.table.get_mut(id.index())?;
        (*generation == id.generation).then_some(subscription)
    }

    /// A subscription that the caller knows to be open. Panics if the subscription is closed.
    pub(crate) fn at_mut(&mut self, id: SubscriptionId) -> &mut Subscription {
        self.get_mut(id).unwrap_or_else(|| unreachable!("{id:?} is closed"))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SubscriptionId, &Subscription)> {
        self.table.iter().map(|(index, (generation, subscription))| (id_of(index, *generation), subscription))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (SubscriptionId, &mut Subscription)> {
        self.table.iter_mut().map(|(index, (generation, subscription))| (id_of(index, *generation), subscription))
    }

    /// Visits the readers that can need the first of the feed's `blocks`. The others need no block before the returned one.
    /// Takes O(all readers) only once for each replacement of the whole feed.
    pub(crate) fn visit_lagging(
        &mut self,
        blocks: Range<BlockSeq>,
        mut visit: impl FnMut(&mut Subscription),
    ) -> BlockSeq {
        if blocks.start >= self.lagging_before {
            self.lagging = self.iter().filter(|(_, reader)| !reader.is_live()).map(|(id, _)| id).collect();
            self.lagging_before = blocks.end;
        }
        self.lagging.retain(|id| {
            let Some((_, reader)) = self.table.get_mut(id.index()) else { unreachable!("{id:?} is closed") };
            visit(reader);
            match reader.position {
                Position::Behind { next, .. } => next < self.lagging_before,
                Position::Overtaken { .. } => true,
                Position::Unset | Position::Live { .. } => false,
            }
        });
        self.lagging_before
    }

    /// False when all readers have passed the first of the feed's `blocks`.
    pub(crate) fn may_need(&mut self, blocks: Range<BlockSeq>) -> bool {
        const VISITS_MAX: usize = 64;
        let first = blocks.start;
        let mut is_needed = self.lagging.len() > VISITS_MAX;
        if !is_needed {
            self.visit_lagging(blocks, |reader| {
                is_needed |= matches!(reader.position, Position::Behind { next, .. } | Position::Overtaken { next, .. } if next <= first);
            });
        }
        is_needed
    }

    /// Wakes the readers in `live`, which were waiting at the end of the feed. They continue at the new block `next`.
    pub(crate) fn leave_live(
        &mut self,
        live: impl IntoIterator<Item = SubscriptionId>,
        next: BlockSeq,
        wake: &mut Vec<SubscriptionId>,
    ) {
        for id in live {
            if let Some(subscription) = self.get_mut(id) {
                subscription.set_behind(next, 0);
                wake.push(id);
            }
        }
    }

    /// Counts a heartbeat period for one slot of the subscriptions, and wakes those whose cursors are due. The cursors
    /// are due after a flood, after `interval_bytes` of new blocks, or after [`CURSORS_EVERY_HEARTBEATS`] periods with any new block.
    pub(crate) fn handle_heartbeat(&mut self, bytes_total: u64, interval_bytes: u64, wake: &mut Vec<SubscriptionId>) {
        let slot = self.heartbeat_slot;
        self.heartbeat_slot = (slot + 1) % HEARTBEAT_SLOTS;
        let is_flooded = self.flooded_slots > 0;
        self.flooded_slots = self.flooded_slots.saturating_sub(1);
        for index in (slot..self.table.capacity()).step_by(HEARTBEAT_SLOTS) {
            let Some((generation, subscription)) = self.table.get_mut(index) else { continue };
            let heartbeats = &mut subscription.heartbeats;
            heartbeats.since_cursors = heartbeats.since_cursors.saturating_add(1);
            let moved = bytes_total - heartbeats.cursors_at_bytes;
            let is_due = moved >= interval_bytes || heartbeats.since_cursors >= CURSORS_EVERY_HEARTBEATS;
            heartbeats.is_due |= (is_flooded || moved > 0 && is_due) && !subscription.is_source;
            // No block wakes a reader that is overtaken, or whose end offsets only unwanted messages reach.
            // A reader that waits for its beginning or for its history has nothing to do, and a failover makes thousands of them.
            let is_waiting = subscription.opening.is_some() || subscription.filling.is_some();
            if !is_waiting && (heartbeats.is_due || !subscription.is_live() || subscription.resuming.is_some()) {
                wake.push(id_of(index, *generation));
            }
        }
    }

    /// Like [`Readers::end_where`], but visits only the readers that have `resuming` or `filling`.
    pub(crate) fn end_catching_up(
        &mut self,
        refusal: &Refusal,
        wake: &mut Vec<SubscriptionId>,
        mut is_selected: impl FnMut(&Subscription) -> bool,
    ) {
        self.catching_up.retain(|id| {
            let Some((_, reader)) = self.table.get_mut(id.index()) else { unreachable!("{id:?} is closed") };
            if is_selected(reader) {
                reader.ended = Some(refusal.clone());
                wake.push(*id);
            }
            reader.ended.is_none() && (reader.resuming.is_some() || reader.filling.is_some())
        });
    }

    /// Ends the selected subscriptions with the same refusal, and adds their readers to `wake`.
    pub(crate) fn end_where(
        &mut self,
        refusal: &Refusal,
        wake: &mut Vec<SubscriptionId>,
        is_selected: impl Fn(&Subscription) -> bool,
    ) {
        for (id, subscription) in self.iter_mut().filter(|(_, subscription)| is_selected(subscription)) {
            subscription.ended = Some(refusal.clone());
            wake.push(id);
        }
    }
}

fn id_of(index: usize, generation: u32) -> SubscriptionId {
    #[expect(clippy::cast_possible_truncation, reason = "bounded by SUBSCRIPTIONS_MAX")]
    let index = index as u32;
    SubscriptionId { index, generation }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evictions_visit_a_reader_only_when_it_can_need_the_block() {
        for count in [100, 1_000] {
            let mut readers = Readers::default();
            let mut open = |position| readers.insert(Subscription { position, ..Subscription::default() });
            open(Position::Behind { next: BlockSeq(9), skip: 0 });
            let mut live: Vec<_> = (0..count).map(|at| open(Position::Live { at })).collect();
            for oldest in 0..=10 {
                let mut visits = 0;
                readers.visit_lagging(BlockSeq(oldest)..BlockSeq(oldest + 10), |_| visits += 1);
                assert_eq!(visits, if oldest < 10 { 1 } else { count + 1 });
                readers.leave_live(std::mem::take(&mut live), BlockSeq(10), &mut Vec::new());
            }
        }
    }
}
