//! Lists the consumer groups of the cluster, and deletes them.

use std::sync::Arc;

use broky_group::GroupName;

use super::{Question, gather};
use crate::admin::json::Groups;
use crate::admin::{Admin, ask};
use crate::worker::{Deletion, GroupReport, ToWorker, vbucket_of_group};

impl Admin {
    /// The consumer groups that this node coordinates, sorted by name. If `is_running` is true, lists only running
    /// groups, and omits those that only have stored progress. `None` when a worker does not answer.
    pub(crate) async fn own_groups(&self, is_running: bool) -> Option<Vec<GroupReport>> {
        let groups = self.ask_workers(|answer| ToWorker::Groups { is_running, answer }).await?;
        let mut groups: Vec<_> = groups.into_iter().flatten().collect();
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        Some(groups)
    }

    /// The consumer groups of all nodes, with the largest lag first, and the names of the nodes that did not answer.
    pub(crate) async fn all_groups(self: &Arc<Self>) -> Groups {
        let (mut groups, silent) = gather::<GroupReport>(self.ask_all(&Question::Groups).await);
        groups.sort_by_key(|group| std::cmp::Reverse(group.report.lag_messages));
        Groups { groups, silent }
    }

    /// Deletes a group that has no members, at the node that coordinates it.
    pub(crate) async fn delete_group(&self, group: GroupName) -> Deletion {
        let map = self.control.map().borrow().clone();
        let vbucket = map.vbucket_count().and_then(|count| map.vbucket(vbucket_of_group(&group, count)));
        let leader = vbucket.and_then(|vbucket| vbucket.leader).and_then(|leader| map.node(leader.node));
        let Some(node) = leader else {
            return Deletion::Failed { reason: "no node coordinates the group at present".to_owned() };
        };
        if node.name == self.name {
            return self.delete_own_group(group).await;
        }
        let answer = self.ask_peer(&node.addresses.peer, &Question::DeleteGroup(group.to_string())).await;
        answer.and_then(|answer| serde_json::from_value(answer).ok()).unwrap_or_else(|| Deletion::Failed {
            reason: format!("node {}, which coordinates the group, does not answer", node.name),
        })
    }

    /// Deletes a group that this node coordinates.
    pub(super) async fn delete_own_group(&self, group: GroupName) -> Deletion {
        let inboxes = self.inboxes.get().map(Vec::as_slice).unwrap_or_default();
        let map = self.control.map().borrow().clone();
        let sizes = map.vbucket_count().zip(map.shards());
        let shard = sizes.map(|(count, shards)| usize::from(vbucket_of_group(&group, count).0 % shards));
        let answer = match shard.and_then(|shard| inboxes.get(shard)) {
            Some(inbox) => ask(inbox, |answer| ToWorker::DeleteGroup { group, answer }).await,
            None => None,
        };
        answer.unwrap_or_else(|| Deletion::Failed { reason: "a worker does not answer".to_owned() })
    }
}
