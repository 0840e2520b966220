//! Reports about the nodes, such as their counters, subscribers and consumer groups. Any node can gather the reports of
//! the whole cluster. So operators, `broky top` and the status page need to reach only one node.
//!
//! The gathering node sends a [`Question`] to every node over the peer connections, and gets the answers in JSON. When
//! a node does not answer in time, the result lists it as silent.

mod copies;
pub(crate) mod events;
mod groups;
mod history;
mod lag;
pub(crate) mod load;
pub(crate) mod messages;
pub(crate) mod mqtt;
pub(crate) mod outlook;
mod recovery;
mod saving;
mod shortages;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_group::GroupName;
use broky_host::topology::leaders;
use broky_mqtt::{Remedy, Selection};
use broky_proto::id::{Token, VBucketId};
use broky_ring::map::Node;
use bytes::Bytes;
pub(crate) use history::{History, keep_history};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use self::events::Event;
use self::messages::Wanted;
use self::recovery::Announcements;
use super::Admin;
use super::json::{
    Explained, Latency, Log, MqttSessions, NodeAnswer, NodeOverview, OnNode, Overview, Replica, Storage, Subscribers,
};
use crate::exchange::{encode, history_start};
use crate::helpers::latency::Latencies;
use crate::worker::{self, HeldLog, Lag, PublicId, ReaderReport, ToWorker, WorkerStats};

/// A request to one node. Each variant asks for a report about that node, except `CloseConnection`, `DeleteGroup`
/// and `EndMqttSessions`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// The node's counters, its slowest subscribers, and its message counts of the last minutes.
    Overview,
    /// All subscribers of the node.
    Subscribers,
    /// The selected connections, and the busiest users and keys.
    Load(worker::Selection),
    /// Close this connection, if the node has it.
    CloseConnection(PublicId),
    /// The consumer groups that the node coordinates.
    Groups,
    /// The largest MQTT sessions of the node.
    MqttSessions,
    /// The largest of some MQTT sessions.
    FindMqttSessions(Selection),
    /// Disconnect or delete the selected sessions of the node's hosts.
    EndMqttSessions(Selection, Remedy),
    /// Delete the group of this name, which the node coordinates.
    DeleteGroup(String),
    /// The running recoveries of the node, and the finished ones that the cluster has not recorded.
    Recovery,
    /// Why the node has recently rejected or dropped data.
    Shortage,
    /// What a stop of the node would save, and its files with data that the cluster may lack.
    Saving,
    /// The lineage and the offsets of the node's logs.
    Logs,
    /// The subscribers that get messages with this key and key_partition. Also the node's log offsets in the vbucket
    /// that stores such messages.
    Key { key: Vec<u8>, key_partition: Vec<u8> },
    /// The newest messages of a pattern, in the vbuckets that the node leads.
    Messages(Wanted),
}

/// One node's answer to [`Question::Key`].
#[derive(Serialize, Deserialize, Debug)]
struct KeyReport {
    subscribers: Vec<ReaderReport>,
    log: Option<Log>,
}

/// How many subscribers or MQTT sessions an overview lists at most, for each node and for the whole cluster.
const SLOWEST_MAX: usize = 20;
/// How many events an overview lists at most.
const EVENTS_MAX: usize = 50;
/// How long to wait for a node's answer, so that a silent node does not delay the report on the others.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The recent past of this node: message counts and events.
#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) history: Mutex<History>,
    /// Events that this node saw in its cluster maps, such as the death of a node or a change of leaders.
    cluster: Mutex<VecDeque<Event>>,
    /// Events that only this node knows: a subscriber missed messages, or a group ended.
    own: Mutex<VecDeque<Event>>,
    recoveries: Mutex<Announcements>,
    shortages: Mutex<shortages::Watch>,
    /// Locked while a report reads the data directory.
    disk_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Journal {
    /// Adds an event. When there are too many, the oldest is dropped.
    pub(crate) fn note(&self, event: Event) {
        let events = if event.is_of_cluster() { &self.cluster } else { &self.own };
        let mut events = events.lock().unwrap_or_else(PoisonError::into_inner);
        if event.merge_into(&mut events) {
            return;
        }
        if events.len() >= EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(event);
    }

    fn events(events: &Mutex<VecDeque<Event>>) -> Vec<Event> {
        events.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }
}

/// The wall clock, in seconds since the Unix epoch.
pub(crate) fn unix_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

