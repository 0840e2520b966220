//! The facts that a broker reports to operators.

use std::ops::AddAssign;
use std::time::Duration;

use broky_proto::error::Refusal;
use serde::{Deserialize, Serialize};

use crate::codec::{Fault, Reason};
use crate::records::{ClientName, HostId, Number};

/// Why a session does not get messages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Loss {
    /// Its queue was at the limit that the operator has set.
    QueueFull,
    /// The node's memory for sessions was short, and this queue was among the longest.
    MemoryFull,
    /// The packet exceeds the limit of the client or of the node.
    TooLarge,
    /// The messages were evicted before the hub read them. The count includes other topics.
    Evicted,
    /// All copies were lost. The number of messages is unknown, so each lost range counts as one.
    CopiesLost,
    /// The user has lost the permission.
    Denied,
}

/// An event for the log. Clients cause most of them, so the driver must limit their rate.
#[derive(Debug)]
pub enum Note {
    /// The node has ended or refused the connection with this client id.
    Closed(String, Fault),
    /// The session with this client id has begun to lose messages.
    Lost(String, Loss),
    /// Two clients keep taking this client id from each other.
    SameId(String),
    /// The will of this client id was rejected.
    WillRejected(String, Reason),
    /// The will of this client id is published without `retain`, because the retained values are full.
    WillNotRetained(String),
    /// A record of a host cannot be read, and is ignored.
    Unreadable(HostId, String),
    /// A subscription, a call or a push of records has failed, and is retried.
    Retries(Refusal),
}

/// The counters of a broker.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stats {
    /// The open connections.
    pub connections: usize,
    /// The persistent sessions of this worker's hosts.
    pub persistent_sessions: usize,
    /// The heap of sessions, filters and queues.
    pub heap_bytes: usize,
    /// The PUBLISH packets from clients.
    pub received_messages: u64,
    /// The PUBLISH packets to clients.
    pub sent_messages: u64,
    /// The messages that matched a filter, but whose key is no valid topic.
    pub skipped_messages: u64,
    /// The messages that sessions have lost, for each of [`Loss::ALL`].
    pub lost_messages: [u64; Loss::ALL.len()],
    /// The connections that the node has ended or refused.
    pub faults: u64,
    /// The sessions and filters that were refused for lack of room.
    pub refusals: u64,
    /// The wills that were stored.
    pub wills: u64,
    /// The wills that lost their `retain`.
    pub unretained_wills: u64,
    /// The large messages that this worker's hosts store for all hosts.
    pub stored_bodies: usize,
    /// The references of this worker's hosts to such messages.
    pub body_references: usize,
}

/// The state of one session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionReport {
    /// The client id.
    pub client_id: String,
    /// The name of the user.
    pub user: String,
    /// Whether the session has a connection.
    pub is_connected: bool,
    /// Whether a host keeps the session in records.
    pub is_persistent: bool,
    /// The number of its filters.
    pub filters: usize,
    /// The messages that wait to be sent.
    pub queued_messages: usize,
    /// The sent messages that wait for their acknowledgement.
    pub in_flight_messages: usize,
    /// The memory of both.
    pub bytes: usize,
    /// The lost messages of which the client has had no notice.
    pub unreported_losses: u64,
    /// For how long the session has had no connection.
    #[serde(default)]
    pub offline_seconds: Option<u64>,
    /// In how many seconds it ends without one.
    #[serde(default)]
    pub expires_in_seconds: Option<u64>,
    /// The first filters, if the [`Selection`] has a whole client id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filter_texts: Vec<String>,
}

/// The sessions that an operator means. The default has all.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Selection {
    /// The whole client id.
    pub client: Option<String>,
    /// The beginning of the client id.
    pub prefix: Option<String>,
    /// The name of the user.
    pub user: Option<String>,
    /// The least time without a connection.
    pub offline_seconds: Option<u64>,
}

/// The place of a session in the list of a broker. The default is the start of the list.
#[derive(Clone, Copy, Debug)]
pub struct SessionCursor(pub(crate) Place);

/// The clean sessions come first.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place {
    Clean { index: usize },
    Persistent(HostId, Number),
}

/// An operator's action on sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Remedy {
    /// Ends the connection, with its will. A persistent session stays.
    Disconnect,
    /// Also ends the session, with its filters and its queue.
    Delete,
}

impl Default for SessionCursor {
    fn default() -> Self {
        Self(Place::Clean { index: 0 })
    }
}

impl Selection {
    pub(crate) fn has(&self, name: &ClientName, offline: Option<Duration>) -> bool {
        self.client.as_ref().is_none_or(|id| **id == *name.id)
            && self.prefix.as_ref().is_none_or(|prefix| name.id.starts_with(prefix))
            && self.user.as_ref().is_none_or(|user| **user == *name.user)
            && self.offline_seconds <= offline.map(|time| time.as_secs())
    }
}

impl Loss {
    /// All reasons.
    pub const ALL: [Self; 6] =
        [Self::QueueFull, Self::MemoryFull, Self::TooLarge, Self::Evicted, Self::CopiesLost, Self::Denied];

    /// The name in notices and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::QueueFull => "queue_full",
            Self::MemoryFull => "memory_full",
            Self::TooLarge => "too_large",
            Self::Evicted => "evicted",
            Self::CopiesLost => "copies_lost",
            Self::Denied => "denied",
        }
    }
}

impl AddAssign for Stats {
    fn add_assign(&mut self, more: Self) {
        self.connections += more.connections;
        self.persistent_sessions += more.persistent_sessions;
        self.heap_bytes += more.heap_bytes;
        self.received_messages += more.received_messages;
        self.sent_messages += more.sent_messages;
        self.skipped_messages += more.skipped_messages;
        self.lost_messages.iter_mut().zip(more.lost_messages).for_each(|(own, more)| *own = own.saturating_add(more));
        self.faults += more.faults;
        self.refusals += more.refusals;
        self.wills += more.wills;
        self.unretained_wills += more.unretained_wills;
        self.stored_bodies += more.stored_bodies;
        self.body_references += more.body_references;
    }
}
