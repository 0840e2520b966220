//! Limits how many groups of a coordinator catch up with the log at a time.
//!
//! After a failover, thousands of groups can open their subscriptions at old positions. Until it has caught up, each
//! subscription needs tables of all vbuckets, and searches the log. So the groups wait for a *permit*. Permits come in
//! batches, because subscriptions that are open at the same time share one search. Groups with members come first. Otherwise
//! the groups keep their order of arrival, so those that fail again and again do not hold up the others.

use std::collections::{BTreeMap, BTreeSet};

use crate::coordinator::driver::InstanceKey;

/// The state of a group's subscription, as far as permits are concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    None,
    Permit {
        has_members: bool,
    },
    /// The group has a permit, and has not caught up.
    Time,
}

pub(crate) struct Admission {
    /// This many groups catch up at a time.
    batch_max: usize,
    /// The groups that wait, by their ticket. The flag is true for a group without members.
    queue: BTreeSet<(bool, u64, InstanceKey)>,
    tickets: BTreeMap<InstanceKey, u64>,
    last_ticket: u64,
    catching_up: BTreeSet<InstanceKey>,
    /// Whether groups were left in the queue after the latest batch.
    is_congested: bool,
}

impl Admission {
    pub(crate) fn new(batch_max: usize) -> Self {
        let (queue, tickets, catching_up) = Default::default();
        Self { batch_max, queue, tickets, last_ticket: 0, catching_up, is_congested: false }
    }

    pub(crate) fn note(&mut self, key: InstanceKey, need: Need) {
        let ticket = self.tickets.remove(&key);
        if let Some(ticket) = ticket {
            self.queue.remove(&(false, ticket, key));
            self.queue.remove(&(true, ticket, key));
        }
        self.catching_up.remove(&key);
        match need {
            Need::None => {}
            Need::Permit { has_members } => {
                self.last_ticket += 1;
                let ticket = ticket.unwrap_or(self.last_ticket);
                self.tickets.insert(key, ticket);
                self.queue.insert((!has_members, ticket, key));
            }
            Need::Time => _ = self.catching_up.insert(key),
        }
    }

    /// Whether [`Admission::take_batch`] returns a group.
    pub(crate) fn has_batch(&self) -> bool {
        let limit = if self.is_congested { self.batch_max.div_ceil(4) } else { self.batch_max };
        !self.queue.is_empty() && self.catching_up.len() < limit
    }

    /// The groups that get a permit now.
    pub(crate) fn take_batch(&mut self) -> Vec<InstanceKey> {
        if !self.has_batch() {
            return Vec::new();
        }
        let queue = std::iter::from_fn(|| self.queue.pop_first());
        let batch: Vec<_> = queue.take(self.batch_max - self.catching_up.len()).map(|(.., key)| key).collect();
        batch.iter().for_each(|key| _ = self.tickets.remove(key));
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
        (0..1_000).for_each(|key| admission.note(InstanceKey(key), Need::Permit { has_members: false }));
        assert_eq!(admission.take_batch().len(), 256);
        admission.note(InstanceKey(999), Need::Permit { has_members: true });
        (0..192).for_each(|key| admission.note(InstanceKey(key), Need::None));
        assert_eq!(admission.take_batch(), []);
        admission.note(InstanceKey(192), Need::None);
        let batch = admission.take_batch();
        assert_eq!((batch.len(), batch[0]), (193, InstanceKey(999)));
    }

    #[test]
    fn group_that_asks_again_comes_after_those_that_wait() {
        let (mut admission, need) = (Admission::new(1), Need::Permit { has_members: false });
        (0..3).for_each(|key| admission.note(InstanceKey(key), need));
        for key in [0, 1, 2, 0].map(InstanceKey) {
            assert_eq!(admission.take_batch(), [key]);
            admission.note(key, need);
            admission.note(InstanceKey(2), need);
        }
    }

    #[test]
    fn few_groups_never_wait_for_one_another() {
        let mut admission = Admission::new(256);
        for key in (0..200).map(InstanceKey) {
            admission.note(key, Need::Permit { has_members: false });
            assert_eq!(admission.take_batch(), [key]);
        }
    }
}
