//! The losses that this process has seen itself.
//!
//! The cluster's state has the [record of losses](broky_ring::loss). A loss is here from the moment at which a shard has
//! recovered the vbucket, so the groups of that shard need not wait for raft.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broky_proto::id::{Lineage, VBucketId};
use broky_ring::loss::{Kept, Loss, Losses, REPORT_HOURS};
use tokio::sync::Notify;

/// The losses of the last day, at most one for each vbucket.
#[derive(Default)]
pub(crate) struct SeenLosses {
    vbuckets: Mutex<BTreeMap<VBucketId, Seen>>,
    /// Notified when the cluster's record may lack a loss or a group.
    pub(crate) news: Notify,
}

struct Seen {
    loss: Loss,
    at: Instant,
    /// Once true, this loss opens no further report.
    is_recorded: bool,
}

impl SeenLosses {
    pub(crate) fn add(&self, vbucket: VBucketId, loss: Loss) {
        let mut all = self.lock();
        let pending = all.get(&vbucket).filter(|seen| seen.is_recent() && !seen.is_recorded);
        let loss = pending.map_or(loss, |seen| seen.loss.merge(loss));
        if pending.is_none_or(|seen| seen.loss != loss) {
            all.insert(vbucket, Seen { loss, at: Instant::now(), is_recorded: false });
            self.news.notify_one();
        }
    }

    /// The losses that the cluster's record has never had.
    pub(crate) fn unrecorded(&self, record: &Losses) -> Vec<(VBucketId, Loss)> {
        let mut all = self.lock();
        all.retain(|_, seen| seen.is_recent());
        for (vbucket, seen) in all.iter_mut() {
            seen.is_recorded |= !record.lacks(*vbucket, seen.loss);
        }
        // In an open report, a late note of an earlier recovery can make this one count again.
        let is_due = |vbucket: &VBucketId, seen: &Seen| {
            !seen.is_recorded || record.vbuckets().get(vbucket).is_some_and(|known| seen.explains(*known))
        };
        all.iter()
            .filter(|(vbucket, seen)| is_due(vbucket, seen))
            .map(|(vbucket, seen)| (*vbucket, seen.loss))
            .collect()
    }

    /// The lineage that a vbucket has recently begun without a copy, or perhaps without one.
    pub(crate) fn emptied_in(&self, record: &Losses, vbucket: VBucketId) -> Option<Lineage> {
        let own = self.lock().get(&vbucket).filter(|seen| seen.is_recent()).map(|seen| seen.loss);
        let loss = record.vbuckets().get(&vbucket).copied().into_iter().chain(own).reduce(Loss::merge)?;
        (!matches!(loss.kept, Kept::Copy { .. })).then_some(loss.lineage)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VBucketId, Seen>> {
        self.vbuckets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Seen {
    fn explains(&self, known: Loss) -> bool {
        matches!(self.loss.kept, Kept::Copy { .. }) && known.merge(self.loss) != known
    }

    fn is_recent(&self) -> bool {
        self.at.elapsed() < Duration::from_hours(REPORT_HOURS.into())
    }
}
