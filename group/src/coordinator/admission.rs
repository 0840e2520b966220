//! Limits how many groups of a coordinator catch up with the log at a time.
//!
//! After a failover, thousands of groups can open their subscriptions at old positions. Until it has caught up, each
//! subscription needs tables of all vbuckets, and searches the log. So the groups wait for a *permit*. Permits come in
//! batches, because subscriptions that are open at the same time share one search. Groups with members come first.

use std::collections::BTreeSet;

use super::action::SlotKey;

/// The state of a group's subscription, as far as permits are concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    None,
    Permit {
        has_members: bool,
    },
    /// The group has a permit, and has not caught up.
    Time,
}

pub(super) struct Admission {
    /// This many groups catch up at a time.
    batch_max: usize,
    /// The groups that wait. The flag is true for a group without members.
    queue: BTreeSet<(bool, SlotKey)>,
    catching_up: BTreeSet<SlotKey>,
    /// Whether groups were left in the queue after the latest batch.
    is_congested: bool,
}

impl Admission {
    pub(super) fn new(batch_max: usize) -> Self {
        Self { batch_max, queue: BTreeSet::new(), catching_up: BTreeSet::new(), is_congested: false }
    }

    pub(super) fn note(&mut self, key: SlotKey, need: Need) {
        self.queue.remove(&(false, key));
        self.queue.remove(&(true, key));
        self.catching_up.remove(&key);
        match need {
            Need::None => {}
            Need::Permit { has_members } => _ = self.queue.insert((!has_members, key)),
            Need::Time => _ = self.catching_up.insert(key),
        }
    }

    /// Whether [`Admission::take_batch`] returns a group.
    pub(super) fn has_batch(&self) -> bool {
        let limit = if self.is_congested { self.batch_max.div_ceil(4) } else { self.batch_max };
        !self.queue.is_empty() && self.catching_up.len() < limit
    }

    /// The groups that get a permit now.
    pub(super) fn take_batch(&mut self) -> Vec<SlotKey> {
        if !self.has_batch() {
            return Vec::new();
        }
        let queue = std::iter::from_fn(|| self.queue.pop_first());
        let batch: Vec<_> = queue.take(self.batch_max - self.catching_up.len()).map(|(_, key)| key).collect();
        self.catching_up.extend(&batch);
        self.is_congested = !self.queue.is_empty();
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_batch_waits_for_most_of_the_previous_one_and_begins_with_members() {
        let mut admission = Admission::new(256);
        (0..1_000).for_each(|key| admission.note(SlotKey(key), Need::Permit { has_members: false }));
        assert_eq!(admission.take_batch().len(), 256);
        admission.note(SlotKey(999), Need::Permit { has_members: true });
        (0..192).for_each(|key| admission.note(SlotKey(key), Need::None));
        assert_eq!(admission.take_batch(), []);
        admission.note(SlotKey(192), Need::None);
        let batch = admission.take_batch();
        assert_eq!((batch.len(), batch[0]), (193, SlotKey(999)));
    }

    #[test]
    fn few_groups_never_wait_for_one_another() {
        let mut admission = Admission::new(256);
        for key in (0..200).map(SlotKey) {
            admission.note(key, Need::Permit { has_members: false });
            assert_eq!(admission.take_batch(), [key]);
        }
    }
}
