//! The contract between a [`Broker`](crate::Broker) and its driver: the facts that it reads, and the actions that it requests.

use std::time::Duration;

use broky_proto::id::{ClusterId, Member, UserId, VBucketCount};
use broky_proto::time::Timestamp;
use broky_records::{Lead, ShardView, WorkerAddress};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bodies::Cache;
use crate::front::ConnectionId;
use crate::hub::SessionKey;
use crate::link::{LinkId, Links};
use crate::order::OrderFilter;
use crate::records::{HostId, HostVBuckets};
use crate::report::{Note, Stats};

/// A message must fit into one record and one frame, together with its receivers.
pub(crate) const MESSAGE_BYTES_MAX: usize = 3 << 20;

/// The settings of one worker.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The cluster's number of vbuckets.
    pub vbuckets: VBucketCount,
    /// This worker.
    pub me: WorkerAddress,
    /// The number of workers of this node.
    pub workers: usize,
    /// The longest packet of a client. Values above 2 MiB count as 2 MiB.
    pub packet_bytes_max: usize,
    /// At this size of its queue, a session loses its oldest messages, even if the node has room. `usize::MAX` for no limit.
    pub queue_bytes_max: usize,
    /// The longest life of a session without a connection.
    pub session_expiry_max: Duration,
    /// The topics that share key_partitions.
    pub order: Vec<OrderFilter>,
}

/// A user's permissions for reading, as in the access file.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named as in the access file")]
pub struct Rights {
    pub subscribe: Vec<String>,
    pub groups: Vec<String>,
}

/// The worker of a broker.
pub trait Node {
    /// The monotonic clock.
    fn now(&self) -> Timestamp;
    /// The cluster clock.
    fn cluster_ns(&self) -> i64;
    /// The worker's shard.
    fn shard(&self) -> &dyn ShardView;
    /// False for a process that is unknown, fenced or replaced.
    fn is_alive(&self, member: Member) -> bool;
    /// A user with these rights, and no others.
    fn user(&self, rights: &Rights) -> Box<dyn User>;
    /// The facts that the worker shares with other threads.
    fn cluster(&self) -> &dyn Cluster;
}

/// The facts of a whole node and its cluster.
pub trait Cluster {
    /// The figures under `$SYS/broker/`.
    fn figures(&self) -> Figures;
    /// How long ago a reload has removed a user. The id is the [subject](User::subject), if the user has one.
    fn removed_for(&self, user: (UserId, &str)) -> Option<Duration>;
}

/// The figures of all workers of a node.
#[derive(Clone, Copy, Default, Debug)]
#[expect(missing_docs, reason = "as in `Stats`")]
pub struct Figures {
    pub uptime: Duration,
    pub connections: u64,
    pub received_messages: u64,
    pub sent_messages: u64,
}

/// The user of a connection.
pub trait User: Send + Sync {
    /// Each pair of id and name has its own client ids.
    fn identity(&self) -> (UserId, &str);
    /// Tells users with the same identity apart, such as the holders of signed tokens. Each has its own client ids too.
    fn subject(&self) -> Option<UserId> {
        None
    }
    /// Whether the user may push to a key.
    fn may_push(&self, key: &[u8]) -> bool;
    /// Whether the user may read all keys of a pattern.
    fn may_subscribe(&self, pattern: &[u8]) -> bool;
    /// Whether the user may join a group.
    fn may_join(&self, group: &str) -> bool;
    /// Whether the user has rules for topics. Such a user may subscribe to wide filters, and gets only the allowed topics.
    fn has_topic_rules(&self) -> bool {
        false
    }
    /// Whether these rules allow some topics of a filter.
    fn may_read_some(&self, _filter: &str) -> bool {
        false
    }
    /// Whether these rules allow all topics of a filter.
    fn may_read_all(&self, _filter: &str) -> bool {
        false
    }
    /// Whether the present access file lets the user push to a key. [`User::may_push`] has the answer from the login.
    fn may_still_push(&self, key: &[u8]) -> bool {
        self.may_push(key)
    }
    /// Whether a denied publish is dropped, where it would otherwise end the connection.
    fn drops_denied(&self) -> bool {
        false
    }
    /// The permissions for [`Node::user`].
    fn rights(&self) -> Rights;
    /// Counts a request for which the user lacked the permission.
    fn note_denied(&self, _what: &str) {}
    /// Counts a publish of this size, whatever its outcome.
    fn note_published(&self, _topic: &str, _bytes: usize) {}
}

