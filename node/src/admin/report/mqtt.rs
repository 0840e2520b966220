//! Reports about MQTT sessions. The node of its connection reports a clean session, and that of its host a persistent one.

use std::cmp::Reverse;
use std::sync::Arc;

use broky_mqtt::{Remedy, Selection, SessionReport, Stats};

use super::Question;
use crate::admin::Admin;
use crate::admin::json::{MqttEnded, MqttSessions, OnNode};
use crate::worker::{ToWorker, WorkerStats};

/// The most sessions in a list. A node's answer must fit into one message, also with the longest client ids.
pub(super) const SESSIONS_MAX: usize = 1_000;

impl Admin {
    /// The largest selected sessions of all nodes.
    pub(crate) async fn all_mqtt_sessions(self: &Arc<Self>, selection: Selection) -> MqttSessions {
        let question = Question::FindMqttSessions(selection);
        let mut all = MqttSessions::default();
        for (node, answer) in self.ask_all(&question).await {
            all.merge(&node, answer, SESSIONS_MAX);
        }
        all
    }

    /// The `max` largest selected sessions of this node. `None` when a worker does not answer.
    pub(super) async fn own_mqtt_sessions(
        &self,
        workers: &[WorkerStats],
        selection: Selection,
        max: usize,
    ) -> Option<MqttSessions> {
        let Stats { connections, persistent_sessions, .. } = mqtt_stats(workers);
        let mut own = MqttSessions { connections, persistent_sessions, ..MqttSessions::default() };
        if connections + persistent_sessions > 0 {
            let selection = Arc::new(selection);
            let answers = self.workers.ask_all(|answer| ToWorker::MqttSessions(selection.clone(), max, answer)).await?;
            own.selected = answers.iter().map(|(count, _)| count).sum();
            let reports = answers.into_iter().flat_map(|(_, reports)| reports);
            own.add(reports.map(|report| OnNode { node: self.name.clone(), report }), max);
        }
        Some(own)
    }

    /// Disconnects or deletes the selected sessions of all nodes.
    pub(crate) async fn end_all_mqtt_sessions(self: &Arc<Self>, selection: Selection, remedy: Remedy) -> MqttEnded {
        let mut ended = MqttEnded { count: 0, silent: Vec::new() };
        for (node, answer) in self.ask_all::<usize>(&Question::EndMqttSessions(selection, remedy)).await {
            match answer {
                Some(count) => ended.count = ended.count.saturating_add(count),
                None => ended.silent.push(node),
            }
        }
        ended
    }

    pub(super) async fn end_own_mqtt_sessions(&self, selection: Selection, remedy: Remedy) -> Option<usize> {
        let selection = Arc::new(selection);
        let counts =
            self.workers.ask_all(|answer| ToWorker::EndMqttSessions(selection.clone(), remedy, answer)).await?;
        Some(counts.into_iter().sum())
    }
}

impl MqttSessions {
    /// Adds the answer of a node, and keeps the `max` largest sessions.
    pub(super) fn merge(&mut self, node: &str, answer: Option<Self>, max: usize) {
        let Some(more) = answer else { return self.silent.push(node.to_owned()) };
        self.connections = self.connections.saturating_add(more.connections);
        self.persistent_sessions = self.persistent_sessions.saturating_add(more.persistent_sessions);
        self.selected = self.selected.saturating_add(more.selected.max(more.sessions.len()));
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