impl Admin {
    /// Answers a [`Question`] for this node, in JSON. `None` when a worker does not answer.
    pub(crate) async fn report(&self, question: Question) -> Option<Bytes> {
        match question {
            Question::Overview => encode(&self.own_overview().await?),
            Question::Subscribers => encode(&self.readers(None).await?),
            Question::Load(selection) => encode(&self.own_load(selection).await?),
            Question::CloseConnection(id) => encode(&self.close_own_connection(id).await?),
            Question::Groups => encode(&self.own_groups(false).await?),
            Question::MqttSessions => {
                let workers = self.workers.ask_all(ToWorker::Stats).await?;
                encode(&self.own_mqtt_sessions(&workers, Selection::default(), mqtt::SESSIONS_MAX).await?)
            }
            Question::FindMqttSessions(selection) => {
                let workers = self.workers.ask_all(ToWorker::Stats).await?;
                encode(&self.own_mqtt_sessions(&workers, selection, mqtt::SESSIONS_MAX).await?)
            }
            Question::EndMqttSessions(selection, remedy) => {
                encode(&self.end_own_mqtt_sessions(selection, remedy).await?)
            }
            Question::DeleteGroup(name) => encode(&self.delete_own_group(GroupName::new(&name).ok()?).await),
            Question::Recovery => encode(&self.own_recovery().await?),
            Question::Shortage => encode(&self.own_shortages().await?),
            Question::Saving => encode(&self.own_saving().await?),
            Question::Logs => encode(&self.own_logs().await?),
            Question::Messages(wanted) => encode(&self.own_messages(wanted).await?),
            Question::Key { key, key_partition } => {
                let count = self.control.map().borrow().vbucket_count()?;
                let log = self.log_of(count.vbucket_of(Token::of(&key_partition, &key))).await?;
                let readers = self.readers(Some((key.into(), key_partition.into()))).await?;
                encode(&KeyReport { subscribers: readers, log })
            }
        }
    }

    async fn own_overview(&self) -> Option<NodeOverview> {
        let workers = self.workers.ask_all(ToWorker::Stats).await?;
        let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
        let lag = workers.iter().map(|worker| worker.lag).fold(Lag::default(), Lag::max);
        let mut slowest = if lag.messages_max > 0 { self.readers(None).await? } else { Vec::new() };
        slowest.retain(|reader| reader.group().is_none());
        slowest.sort_by_key(|reader| std::cmp::Reverse(reader.lag_messages));
        slowest.truncate(SLOWEST_MAX);
        let (events, more_events) = Journal::events(&self.journal.own).into_iter().partition(Event::is_miss);
        Some(NodeOverview {
            uptime_seconds: self.started.elapsed().as_secs_f64(),
            pushed_messages: sum(|w| w.shard.messages_of_clients()),
            delivered_messages: sum(|w| w.delivery.delivered_messages),
            missed_messages: sum(|w| w.delivery.dropped_messages),
            connections: sum(|w| w.connections as u64),
            subscriptions: sum(|w| w.subscriptions as u64),
            memory_used_bytes: sum(|w| w.memory_used_bytes as u64),
            memory_max_bytes: self.config.memory_bytes as u64,
            storage: self.storage(&workers),
            disk: self.control.disk(),
            latency: self.latency(&workers),
            access_hash: self.config.access.file_hash(),
            lag_messages_max: lag.messages_max,
            lag_seconds_max: lag.seconds_max,
            slowest,
            mqtt: Some(self.own_mqtt_sessions(&workers, Selection::default(), SLOWEST_MAX).await?),
            history: self.journal.history.lock().unwrap_or_else(PoisonError::into_inner).points(),
            events,
            more_events,
        })
    }

    pub(super) fn latency(&self, workers: &[WorkerStats]) -> Latency {
        let now = std::time::Instant::now();
        let pushes: Latencies = workers.iter().map(|worker| worker.pushes.recent(now)).sum();
        let turns: Latencies = workers.iter().map(|worker| worker.turns.lengths.recent(now)).sum();
        Latency {
            push_p99_seconds: pushes.p99().map(|time| time.as_secs_f64()),
            longest_turn_seconds: turns.longest().as_secs_f64(),
            stalled_seconds: self.control.stalled().as_secs_f64(),
        }
    }