/// Identifies a push, a subscription, or the call of a group's member. It is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket {
    serial: u64,
    /// `None` for the worker's own hub and producer.
    pub(crate) host: Option<HostId>,
    pub(crate) session: Option<SessionKey>,
}

/// A request to the driver. The methods in these descriptions are those of [`Broker`](crate::Broker).
#[derive(Debug)]
pub enum Action {
    /// Offer the connection's unread bytes again, and call `write`.
    Wake(ConnectionId),
    /// Push records or publishes, use a subscription, or count memory.
    Records(broky_records::Action<Ticket>),
    /// Open a `Consume` call to the coordinator of this group. Pass each response and the end to `handle_response`.
    Call(Ticket, String),
    /// Send this encoded `ConsumeRequest`.
    Request(Ticket, Bytes),
    /// End the call after its requests, if it is open.
    EndCall(Ticket),
    /// Open a link to this worker, which calls `accept_link`. Both ends call `handle_frame` and `handle_link_end`.
    Dial(LinkId, WorkerAddress),
    /// Call `next_frame` whenever the link has room, until it returns `None`.
    Flush(LinkId),
    /// Close the link.
    EndLink(LinkId),
    /// Log this.
    Note(Note),
}

impl From<broky_records::Action<Ticket>> for Action {
    fn from(action: broky_records::Action<Ticket>) -> Self {
        Self::Records(action)
    }
}

/// The state that all parts of a broker share.
#[derive(Default)]
pub(crate) struct Outbox {
    pub(crate) actions: Vec<Action>,
    pub(crate) links: Links,
    pub(crate) stats: Stats,
    pub(crate) cache: Cache,
    pub(crate) vbuckets: HostVBuckets,
    /// Whether the node has no memory for further persistent sessions.
    pub(crate) is_full: bool,
    /// Whether it has none for further filters: of persistent sessions, and of clean ones.
    pub(crate) refuses_hosted_filters: bool,
    pub(crate) refuses_clean_filters: bool,
    /// The present result of [`fair_queue_bytes`](crate::room::fair_queue_bytes).
    pub(crate) fair_queue_bytes: usize,
    /// The open lookups of retained values that have gone beyond their first page.
    pub(crate) long_lookups: usize,
    serial: u64,
}

/// The surroundings of one input.
pub(crate) struct Context<'a> {
    pub(crate) node: &'a dyn Node,
    pub(crate) now: Timestamp,
    pub(crate) settings: &'a Settings,
    pub(crate) out: &'a mut Outbox,
}

impl Context<'_> {
    pub(crate) fn act(&mut self, action: impl Into<Action>) {
        self.out.actions.push(action.into());
    }

    pub(crate) fn note(&mut self, note: Note) {
        self.act(Action::Note(note));
    }

    /// Where a host runs, by the worker's map.
    pub(crate) fn lead_of(&self, host: HostId) -> Option<Lead> {
        self.node.shard().leader(self.out.vbuckets.of(host))
    }

    pub(crate) fn serial(&mut self) -> u64 {
        self.out.serial += 1;
        self.out.serial
    }

    pub(crate) fn ticket(&mut self, host: Option<HostId>, session: Option<SessionKey>) -> Ticket {
        Ticket { serial: self.serial(), host, session }
    }
}
