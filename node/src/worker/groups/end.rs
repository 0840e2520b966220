//! Deletes a consumer group with its records.

use std::rc::Rc;
use std::time::Duration;

use broky_group::{GroupName, Roster};
use broky_proto::v1::ErrorCode;
use broky_shard::ValueLimit;
use serde::{Deserialize, Serialize};

use super::join::refusal;
use super::records::removal_of;
use super::running::Running;
use crate::worker::Worker;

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

impl Deletion {
    fn failed(reason: &str) -> Self {
        Self::Failed { reason: reason.to_owned() }
    }

    fn awaits_members() -> Self {
        Self::failed("the members may join again after a change of the coordinator; retry in some seconds")
    }
}

impl Worker {
    /// Deletes the records of a consumer group, unless the group has members.
    pub(crate) async fn delete_group(self: &Rc<Self>, name: &GroupName) -> Deletion {
        let vbucket = self.vbucket_of_group(name);
        let Some(epoch) = self.led_epoch(vbucket) else {
            return Deletion::Failed { reason: format!("this node does not lead vbucket {vbucket} any more") };
        };
        // No member can join the group until `_blocked` is dropped.
        let Some(_blocked) = self.groups.block(name).filter(|_| !self.groups.is_starting(name)) else {
            return Deletion::failed("the group is starting, or is being deleted already");
        };
        let running = self.groups.find(name);
        if let Some(group) = &running
            && let Err(deletion) = self.stop_for_deletion(group).await
        {
            return deletion;
        }
        // If the deletion fails from here on, the group must start again.
        self.groups.map_changed.notify_one();
        if tokio::time::timeout(WAIT_MAX, self.until_readable(vbucket)).await.is_err() {
            return Deletion::failed("the records of the group cannot be read at present");
        }
        let Some((_, roster, _)) = self.rosters(vbucket).into_iter().find(|(stored, ..)| stored == name) else {
            return Deletion::Unknown;
        };
        // A group with unreadable records never starts, so nothing would end the wait for its members.
        let has_members = Roster::decode(&roster).is_ok_and(|roster| !roster.members.is_empty());
        if running.is_none() && has_members && !self.groups.is_full() && self.group_records(name).is_ok() {
            return Deletion::awaits_members();
        }
        match self.store_records(removal_of(name, &self.record_names(name)), epoch, ValueLimit::Ignored).await {
            Ok(()) => {
                self.groups.hub.definitions.note_changed(name);
                Deletion::Deleted
            }
            Err(refusal) => {
                self.groups.map_changed.notify_one();
                Deletion::Failed { reason: refusal.reason }
            }
        }
    }

    /// Ends a running group that has no members. The records that it has pushed precede their removal in the log.
    async fn stop_for_deletion(&self, group: &Rc<Running>) -> Result<(), Deletion> {
        let stored = tokio::time::timeout(WAIT_MAX, group.until_stored()).await;
        let members: Vec<_> = group.look(|state| state.group.members().map(|member| member.name).collect());
        if !members.is_empty() {
            return Err(Deletion::InUse { members });
        }
        if !matches!(stored, Ok(Ok(()))) {
            return Err(Deletion::failed("the progress of the group cannot be stored at present"));
        }
        if group.look(|state| state.group.timeline().idle_since == 0) {
            return Err(Deletion::awaits_members());
        }
        group.look(|state| state.share.close_gates());
        self.groups.end(group, &refusal(ErrorCode::NotReady, &group.name, "the group was deleted".to_owned()));
        Ok(())
    }
}