    /// Adds up the figures of the workers' shards.
    pub(super) fn storage(&self, workers: &[WorkerStats]) -> Storage {
        let sum = |of: fn(&WorkerStats) -> usize| workers.iter().map(of).sum::<usize>() as u64;
        let oldest = history_start(workers);
        let stored = oldest.map(|unix_ns| Duration::from_nanos(unix_ns.try_into().unwrap_or_default()));
        let shares = self.config.access.quotas().into_iter().filter(|it| it.is_share() && it.bytes_max > 0);
        let shards = self.control.map().borrow().shards();
        Storage {
            advised_shards: shards.and_then(|shards| self.config.advised_shards(shards)).map(u16::from),
            oldest_message_seconds: stored.map(|stored| (unix_seconds() - stored.as_secs_f64()).max(0.0)),
            retained_bytes: sum(|w| w.retained_bytes),
            retained_max_bytes: workers.first().map_or(0, |w| w.retained_max_bytes as u64),
            evictable_bytes: sum(|w| w.evictable_bytes),
            evicted_after_seconds: self.evicted_after_seconds(workers.iter().map(|w| w.shard)),
            backlog_bytes: sum(|w| w.group_bytes),
            backlog_max_bytes: workers.first().map_or(self.config.memory_bytes / 3, |w| w.group_max_bytes) as u64,
            fullest_share_percent: shares.map(|it| 100 * it.used_bytes() as u64 / it.bytes_max as u64).max(),
        }
    }

    async fn readers(&self, asked: Option<(Bytes, Bytes)>) -> Option<Vec<ReaderReport>> {
        let readers = self.workers.ask_all(|answer| ToWorker::Readers(asked.clone(), answer)).await?;
        Some(readers.into_iter().flatten().collect())
    }

    /// The start offset, end offset and high watermark of a vbucket's log on this node. The inner value is `None` when
    /// the node has no such log.
    async fn log_of(&self, vbucket: VBucketId) -> Option<Option<Log>> {
        let logs = self.workers.ask_all(ToWorker::Logs).await?;
        let log = logs.iter().flatten().find(|log| log.vbucket == vbucket);
        let offsets = |log: &HeldLog| Log { start: log.start.0, end: log.end.0, committed: log.committed.0 };
        Some(log.map(offsets))
    }

    async fn ask_peer(&self, address: &str, question: &Question) -> Option<Bytes> {
        self.control.ask_report(address, encode(question)?).await
    }

    /// Asks every registered node, including this one. Returns the name of each node with its answer, or with `None`
    /// when it did not answer in time.
    async fn ask_all<T: DeserializeOwned>(self: &Arc<Self>, question: &Question) -> Vec<(String, Option<T>)> {
        self.ask_some(question, |_| true, ANSWER_WITHIN).await
    }

    /// Does the same as [`Admin::ask_all`] for some nodes, and with another time limit.
    async fn ask_some<T: DeserializeOwned>(
        self: &Arc<Self>,
        question: &Question,
        is_asked: impl Fn(&Node) -> bool + Sync,
        limit: Duration,
    ) -> Vec<(String, Option<T>)> {
        let parse = |answer: Bytes| serde_json::from_slice(&answer).ok();
        let answers = self.collect_answers(question, &is_asked, limit).await;
        answers.into_iter().map(|(node, answer)| (node, answer.and_then(parse))).collect()
    }

    /// This function is not generic, so that the tasks are compiled once for all types of answers.
    async fn collect_answers(
        self: &Arc<Self>,
        question: &Question,
        is_asked: &(dyn Fn(&Node) -> bool + Sync),
        limit: Duration,
    ) -> Vec<(String, Option<Bytes>)> {
        let map = self.control.map().borrow().clone();
        let nodes: Vec<&Node> = map.nodes().map(|(_, node)| node).filter(|node| is_asked(node)).collect();
        let mut asked = JoinSet::new();
        for (at, node) in nodes.iter().enumerate() {
            let (admin, question) = (self.clone(), question.clone());
            let (is_me, address) = (node.name == self.name, node.addresses.peer.clone());
            asked.spawn(async move {
                let answer = async {
                    if is_me { admin.report(question).await } else { admin.ask_peer(&address, &question).await }
                };
                (at, tokio::time::timeout(limit, answer).await.ok().flatten())
            });
        }
        let mut answers = asked.join_all().await;
        answers.sort_by_key(|(at, _)| *at);
        nodes.iter().zip(answers).map(|(node, (_, answer))| (node.name.clone(), answer)).collect()
    }

