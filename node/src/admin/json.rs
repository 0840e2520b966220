//! The JSON answers of the admin port. Nodes write them, and the commands of `broky` read them.
//!
//! A command may be of another release than the node, and so may two nodes. So a new field needs `#[serde(default)]`,
//! and no field is ever removed.

pub use broky_control::{ClusterStatus, DiskStatus, NodeStatus, RaftStatus};
use serde::{Deserialize, Serialize};

pub use super::report::events::Event;
pub use crate::saved::{Save, SavedFile};
pub use crate::worker::{ConnectionReport, Excerpt, FoundMessage, LoadReport, ReaderReport, Usage};
pub use broky_group::{GroupReport, MemberReport};
pub use broky_mqtt::SessionReport;

/// `GET /status`: the state of the node that answers.
#[derive(Serialize, Deserialize, Debug)]
pub struct Status {
    /// The node's name (`--name`).
    pub name: String,
    /// The cluster's id in hexadecimal.
    pub cluster_id: String,
    /// The node's address for clients.
    pub address: String,
    /// The time since the node started.
    pub uptime_seconds: f64,
    /// Number of worker threads.
    pub workers: u64,
    /// The number of shards of each node.
    pub shards: u64,
    /// Number of vbuckets that the node leads.
    pub vbuckets_led: u64,
    /// Number of open client connections.
    pub connections: u64,
    /// Number of open subscriptions.
    pub subscriptions: u64,
    /// Number of messages that the node has stored as a leader, without broky's own records and events.
    pub pushed_messages: u64,
    /// Number of messages that the node has handed to subscribers.
    pub delivered_messages: u64,
    /// Number of messages that subscribers of the node have missed in gaps.
    pub dropped_messages: u64,
    /// The used part of the memory budget.
    pub memory_used_bytes: u64,
    /// The memory budget (`--memory`).
    pub memory_max_bytes: u64,
    /// The age of the node's messages, and the limited parts of its memory.
    pub storage: Storage,
    /// The disk of the data directory. `None` without one.
    pub disk: Option<DiskStatus>,
    /// Identifies the content of the node's access file; `none` without a file.
    pub access_hash: String,
    /// When the node's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub certificate_expires: Option<u64>,
    /// The version and the origin of the node's rules for time zones.
    pub time_zones: String,
    /// The state of the cluster in words.
    pub outlook: Outlook,
    /// The node's view of its cluster.
    pub cluster: ClusterStatus,
}

/// The state of the cluster in words. Programs can rely on `state` and `awaited`. The sentences may change.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
#[non_exhaustive]
pub struct Outlook {
    /// `well`, `full`, `degraded`, `waiting`, `recovering`, `recovered`, `no-majority`, `split` or `starting`. Releases may add states.
    pub state: String,
    /// The names of the nodes that the cluster waits for.
    pub awaited: Vec<String>,
    /// The cause of the state.
    pub summary: String,
    /// Whether data is lost.
    pub data: String,
    /// The effect of one more failure.
    pub next_failure: String,
    /// The next step for the operator.
    pub action: String,
    /// How long evictable values last now. `None` when none was evicted in the last 10 minutes.
    pub evicted_after_seconds: Option<f64>,
    /// The limits that reject or drop data at present. The sentences above include them.
    pub shortages: Vec<Shortage>,
    /// The living nodes that did not answer. `shortages` has their answers of the last minute, if any.
    pub silent: Vec<String>,
    /// `saves` in words. Empty when no node saves.
    pub next_stop: String,
    /// The result of a planned stop, for each node that saves and has answered.
    pub saves: Vec<Save>,
    /// The files with values or jobs that the cluster may lack.
    pub saved_files: Vec<SavedFile>,
}

/// A limit that rejects or drops the data of users.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
#[non_exhaustive]
pub struct Shortage {
    /// A stable name, such as `queue_full`. Releases may add causes.
    pub cause: String,
    /// The nodes that report the shortage.
    pub nodes: Vec<String>,
    /// Up to three affected groups or users, if the nodes know them. Up to 100 for `queue_lost`.
    pub names: Vec<String>,
    /// The shortage in words.
    pub summary: String,
    /// The cure.
    pub action: String,
}

/// The delays at a node in the last 10 to 20 seconds.
#[derive(Clone, Copy, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct Latency {
    /// 99 % of the timed pushes had their outcome within this time. `None` without pushes.
    pub push_p99_seconds: Option<f64>,
    /// The longest time for which a node thread has read no input.
    pub longest_turn_seconds: f64,
    /// For how long the process could not run in the last 10 seconds.
    pub stalled_seconds: f64,
}

