//! Finds the led vbuckets whose commits are stuck, so that the status can name them.
//!
//! The high watermark decides, not the links. A link can answer small frames again and again, while no message passes it.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_replication::Replica;

use super::{Leader, Leading, held};

/// A vbucket is stuck when its messages have waited for this long without any commit.
const WAIT_MAX: Duration = Duration::from_millis(1_500);

/// For each vbucket with uncommitted messages at the latest tick: its high watermark, and the first tick that found this one.
#[derive(Default, Debug)]
pub(super) struct Waits(BTreeMap<VBucketId, (Offset, Timestamp)>);

impl Leader<'_> {
    /// Call this in each tick.
    pub(super) fn note_waiting_commits(&mut self) {
        let earlier = std::mem::take(&mut self.leading.waits.0);
        if self.logs.pending.is_empty() {
            return;
        }
        for (vbucket, _) in self.cluster.led() {
            let log = held(&self.logs.replicas, vbucket).log();
            if log.high_watermark() < log.end() {
                let unchanged = earlier.get(&vbucket).filter(|(before, _)| *before == log.high_watermark());
                let wait = unchanged.copied().unwrap_or((log.high_watermark(), self.now));
                self.leading.waits.0.insert(vbucket, wait);
            }
        }
    }
}

impl Leading {
    /// Whether the messages of a led vbucket wait for a follower that is out of sync, or have waited for too long.
    pub(crate) fn is_stuck(&self, now: Timestamp, vbucket: VBucketId, replica: &Replica) -> bool {
        let log = replica.log();
        let Some(leader) = replica.leader().filter(|_| log.high_watermark() < log.end()) else { return false };
        let is_overdue =
            |(before, since): &(Offset, Timestamp)| *before == log.high_watermark() && now.since(*since) >= WAIT_MAX;
        // The status has other words for an ISR below `min_isr`.
        let has_waited = !leader.is_frozen() && self.waits.0.get(&vbucket).is_some_and(is_overdue);
        leader.maximal().any(|member| self.followers.is_leaving(member))
            || has_waited && !Bug::HideStalledLink.is_planted()
    }
}
