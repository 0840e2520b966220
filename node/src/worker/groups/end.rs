//! Deletes consumer groups: on an operator's request, or when a group has had no members for a long time.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broky_group::{GroupName, REJOIN_MAX, Roster};
use broky_proto::id::VBucketId;
use broky_proto::v1::ErrorCode;
use broky_shard::ValueLimit;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::join::refusal;
use super::records::{ROSTER, removal_of};
use super::report::GroupReport;
use crate::worker::{Worker, now_unix_ns};

/// The shortest and the longest interval at which a worker looks for unused groups.
const PERIOD_MIN: Duration = Duration::from_secs(2);
const PERIOD_MAX: Duration = Duration::from_secs(3_600);

/// How often a deletion checks whether the group's latest state is committed.
const STORED_PERIOD: Duration = Duration::from_millis(5);
/// The timeout for each of the two waits before a group is deleted. The worker waits until the group's latest state is
/// committed, and then until readers can see that state. The timeout is short, because members cannot join in the
/// meantime.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The result of a request to delete a group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Deletion {
    /// The group is deleted.
    Deleted,
    /// There is no group of this name.
    Unknown,
    /// The group has members.
    InUse {
        /// The names of the members.
        members: Vec<String>,
    },
    /// The group is not deleted. A retry can succeed.
    Failed {
        /// The cause, as a text for operators.
        reason: String,
    },
}

/// A summary of the retained values (*records*) in which one group stores its state.
#[derive(Default)]
struct Stored {
    /// The names of the records.
    names: Vec<String>,
    roster: Option<Bytes>,
    /// When the newest record was stored, in Unix nanoseconds.
    changed_at: i64,
}

impl Stored {
    /// Whether the roster, the record with the group's options and members, lists any members. These members may be
    /// dead by now.
    fn has_members(&self) -> bool {
        let roster = self.roster.as_ref().and_then(|roster| Roster::decode(roster).ok());
        roster.is_some_and(|roster| !roster.members.is_empty())
    }
}

impl Worker {
    /// Deletes the stored progress and options of a consumer group, unless the group has members.
    pub(crate) async fn delete_group(self: &Rc<Self>, name: &GroupName) -> Deletion {
        let vbucket = self.vbucket_of_group(name);
        let Some(epoch) = self.led_epoch(vbucket) else {
            return Deletion::Failed { reason: format!("this node does not lead vbucket {vbucket} any more") };
        };
        // No member can join the group until `_blocked` is dropped.
        let Some(_blocked) = self.groups.block(name).filter(|_| !self.groups.is_starting(name)) else {
            return Deletion::Failed {
                reason: "a member is joining, or the group is being deleted already".to_owned(),
            };
        };
        let running = self.groups.running().into_iter().find(|group| group.name == *name);
        if let Some(group) = running {
            let members: Vec<_> = group.look(|group, _| group.members().map(|member| member.name).collect());
            if !members.is_empty() {
                return Deletion::InUse { members };
            }
            // Wait until the group's pending writes of its state are committed. A write that commits after the deletion
            // would recreate the group.
            let stored = async {
                while !group.is_over() && !group.look(|group, _| group.is_stored()) {
                    tokio::time::sleep(STORED_PERIOD).await;
                }
            };
            if tokio::time::timeout(WAIT_MAX, stored).await.is_err() {
                return Deletion::Failed { reason: "the progress of the group cannot be stored at present".to_owned() };
            }
            self.groups.end(&group, &refusal(ErrorCode::NotReady, name, "the group was deleted".to_owned()));
        }
        if tokio::time::timeout(WAIT_MAX, self.until_readable(vbucket)).await.is_err() {
            return Deletion::Failed { reason: "the records of the group cannot be read at present".to_owned() };
        }
        let Some(stored) = self.stored_groups(vbucket).remove(name) else { return Deletion::Unknown };
        if stored.has_members() && self.idle_time(name) < REJOIN_MAX {
            let reason = "the members may join again after a change of the coordinator; retry in some seconds";
            return Deletion::Failed { reason: reason.to_owned() };
        }
        match self.store_records(removal_of(name, &stored.names), epoch, ValueLimit::Ignored).await {
            Ok(()) => {
                self.groups.idle_since.borrow_mut().remove(name);
                Deletion::Deleted
            }
            Err(refusal) => Deletion::Failed { reason: refusal.reason },
        }
    }