    /// The subscribers of all nodes, with the largest lag first, and the names of the nodes that did not answer.
    pub(crate) async fn all_subscribers(self: &Arc<Self>) -> Subscribers {
        let (mut subscribers, silent) = gather(self.ask_all(&Question::Subscribers).await);
        subscribers.retain(|reader: &OnNode<ReaderReport>| reader.report.group().is_none());
        sort_by_lag(&mut subscribers);
        Subscribers { subscribers, silent }
    }

    /// The overview of the whole cluster, as the status page and `broky top` show it.
    pub(crate) async fn overview(self: &Arc<Self>) -> Overview {
        let judged = async {
            let cluster = self.cluster(&self.own_recovery().await.unwrap_or_default());
            (self.outlook_with_files(&cluster).await, cluster)
        };
        let map = self.control.map().borrow().clone();
        let mut events = Journal::events(&self.journal.cluster);
        let (mut nodes, mut slowest) = (Vec::new(), Vec::new());
        let ((outlook, cluster), reports, groups) =
            tokio::join!(judged, self.ask_all::<NodeOverview>(&Question::Overview), self.all_groups());
        let mut mqtt = MqttSessions::default();
        for (name, mut report) in reports {
            mqtt.merge(&name, report.as_mut().and_then(|report| report.mqtt.take()), SLOWEST_MAX);
            if let Some(report) = &mut report {
                events.append(&mut report.events);
                events.append(&mut report.more_events);
                slowest.extend(report.slowest.drain(..).map(|report| OnNode { node: name.clone(), report }));
            }
            nodes.push(NodeAnswer { name, answers: report.is_some(), report, uncopied_messages: None });
        }
        sort_by_lag(&mut slowest);
        slowest.truncate(SLOWEST_MAX);
        events.sort_by(|one, other| one.time.total_cmp(&other.time));
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        let mut overview = Overview {
            node: self.name.clone(),
            time: unix_seconds(),
            cluster,
            outlook,
            leaders: leaders(&map),
            missing_copies: map.missing_copies().collect(),
            groups: Vec::new(),
            groups_omitted: 0,
            groups_silent: Vec::new(),
            nodes,
            slowest,
            mqtt,
            events,
        };
        overview.set_groups(groups);
        overview
    }

    /// Where messages with a key go: their vbucket, its replicas, and the groups and subscribers that match. `None`
    /// while this node is in no cluster.
    pub(crate) async fn explain(self: &Arc<Self>, key: Vec<u8>, key_partition: Vec<u8>) -> Option<Explained> {
        let map = self.control.map().borrow().clone();
        let token = Token::of(&key_partition, &key);
        let vbucket = map.vbucket_count()?.vbucket_of(token);
        let state = map.vbucket(vbucket)?;
        let name = |node| map.node(node).map(|node| node.name.clone());
        let leader = state.leader.and_then(|leader| name(leader.node));
        let question = Question::Key { key, key_partition };
        let (answers, groups) = tokio::join!(self.ask_all::<KeyReport>(&question), self.all_groups());
        let log_at = |node: &str| answers.iter().find(|(name, _)| name == node)?.1.as_ref()?.log;
        let replicas = state.replicas.iter().filter_map(|id| {
            let node = name(*id)?;
            Some(Replica { in_sync: state.isr.iter().any(|member| member.node == *id), log: log_at(&node), node })
        });
        let replicas = replicas.collect();
        let (mut subscribers, silent) =
            gather(answers.into_iter().map(|(node, it)| (node, it.map(|it| it.subscribers))));
        sort_by_lag(&mut subscribers);
        let (epoch, is_frozen) = (state.epoch.0, state.is_frozen());
        let (token, vbucket) = (token.0, vbucket.0);
        let mut explained =
            Explained { token, vbucket, epoch, leader, is_frozen, replicas, groups: Vec::new(), subscribers, silent };
        explained.set_groups(groups);
        Some(explained)
    }
}

/// Merges the subscribers or groups in all `answers` into one list, and adds the node's name to each entry. Also returns
/// the names of the nodes that did not answer.
fn gather<T>(answers: impl IntoIterator<Item = (String, Option<Vec<T>>)>) -> (Vec<OnNode<T>>, Vec<String>) {
    let (mut all, mut silent) = (Vec::new(), Vec::new());
    for (node, answer) in answers {
        match answer {
            Some(list) => all.extend(list.into_iter().map(|report| OnNode { node: node.clone(), report })),
            None => silent.push(node),
        }
    }
    (all, silent)
}

fn sort_by_lag(readers: &mut [OnNode<ReaderReport>]) {
    readers.sort_by_key(|reader| std::cmp::Reverse(reader.report.lag_messages));
}
