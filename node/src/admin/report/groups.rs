//! Lists the consumer groups of the cluster, changes them, and deletes them.

use std::collections::BTreeSet;
use std::sync::Arc;

use broky_group::{Deletion, First, GroupName, GroupReport, vbucket_of};
use broky_proto::error::Refusal;
use broky_proto::v1::ConsumeResponse;
use broky_ring::map::{Liveness, Node};
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::{ANSWER_WITHIN, Question, gather};
use crate::admin::Admin;
use crate::admin::json::{Groups, OnNode};
use crate::exchange::ask;
use crate::helpers::words::shutting_down;
use crate::worker::ToWorker;

impl Admin {
    /// The consumer groups that this node coordinates, sorted by name. If `is_running` is true, lists only running
    /// groups, and omits those that only have stored progress. `None` when a worker does not answer.
    pub(crate) async fn own_groups(&self, is_running: bool) -> Option<Vec<GroupReport>> {
        let groups = self.workers.ask_all(|answer| ToWorker::Groups { is_running, answer }).await?;
        let mut groups: Vec<_> = groups.into_iter().flatten().collect();
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        Some(groups)
    }

    /// The consumer groups of all nodes, with the largest lag first, and the names of the nodes that did not answer.
    pub(crate) async fn all_groups(self: &Arc<Self>) -> Groups {
        let map = self.control.map().borrow().clone();
        // The groups of a dead node run at other nodes, unless their vbucket waits for it.
        let leaderless = map.vbuckets().filter(|(_, vbucket)| vbucket.leader.is_none());
        let awaited: BTreeSet<&str> = leaderless.flat_map(|(_, it)| &it.replicas).map(|id| map.name_of(*id)).collect();
        let is_asked = |node: &Node| node.liveness == Liveness::Alive || awaited.contains(node.name.as_str());
        let (mut groups, silent) =
            gather::<GroupReport>(self.ask_some(&Question::Groups, is_asked, ANSWER_WITHIN).await);
        // A group counts its gaps only since the start of its coordinator.
        for OnNode { report, .. } in &mut groups {
            let vbucket = GroupName::new(&report.name).ok().zip(map.vbucket_count());
            let is_lost =
                vbucket.is_some_and(|(name, count)| map.losses().has_group(&report.name, vbucket_of(&name, count)));
            report.uncounted_gaps = report.uncounted_gaps.max(is_lost.into());
        }
        groups.sort_by_key(|group| std::cmp::Reverse(group.report.lag_messages));
        Groups { groups, silent }
    }

    /// Passes a change or a request for jobs to the node that coordinates its group. Returns the coordinator's response.
    pub(crate) async fn ask_group(&self, request: First) -> Result<ConsumeResponse, Refusal> {
        let (answer, answered) = oneshot::channel();
        if let Some(inbox) = self.workers.inboxes().first() {
            let _ = inbox.send(ToWorker::AskGroup { request: Box::new(request), answer });
        } else {
            return Err(Refusal::new(broky_proto::v1::ErrorCode::NotReady, "this node is in no cluster yet"));
        }
        answered.await.unwrap_or_else(|_| Err(shutting_down()))
    }

    /// Asks one node, which may be this one. `None` when it does not answer.
    async fn ask_node<T: DeserializeOwned>(&self, node: &Node, question: &Question) -> Option<T> {
        let answer = match node.name == self.name {
            true => self.report(question.clone()).await,
            false => self.ask_peer(&node.addresses.peer, question).await,
        };
        serde_json::from_slice(&answer?).ok()
    }

    /// Deletes a group that has no members, at the node that coordinates it.
    pub(crate) async fn delete_group(&self, group: GroupName) -> Deletion {
        let map = self.control.map().borrow().clone();
        let vbucket = map.vbucket_count().and_then(|count| map.vbucket(vbucket_of(&group, count)));
        let leader = vbucket.and_then(|vbucket| vbucket.leader).and_then(|leader| map.node(leader.node));
        let Some(node) = leader else {
            return Deletion::Failed { reason: "no node coordinates the group at present".to_owned() };
        };
        self.ask_node(node, &Question::DeleteGroup(group.to_string())).await.unwrap_or_else(|| Deletion::Failed {
            reason: format!("node {}, which coordinates the group, does not answer", node.name),
        })
    }

    /// Deletes a group that this node coordinates.
    pub(super) async fn delete_own_group(&self, group: GroupName) -> Deletion {
        let inboxes = self.workers.inboxes();
        let map = self.control.map().borrow().clone();
        let sizes = map.vbucket_count().zip(map.shards());
        let shard = sizes.map(|(count, shards)| usize::from(vbucket_of(&group, count).0 % shards));
        let answer = match shard.and_then(|shard| inboxes.get(shard)) {
            Some(inbox) => ask(inbox, |answer| ToWorker::DeleteGroup { group, answer }).await,
            None => None,
        };
        answer.unwrap_or_else(|| Deletion::Failed { reason: "a worker does not answer".to_owned() })
    }
}
