//! The exchange between nodes that groups and requests need. It runs on the control thread, and no message of a client passes it.
//!
//! - Each leader must reject pushes for a full group, and each replica must have room for the group's records. [`rounds`]
//!   carries the groups' demands to the other nodes, which keep [`gates`]. Those pin the group's messages up to its [`floors`].
//! - A new group asks where the logs start ([`starts`]).
//! - A late request asks for [`responders`].
//! - The [`progress`] of an event stream may arrive at another node than the stream. So may the resume of a subscriber.
//! - The cluster records the [`losses`] that this node has seen.
//!
//! A [`Question`] and its answer travel as JSON, in the control plane's call `Report`.

mod floors;
mod gates;
mod losses;
mod progress;
mod responders;
mod rounds;
mod starts;
mod workers;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_control::Control;
use broky_group::{GroupOffsets, Leases, Round};
use broky_host::group::SharedGate;
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_ring::calm::Calm;
use broky_ring::lineage::first_lineage;
use broky_ring::map::{ClusterMap, Node};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[cfg(test)]
pub(crate) use self::losses::Hour;
pub(crate) use self::starts::history_start;
pub(crate) use self::workers::{Workers, ask};
use crate::allowances::Allowances;
use crate::facts::Facts;
use crate::helpers::task::{lock, spawn};
use crate::worker::{Errand, LatestCalls, Sought, StreamProgress, ToWorker};

/// A search for responders keeps its permit for this long after its answer.
const SEARCH_PAUSE: Duration = Duration::from_millis(4);
/// The same for the progress of streams. So a node forwards at most 1,000 reports a second.
const FORWARD_PAUSE: Duration = Duration::from_millis(32);

/// A request to one node. No variant may share its name with a question of the admin's reports, which use the same call.
#[derive(Clone, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Renew the allowances for the asking node's groups, and report the room for backlogs.
    Round(Round),
    /// The floors of groups for the pins that end at these offsets, and whether the groups must raise them at once.
    Floors(GroupOffsets, bool),
    /// The gates of the groups whose records the node leads.
    StoredGates,
    /// The first offsets of the node's logs.
    Starts,
    /// For how long a request has had no responder. The list has all processes that get this question.
    Responders(Sought, Vec<Member>),
    /// Record the progress of the node's event streams.
    Progress(Vec<StreamProgress>),
    /// Forget the earlier calls of these subscribers.
    LatestCalls(LatestCalls),
}

/// This node's side of the exchange.
pub(crate) struct Exchange {
    name: String,
    control: Control,
    workers: Workers,
    facts: Arc<Facts>,
    allowances: Arc<Allowances>,
    leases: Mutex<Leases<SharedGate>>,
    calm: Mutex<Calm>,
}

impl Exchange {
    pub(crate) fn new(name: String, control: Control, workers: Workers, facts: Arc<Facts>) -> Self {
        let allowances = Arc::default();
        Self { name, control, workers, facts, allowances, leases: Mutex::default(), calm: Mutex::default() }
    }

    pub(crate) fn allowances(&self) -> &Arc<Allowances> {
        &self.allowances
    }

    /// Call this before the workers start.
    pub(crate) fn note_start(&self, map: &ClusterMap, has_saved: bool) {
        self.allowances.demands().set_living(&living(map));
        // After a restart of all nodes, none has seen the death of another one.
        if has_saved || map.vbuckets().any(|(_, vbucket)| vbucket.lineage > first_lineage(map.cluster())) {
            lock(&self.calm).disturb(self.now());
        }
    }

    /// Asks the questions of this node. Never returns.
    pub(crate) async fn run(self: Arc<Self>, errands: mpsc::UnboundedReceiver<Errand>) {
        tokio::join!(
            self.run_errands(errands),
            rounds::keep_exchanging(&self),
            gates::ask_for_stored(&self),
            gates::keep_expiring(&self),
            floors::keep_asking(&self),
            losses::keep_recording(&self),
        );
    }

    /// Answers a question for this node. `None` when a worker does not answer.
    pub(crate) async fn answer(&self, question: Question) -> Option<Bytes> {
        match question {
            Question::Round(round) => encode(&gates::answer_round(self, round).await?),
            Question::Floors(ends, is_urgent) => encode(&floors::own_floors(&self.workers, ends, is_urgent).await?),
            Question::StoredGates => encode(&self.workers.ask_all(ToWorker::StoredGates).await?),
            Question::Starts => encode(&starts::own_starts(&self.workers).await?),
            Question::Responders(sought, asked) => encode(&responders::time_without(self, sought, &asked).await?),
            Question::Progress(reports) => encode(&progress::deliver(&self.workers, reports)?),
            Question::LatestCalls(latest) => encode(&progress::deliver_calls(&self.workers, latest)?),
        }
    }

    /// See [`losses::until_recorded`].
    pub(crate) async fn until_losses_are_recorded(&self) {
        losses::until_recorded(self).await;
    }

    async fn run_errands(self: &Arc<Self>, mut errands: mpsc::UnboundedReceiver<Errand>) {
        while let Some(errand) = errands.recv().await {
            let exchange = self.clone();
            match errand {
                Errand::Responders(sought, begun, permit, answer) => {
                    spawn(async move {
                        let _ = answer.send(responders::are_lacking(&exchange, sought, begun).await);
                        tokio::time::sleep(SEARCH_PAUSE).await;
                        drop(permit);
                    });
                }
                Errand::Progress(reports, permit, answer) => {
                    spawn(async move {
                        let _ = answer.send(progress::forward(&exchange, reports).await);
                        tokio::time::sleep(FORWARD_PAUSE).await;
                        drop(permit);
                    });
                }
                Errand::Announce(calls) => drop(spawn(async move { progress::announce(&exchange, &calls).await })),
                Errand::Starts(answer) => drop(answer.send(starts::all_starts(self).await)),
            }
        }
    }

    /// Asks one node, which may be this one. `None` when it does not answer.
    async fn ask<T: DeserializeOwned>(&self, node: &Node, question: &Question) -> Option<T> {
        let answer = match node.name == self.name {
            true => self.answer(question.clone()).await,
            false => self.control.ask_report(&node.addresses.peer, encode(question)?).await,
        };
        serde_json::from_slice(&answer?).ok()
    }

    /// Returns the living processes of the newest map, and notes the deaths since the previous one.
    fn note_living(&self, map: &ClusterMap) -> Vec<Member> {
        let living = living(map);
        lock(&self.calm).handle_living(self.now(), living.clone());
        self.allowances.demands().set_living(&living);
        living
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.control.map().borrow().clone()
    }

    fn now(&self) -> Timestamp {
        Timestamp::default().plus(self.facts.uptime())
    }
}

/// Answers stay text until they get their type. For thousands of groups, a `serde_json::Value` takes ten times the memory.
pub(crate) fn encode(document: &impl Serialize) -> Option<Bytes> {
    serde_json::to_vec(document).ok().map(Bytes::from)
}

fn living(map: &ClusterMap) -> Vec<Member> {
    map.nodes().filter_map(|(node, _)| map.alive(node)).collect()
}