/// How long a node keeps messages, and how full the limited parts of its memory are.
#[derive(Clone, Copy, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct Storage {
    /// The age of the oldest message in the node's logs. `None` when the logs are empty.
    pub oldest_message_seconds: Option<f64>,
    /// The memory of the retained values of users, without the evictable ones.
    pub retained_bytes: u64,
    /// The limit of `retained_bytes`.
    pub retained_max_bytes: u64,
    /// The memory of evictable values.
    pub evictable_bytes: u64,
    /// The age of the values that the node has evicted last. `None` when it has evicted none for 10 minutes.
    pub evicted_after_seconds: Option<f64>,
    /// The memory of the records and backlogs of groups.
    pub backlog_bytes: u64,
    /// The limit of `backlog_bytes`.
    pub backlog_max_bytes: u64,
    /// The use of the fullest share of a user. `None` without shares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fullest_share_percent: Option<u64>,
    /// The number of shards for which the node has cores. `None` unless its cluster has fewer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advised_shards: Option<u16>,
}

/// An element of `GET /logs`: the part of a vbucket's log that a node has in memory. The fields are the vbucket, the
/// lineage, the first offset, and the offset after the last message.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct HeldLog(pub u16, pub u64, pub u64, pub u64);

/// A subscriber, a consumer group or an MQTT session, with the node that has it.
#[derive(Serialize, Deserialize, Debug)]
pub struct OnNode<T> {
    /// The name of the node.
    pub node: String,
    /// The node's report.
    #[serde(flatten)]
    pub report: T,
}

