//! Counts the memory of a shard's retained values: those of clients, the records of groups, and those of each user with
//! a limit.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use broky_proto::id::UserId;
use broky_proto::system::group_of_jobs;
use broky_proto::wire::Fields;

use crate::records::is_record;

/// A user's limit for retained values at one node. The shards of the node share it.
///
/// Stored messages name no user. So the quota counts the values under all keys that the user may push.
pub struct Quota {
    /// The user whose pushes the limit applies to.
    pub user: UserId,
    /// The user's name, for errors and metrics.
    pub name: String,
    /// The limit, in bytes.
    pub bytes_max: usize,
    covers: Box<Covers>,
    used_bytes: AtomicUsize,
}

type Covers = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Quota {
    /// Creates an unused quota. `covers` says whether the user may push a key.
    pub fn new(
        user: UserId,
        name: String,
        bytes_max: usize,
        covers: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { user, name, bytes_max, covers: Box::new(covers), used_bytes: AtomicUsize::new(0) }
    }

    /// The memory of the user's values at all shards, including the user's uncommitted values.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// Counts more bytes as used.
    pub fn add(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Relaxed);
    }

    /// Takes back bytes that the caller has added.
    pub fn subtract(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl fmt::Debug for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Quota({}: {} of {} bytes)", self.name, self.used_bytes(), self.bytes_max)
    }
}

/// The sums over the retained values of one shard.
#[derive(Default, Debug)]
pub(crate) struct Tally {
    pub(crate) value_bytes: usize,
    pub(crate) record_bytes: usize,
    /// For each group with saved jobs: the number of records that hold them.
    pub(crate) backlogs: BTreeMap<Vec<u8>, usize>,
    pub(crate) quotas: Vec<Arc<Quota>>,
}

impl Tally {
    /// Counts a value that needs `bytes` of memory.
    pub(crate) fn add(&mut self, message: &[u8], fields: &Fields, bytes: usize) {
        let key = fields.key.of(message);
        if !is_record(message, fields) {
            self.value_bytes += bytes;
            return covering(&self.quotas, key).for_each(|quota| quota.add(bytes));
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
            self.value_bytes -= bytes;
            return covering(&self.quotas, key).for_each(|quota| quota.subtract(bytes));
        }
        self.record_bytes -= bytes;
        let Some(group) = group_of_jobs(key) else { return };
        match self.backlogs.get_mut(group) {
            Some(1) => drop(self.backlogs.remove(group)),
            Some(records) => *records -= 1,
            None => unreachable!("the jobs of {} were never counted", group.escape_ascii()),
        }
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
    quotas.iter().filter(|quota| (quota.covers)(key))
}

fn without(quotas: &[Arc<Quota>], others: &[Arc<Quota>]) -> Vec<Arc<Quota>> {
    quotas.iter().filter(|quota| !others.iter().any(|other| Arc::ptr_eq(quota, other))).cloned().collect()
}