    /// Periodically deletes the groups that have had no members for `idle_max`.
    ///
    /// A group stores its state when its last member leaves, so the idle time normally counts from the group's last
    /// write. If the members died together with their coordinator, the stored state still lists them. Then the idle
    /// time counts from when this worker first saw that the group is not running.
    pub(in crate::worker) async fn keep_ending_groups(self: Rc<Self>, idle_max: Duration) {
        let idle_ns = i64::try_from(idle_max.as_nanos()).unwrap_or(i64::MAX);
        loop {
            tokio::time::sleep((idle_max / 8).clamp(PERIOD_MIN, PERIOD_MAX)).await;
            let idle = self.idle_groups().await;
            // Forget the idle time of each group that runs again, or is no longer stored here.
            self.groups.idle_since.borrow_mut().retain(|name, _| idle.contains_key(name));
            for (name, stored) in idle {
                let (seen, unchanged) = (self.idle_time(&name), now_unix_ns().saturating_sub(stored.changed_at));
                // Besides the check against `idle_max`, this worker itself must have seen the group idle for
                // `REJOIN_MAX`. It may just have become the coordinator, and the members need time to join again.
                let is_over = if stored.has_members() { seen >= idle_max } else { unchanged >= idle_ns };
                if is_over && seen >= REJOIN_MAX {
                    let result = self.delete_group(&name).await;
                    tracing::info!(group = %name, ?result, "a group had no members for --group-idle");
                }
            }
        }
    }

    /// Reports all groups that this worker coordinates: running groups, and idle ones that exist only as records.
    pub(in crate::worker) async fn report_all_groups(self: Rc<Self>) -> Vec<GroupReport> {
        let idle = self.idle_groups().await;
        let mut groups = self.clone().report_groups().await;
        for (name, stored) in idle {
            let roster = stored.roster.and_then(|roster| Roster::decode(&roster).ok()).unwrap_or_default();
            groups.push(GroupReport::of_idle(name.to_string(), &roster.options));
        }
        groups
    }

    /// The groups that this worker coordinates, but that are not running: they exist only as stored records.
    async fn idle_groups(self: &Rc<Self>) -> BTreeMap<GroupName, Stored> {
        let vbuckets = self.shard.read().config().vbuckets;
        let mut groups = BTreeMap::new();
        for vbucket in vbuckets.iter().filter(|vbucket| self.led_epoch(*vbucket).is_some()) {
            let stored = self.stored_groups(vbucket);
            if !stored.is_empty() {
                groups.extend(stored);
                // A vbucket can have many retained values to scan. So let other tasks run before the next vbucket.
                tokio::task::yield_now().await;
            }
        }
        self.groups.running().iter().for_each(|group| drop(groups.remove(&group.name)));
        groups
    }

    /// The groups with records in a vbucket.
    fn stored_groups(&self, vbucket: VBucketId) -> BTreeMap<GroupName, Stored> {
        let mut groups = BTreeMap::<GroupName, Stored>::new();
        self.visit_records(vbucket, |group, name, message, fields| {
            let Ok(group) = GroupName::new(group) else { return };
            let stored = groups.entry(group).or_default();
            stored.names.push(name.to_owned());
            stored.changed_at = stored.changed_at.max(fields.ts_broker);
            if name == ROSTER {
                stored.roster = Some(Bytes::copy_from_slice(fields.payload.of(message)));
            }
        });
        groups
    }
}
