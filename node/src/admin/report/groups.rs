//! Lists the consumer groups of the cluster, changes them, and deletes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broky_group::{Deletion, First, GroupName, GroupReport, Starts, vbucket_of};
use broky_proto::error::Refusal;
use broky_proto::id::Offset;
use broky_proto::v1::ConsumeResponse;
use broky_ring::map::{Liveness, Node};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{ANSWER_WITHIN, Question, gather};
use crate::admin::json::{Groups, OnNode};
use crate::admin::{Admin, ask};
use crate::helpers::words::shutting_down;
use crate::worker::ToWorker;

/// One node's answer to [`Question::Starts`].
#[derive(Serialize, Deserialize, Debug)]
pub(super) struct OwnStarts {
    /// The first offset of each log, by the number of its vbucket.
    offsets: BTreeMap<u16, u64>,
    /// When the node's oldest message was stored, in Unix nanoseconds.
    oldest_stored_at: Option<i64>,
}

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
        if let Some(inbox) = self.inboxes.get().and_then(|inboxes| inboxes.first()) {
            let _ = inbox.send(ToWorker::AskGroup { request: Box::new(request), answer });
        } else {
            return Err(Refusal::new(broky_proto::v1::ErrorCode::NotReady, "this node is in no cluster yet"));
        }
        answered.await.unwrap_or_else(|_| Err(shutting_down()))
    }

    /// Asks one node, which may be this one. `None` when it does not answer.
    pub(crate) async fn ask_node<T: DeserializeOwned>(&self, node: &Node, question: &Question) -> Option<T> {
        let answer = match node.name == self.name {
            true => self.report(question.clone()).await,
            false => self.ask_peer(&node.addresses.peer, question).await,
        };
        serde_json::from_slice(&answer?).ok()
    }

    /// Where the logs start at their leaders. `None` when a vbucket has no leader that answers.
    pub(crate) async fn all_starts(self: &Arc<Self>) -> Option<Starts> {
        let map = self.control.map().borrow().clone();
        let answers: BTreeMap<_, _> = self.ask_all::<OwnStarts>(&Question::Starts).await.into_iter().collect();
        let offsets = map.vbuckets().map(|(id, vbucket)| {
            let own = answers.get(map.name_of(vbucket.leader?.node))?.as_ref()?;
            Some((id, Offset(*own.offsets.get(&id.0)?)))
        });
        let oldest_stored_at = answers.values().filter_map(|own| own.as_ref()?.oldest_stored_at).min();
        Some(Starts { offsets: offsets.collect::<Option<_>>()?, oldest_stored_at })
    }

    pub(super) async fn own_starts(&self) -> Option<OwnStarts> {
        let oldest_stored_at = super::history_start(&self.ask_workers(ToWorker::Stats).await?);
        let logs = self.ask_workers(ToWorker::Logs).await?;
        Some(OwnStarts {
            offsets: logs.iter().flatten().map(|log| (log.vbucket.0, log.start.0)).collect(),
            oldest_stored_at,
        })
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
        let inboxes = self.inboxes.get().map(Vec::as_slice).unwrap_or_default();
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
