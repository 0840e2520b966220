//! Reports about MQTT sessions. The node of its connection reports a clean session, and that of its host a persistent one.

use std::cmp::Reverse;
use std::sync::Arc;

use broky_mqtt::{SessionReport, Stats};

use super::Question;
use crate::admin::Admin;
use crate::admin::json::{MqttSessions, OnNode};
use crate::worker::{ToWorker, WorkerStats};

/// The most sessions in a list. A node's answer must fit into one message, also with the longest client ids.
pub(super) const SESSIONS_MAX: usize = 1_000;

impl Admin {
    /// The largest sessions of all nodes.
    pub(crate) async fn all_mqtt_sessions(self: &Arc<Self>) -> MqttSessions {
        let mut all = MqttSessions::default();
        for (node, answer) in self.ask_all(&Question::MqttSessions).await {
            all.merge(&node, answer, SESSIONS_MAX);
        }
        all
    }

    /// The `max` largest sessions of this node. `None` when a worker does not answer.
    pub(super) async fn own_mqtt_sessions(&self, workers: &[WorkerStats], max: usize) -> Option<MqttSessions> {
        let Stats { connections, persistent_sessions, .. } = mqtt_stats(workers);
        let mut own = MqttSessions { connections, persistent_sessions, ..MqttSessions::default() };
        if connections + persistent_sessions > 0 {
            let reports = self.ask_workers(|answer| ToWorker::MqttSessions(max, answer)).await?;
            own.add(reports.into_iter().flatten().map(|report| OnNode { node: self.name.clone(), report }), max);
        }
        Some(own)
    }
}

impl MqttSessions {
    /// Adds the answer of a node, and keeps the `max` largest sessions.
    pub(super) fn merge(&mut self, node: &str, answer: Option<Self>, max: usize) {
        let Some(more) = answer else { return self.silent.push(node.to_owned()) };
        self.connections = self.connections.saturating_add(more.connections);
        self.persistent_sessions = self.persistent_sessions.saturating_add(more.persistent_sessions);
        self.add(more.sessions, max);
    }

    fn add(&mut self, sessions: impl IntoIterator<Item = OnNode<SessionReport>>, max: usize) {
        self.sessions.extend(sessions);
        self.sessions.sort_by_cached_key(|it| (Reverse(it.report.bytes), it.report.client_id.clone()));
        self.sessions.truncate(max);
    }
}

/// Adds up the counters of the workers.
pub(crate) fn mqtt_stats(workers: &[WorkerStats]) -> Stats {
    let mut sum = Stats::default();
    workers.iter().for_each(|worker| sum += worker.mqtt);
    sum
}