/// `GET /subscribers`.
#[derive(Serialize, Deserialize, Debug)]
pub struct Subscribers {
    /// The subscribers of all nodes, with the largest lag first.
    pub subscribers: Vec<OnNode<ReaderReport>>,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// `GET /groups`.
#[derive(Serialize, Deserialize, Debug)]
pub struct Groups {
    /// The consumer groups of all nodes, with the largest lag first.
    pub groups: Vec<OnNode<GroupReport>>,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// `GET /mqtt/sessions`.
#[derive(Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct MqttSessions {
    /// The number of open MQTT connections.
    pub connections: usize,
    /// The number of persistent sessions, with or without a connection.
    pub persistent_sessions: usize,
    /// The number of sessions that the request selects.
    pub selected: usize,
    /// At most 1,000 of them, with the largest queue first.
    pub sessions: Vec<OnNode<SessionReport>>,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// `POST /mqtt/sessions/disconnect` and `POST /mqtt/sessions/delete`.
#[derive(Serialize, Deserialize, Debug)]
pub struct MqttEnded {
    /// The number of sessions.
    pub count: usize,
    /// The nodes that did not answer. Their sessions may be unchanged.
    pub silent: Vec<String>,
}

/// `GET /overview`: the whole cluster, as the status page and `broky top` show it.
#[derive(Serialize, Deserialize, Debug)]
pub struct Overview {
    /// The name of the node that answers.
    pub node: String,
    /// The wall clock, in seconds since the Unix epoch.
    pub time: f64,
    /// The node's view of its cluster.
    pub cluster: ClusterStatus,
    /// The state of the cluster in words.
    pub outlook: Outlook,
    /// For each vbucket: the index of its leader in `nodes`.
    pub leaders: Vec<Option<usize>>,
    /// For each vbucket: the number of in-sync copies that it lacks.
    pub missing_copies: Vec<usize>,
    /// The groups with problems, then those with the largest lag.
    pub groups: Vec<OnNode<GroupReport>>,
    /// The number of groups that `groups` omits.
    pub groups_omitted: usize,
    /// The nodes that may coordinate groups, and did not report them.
    pub groups_silent: Vec<String>,
    /// All nodes of the cluster.
    pub nodes: Vec<NodeAnswer>,
    /// The subscribers with the most unread messages.
    pub slowest: Vec<OnNode<ReaderReport>>,
    /// The MQTT sessions with the largest queues.
    pub mqtt: MqttSessions,
    /// The latest events, oldest first. Commands do not read them, because a newer node may report unknown kinds.
    #[serde(skip_deserializing)]
    pub events: Vec<Event>,
}

/// One node in an [`Overview`].
#[derive(Serialize, Deserialize, Debug)]
pub struct NodeAnswer {
    /// The name of the node.
    pub name: String,
    /// Whether the node has answered.
    pub answers: bool,
    /// The node's answer.
    pub report: Option<NodeOverview>,
    /// The number of messages that the node's copies lack. Only with `?lag=true`.
    pub uncopied_messages: Option<u64>,
}

/// One node's part of the cluster overview.
#[derive(Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct NodeOverview {
    /// The time since the node started.
    pub uptime_seconds: f64,
    /// Number of messages that the node has stored as a leader, without broky's own records and events.
    pub pushed_messages: u64,
    /// Number of messages that the node has handed to subscribers.
    pub delivered_messages: u64,
    /// Number of messages that subscribers of the node have missed in gaps.
    pub missed_messages: u64,
    /// Number of open client connections.
    pub connections: u64,
    /// Number of open subscriptions.
    pub subscriptions: u64,
    /// The used part of the memory budget.
    pub memory_used_bytes: u64,
    /// The memory budget (`--memory`).
    pub memory_max_bytes: u64,
    /// The age of the node's messages, and the limited parts of its memory.
    pub storage: Storage,
    /// The disk of the data directory. `None` without one.
    pub disk: Option<DiskStatus>,
    /// The delays at the node.
    pub latency: Latency,
    /// Identifies the content of the node's access file; `none` without a file.
    pub access_hash: String,
    /// The largest number of unread messages that a subscriber has.
    pub lag_messages_max: u64,
    /// The age of the oldest message that a subscriber has not read.
    pub lag_seconds_max: f64,
    /// The subscribers with the most unread messages.
    pub slowest: Vec<ReaderReport>,
    /// The node's largest MQTT sessions. The gathering node moves them to [`Overview::mqtt`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mqtt: Option<MqttSessions>,
    /// Samples of the last minutes. Each sample has its age in seconds, the total of pushed messages, and the total of
    /// delivered messages.
    pub history: Vec<(f64, u64, u64)>,
    /// The occasions on which a subscriber of the node missed messages, oldest first.
    pub events: Vec<Event>,
    /// The node's other events, oldest first. A node skips the kinds in this field that it does not know. In `events`,
    /// such a kind would cost the whole report.
    #[serde(deserialize_with = "super::report::events::known_events")]
    pub more_events: Vec<Event>,
}

/// `GET /explain`: where the messages of a key go.
#[derive(Serialize, Deserialize, Debug)]
pub struct Explained {
    /// The position of the key_partition on the token ring.
    pub token: u32,
    /// The vbucket of the token.
    pub vbucket: u16,
    /// The leader epoch of the vbucket.
    pub epoch: u64,
    /// The name of the vbucket's leader.
    pub leader: Option<String>,
    /// Whether too few replicas are in sync to commit messages.
    pub is_frozen: bool,
    /// The replicas of the vbucket.
    pub replicas: Vec<Replica>,
    /// The groups that get the messages.
    pub groups: Vec<OnNode<GroupReport>>,
    /// The subscribers that get the messages.
    pub subscribers: Vec<OnNode<ReaderReport>>,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// `GET /messages`.
#[derive(Serialize, Deserialize, Debug)]
pub struct Messages {
    /// The messages, newest first.
    pub messages: Vec<FoundMessage>,
    /// Whether the search has finished all vbuckets. If not, there may be newer messages than these.
    pub is_complete: bool,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// One replica of a vbucket.
#[derive(Serialize, Deserialize, Debug)]
pub struct Replica {
    /// The name of the replica's node.
    pub node: String,
    /// Whether the replica is in the ISR.
    pub in_sync: bool,
    /// `None` when the node did not answer, or has no log of the vbucket.
    pub log: Option<Log>,
}

/// The offsets of a replica's log.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Log {
    /// The offset of the oldest message that is not evicted.
    pub start: u64,
    /// The offset of the next message.
    pub end: u64,
    /// The high watermark.
    pub committed: u64,
}

/// The body of `POST /groups/NAME/create`, `/update` and `/seek`.
#[derive(Default, Serialize, Deserialize, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct GroupChange {
    /// The patterns. An update without patterns keeps the present ones.
    #[serde(deserialize_with = "crate::helpers::json_lists::list")]
    pub patterns: Vec<String>,
    /// The key_partitions of a new group.
    #[serde(deserialize_with = "crate::helpers::json_lists::list")]
    pub key_partitions: Vec<String>,
    /// The names and values of the options to set.
    #[serde(deserialize_with = "crate::helpers::json_lists::pairs")]
    pub options: std::collections::BTreeMap<String, String>,
    /// The target of a seek.
    pub to: Option<SeekTarget>,
    /// Whether a new group has the defaults of a queue.
    pub queue: bool,
}

/// Where a group continues after a seek.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum SeekTarget {
    /// The oldest messages in the backlog and in the nodes' memory.
    Earliest,
    /// New messages.
    Live,
    /// The messages that were stored at most this many seconds ago.
    SecondsAgo(f64),
}

/// The answer to a [`GroupChange`].
#[derive(Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct GroupChanged {
    /// The group's patterns as text. Bytes that are not UTF-8 are replaced.
    pub patterns: Vec<String>,
    /// The names and values of all options.
    pub options: std::collections::BTreeMap<String, String>,
    /// A remark for people. Usually empty.
    pub note: String,
    /// The number of waiting jobs that a seek has dropped.
    pub dropped: u64,
}
