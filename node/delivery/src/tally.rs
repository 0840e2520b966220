//! Counts the memory of a shard's retained values: those of clients, the records of groups, and those of each user with
//! a limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::system::{group_of_jobs, group_of_record};
use broky_proto::wire::Fields;

use crate::quota::Quota;
use crate::records::is_record;

/// The sums over the retained values of one shard.
#[derive(Default, Debug)]
pub(crate) struct Tally {
    /// The values and records in shares. The next three figures omit them.
    pub(crate) bytes_in_shares: usize,
    pub(crate) value_bytes: usize,
    pub(crate) record_bytes: usize,
    /// For each group with saved jobs: the number of records that hold them.
    pub(crate) backlogs: BTreeMap<Vec<u8>, usize>,
    /// The quotas that are no shares.
    pub(crate) quotas: Vec<Arc<Quota>>,
    pub(crate) shares: Vec<Arc<Quota>>,
    /// The groups in shares.
    charges: BTreeMap<Vec<u8>, Charge>,
    /// The part of the coordinators' heap that shares pay for.
    pub(crate) heap_bytes_in_shares: usize,
}

/// The memory of a group in a share. The claim includes the saved jobs, so the larger figure counts.
#[derive(Clone, Copy, Default, Debug)]
struct Charge {
    record_bytes: usize,
    /// The figure of the group's coordinator. 0 at the other copies.
    claimed_bytes: usize,
}

impl Charge {
    fn bytes(self) -> usize {
        self.record_bytes.max(self.claimed_bytes)
    }

    fn heap_bytes(self) -> usize {
        self.bytes() - self.record_bytes
    }
}

impl Tally {
    /// Counts a value that needs `bytes` of memory.
    pub(crate) fn add(&mut self, message: &[u8], fields: &Fields, bytes: usize) {
        let key = fields.key.of(message);
        if !is_record(message, fields) {
            match self.share_of_key(key) {
                Some(share) => {
                    share.add(bytes);
                    self.bytes_in_shares += bytes;
                }
                None => self.value_bytes += bytes,
            }
            return covering(&self.quotas, key).for_each(|quota| quota.add(bytes));
        }
        if group_of_record(key).is_some_and(|group| self.charge(group, |it| it.record_bytes += bytes)) {
            self.bytes_in_shares += bytes;
            return;
        }
        self.record_bytes += bytes;
        if let Some(group) = group_of_jobs(key) {
            *self.backlogs.entry(group.to_vec()).or_default() += 1;
        }
    }

    /// Reverts [`Tally::add`].
    pub(crate) fn subtract(&mut self, message: &[u8], fields: &Fields, bytes: usize) {
        let key = fields.key.of(message);
        if !is_record(message, fields) {
            match self.share_of_key(key) {
                Some(share) => {
                    share.subtract(bytes);
                    self.bytes_in_shares -= bytes;
                }
                None => self.value_bytes -= bytes,
            }
            return covering(&self.quotas, key).for_each(|quota| quota.subtract(bytes));
        }
        if group_of_record(key).is_some_and(|group| self.charge(group, |it| it.record_bytes -= bytes)) {
            self.bytes_in_shares -= bytes;
            return;
        }
        self.record_bytes -= bytes;
        let Some(group) = group_of_jobs(key) else { return };
        match self.backlogs.get_mut(group) {
            Some(1) => drop(self.backlogs.remove(group)),
            Some(records) => *records -= 1,
            None => unreachable!("the jobs of {} were never counted", group.escape_ascii()),
        }
    }

    pub(crate) fn share_of_key(&self, key: &[u8]) -> Option<&Arc<Quota>> {
        self.shares.iter().find(|share| share.covers(key))
    }

    pub(crate) fn share_of_group(&self, group: &[u8]) -> Option<&Arc<Quota>> {
        self.shares.iter().find(|share| share.covers_group(group))
    }

    pub(crate) fn charged_bytes(&self, group: &[u8]) -> usize {
        self.charges.get(group).map_or(0, |charge| charge.bytes())
    }

    pub(crate) fn charges(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.charges.iter().map(|(group, charge)| (group.as_slice(), charge.bytes()))
    }

    pub(crate) fn claim(&mut self, group: &[u8], bytes: usize) {
        self.charge(group, |it| it.claimed_bytes = bytes);
    }

    /// Changes the charge of a group. Returns false when the group is in no share.
    fn charge(&mut self, group: &[u8], change: impl FnOnce(&mut Charge)) -> bool {
        let Some(share) = self.shares.iter().find(|share| share.covers_group(group)) else { return false };
        let (name, before) = self.charges.remove_entry(group).unwrap_or_else(|| (group.to_vec(), Charge::default()));
        let mut after = before;
        change(&mut after);
        match after.bytes().checked_sub(before.bytes()) {
            Some(growth) => share.add(growth),
            None => share.subtract(before.bytes() - after.bytes()),
        }
        self.heap_bytes_in_shares = self.heap_bytes_in_shares + after.heap_bytes() - before.heap_bytes();
        if after.bytes() > 0 {
            self.charges.insert(name, after);
        }
        true
    }

    /// A tally with other shares, which takes over the claims. The caller must move each value to it.
    pub(crate) fn successor(&mut self, shares: Vec<Arc<Quota>>) -> Self {
        let mut next = Self { quotas: self.quotas.clone(), shares, ..Self::default() };
        for (group, charge) in self.charges.clone() {
            self.claim(&group, 0);
            next.claim(&group, charge.claimed_bytes);
        }
        next
    }

    /// Replaces the quotas. `values` has the key and the memory of each value that is no record.
    pub(crate) fn set_quotas<'a>(&mut self, quotas: Vec<Arc<Quota>>, values: impl Iterator<Item = (&'a [u8], usize)>) {
        let (added, removed) = (without(&quotas, &self.quotas), without(&self.quotas, &quotas));
        self.quotas = quotas;
        if added.is_empty() && removed.is_empty() {
            return;
        }
        for (key, bytes) in values {
            covering(&added, key).for_each(|quota| quota.add(bytes));
            covering(&removed, key).for_each(|quota| quota.subtract(bytes));
        }
    }
}

fn covering<'a>(quotas: &'a [Arc<Quota>], key: &'a [u8]) -> impl Iterator<Item = &'a Arc<Quota>> {
    quotas.iter().filter(|quota| quota.covers(key))
}

fn without(quotas: &[Arc<Quota>], others: &[Arc<Quota>]) -> Vec<Arc<Quota>> {
    quotas.iter().filter(|quota| !others.iter().any(|other| Arc::ptr_eq(quota, other))).cloned().collect()
}
