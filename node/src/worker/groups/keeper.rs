//! Keeps the stored groups of a worker running, and ends those that have had no members for a long time.

use std::rc::Rc;
use std::time::Duration;

use broky_group::{GroupName, Options, Roster};
use broky_proto::id::Lineage;
use bytes::Bytes;
use tokio::task::spawn_local;

use super::Deletion;
use crate::backlogs::Errand;
use crate::worker::{Worker, now_unix_ns};

/// After a new cluster map, the worker looks for groups at once, and then after pauses that double from this one on. A new
/// leader sees the newest records only when it has committed them.
const PAUSE_MIN: Duration = Duration::from_millis(25);
/// The longest pause is an eighth of `--group-idle`, within these bounds.
const PAUSE_BOUNDS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

impl Worker {
    /// Starts the stored groups that this worker coordinates, and deletes those that have had no members for `idle_max`.
    pub(in crate::worker) async fn keep_groups(self: Rc<Self>, idle_max: Duration) {
        let pause_max = (idle_max / 8).clamp(PAUSE_BOUNDS.0, PAUSE_BOUNDS.1);
        let idle_ns = i64::try_from(idle_max.as_nanos()).unwrap_or(i64::MAX);
        let mut pause = PAUSE_MIN;
        loop {
            let stored = self.led_groups();
            let lost = self.groups.hub.definitions.all_lost(&self.peers.map());
            let lost = lost.iter().filter(|name| self.led_epoch(self.vbucket_of_group(name)).is_some());
            for name in stored.iter().map(|(name, ..)| name).chain(lost) {
                if self.groups.find(name).is_none() && !self.groups.is_starting(name) {
                    spawn_local(self.clone().start_stored(name.clone()));
                }
            }
            for (name, _, changed_at) in stored {
                let running =
                    self.groups.find(&name).map(|group| group.look(|state| state.group.timeline().idle_since));
                let idle_since = running.or_else(|| self.groups.is_full().then_some(changed_at));
                if idle_since.is_some_and(|since| since != 0 && now_unix_ns().saturating_sub(since) >= idle_ns) {
                    spawn_local(self.clone().end_idle(name));
                }
            }
            let is_new = tokio::time::timeout(pause, self.groups.map_changed.notified()).await.is_ok();
            pause = if is_new { PAUSE_MIN } else { (pause * 2).min(pause_max) };
        }
    }

    /// The groups with records in the vbuckets that this worker leads: see [`Worker::rosters`].
    pub(super) fn led_groups(&self) -> Vec<(GroupName, Bytes, i64)> {
        let vbuckets = self.shard.read().config().vbuckets;
        let rosters = vbuckets.iter().flat_map(|vbucket| self.rosters(vbucket));
        rosters.filter(|(name, ..)| self.led_epoch(self.vbucket_of_group(name)).is_some()).collect()
    }

    /// The options of the groups whose records this worker holds, each with the lineage of their vbucket.
    pub(in crate::worker) fn definitions(&self) -> Vec<(GroupName, Lineage, Options)> {
        let vbuckets = self.shard.read().config().vbuckets;
        let definition = |(name, roster, _): (GroupName, Bytes, i64)| {
            let lineage = self.shard.read().log(self.vbucket_of_group(&name))?.lineage();
            Some((name, lineage, Roster::decode(&roster).ok()?.options))
        };
        vbuckets.iter().flat_map(|vbucket| self.rosters(vbucket)).filter_map(definition).collect()
    }

    async fn start_stored(self: Rc<Self>, name: GroupName) {
        // Only a member may stop another group to make room.
        if !self.groups.is_full()
            && let Err(refusal) = self.existing_group(&name).await
        {
            tracing::debug!(group = %name, %refusal, "a stored group does not run yet");
        }
    }

    async fn end_idle(self: Rc<Self>, name: GroupName) {
        let jobs = self.groups.find(&name).map_or(0, |group| group.look(|state| state.group.stats().messages_held));
        if self.delete_group(&name).await == Deletion::Deleted {
            tracing::warn!(group = %name, jobs, "a group had no members for --group-idle, and has ended with its backlog");
            self.groups.hub.send(Errand::Ended(name, jobs as u64));
        }
    }
}
