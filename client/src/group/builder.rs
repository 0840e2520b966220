//! [`GroupBuilder`]: the settings with which a client joins a consumer group.

use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::v1;
use bytes::Bytes;
use tokio::sync::watch;

use super::GroupMember;
use super::driver::{Connection, Consume, Driver};
use super::error::GroupError;
use super::session::Session;
use crate::backoff::random;
use crate::client::Shared;
use crate::stream::{LastFailure, Opening};
use crate::subscription::default_name;
use crate::timeout::TIMEOUT_MAX;
use crate::transport::ConnectError;

/// The maximum number of messages that a group lets one member hold.
const CREDIT_MAX: u64 = 16_384;
/// How long a client that joins a group waits for the first cluster map. Without a map, the client calls any node, and
/// that node forwards the call to the coordinator.
const MAP_WAIT: Duration = Duration::from_millis(250);

/// How a group chooses the member for a message.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum GroupMode {
    /// The members take turns, in proportion to their weights.
    #[default]
    RoundRobin,
    /// One member receives all messages of a `key_partition`, in order. Another member takes over when this member
    /// leaves or dies.
    KeyAffinity,
    /// The group accepts only one member, and refuses others with [`GroupError::Mismatch`]. So the group serves as a
    /// lock.
    Exclusive,
}

/// Where a new group starts to read.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum GroupStart {
    /// The group starts with messages that are pushed after the first member has joined.
    #[default]
    Live,
    /// The group starts with the oldest messages that the nodes have in memory.
    Earliest,
}

/// The settings for joining a consumer group. `Client::group` creates this builder. Await it to join.
///
/// The first member sets the options of the group. Every later member must bring the same patterns, key_partitions and
/// options. Each member sets its own weight, credit and name.
///
/// ```no_run
/// # async fn example(client: broky_client::Client) -> Result<(), broky_client::GroupError> {
/// use broky_client::{GroupMode, GroupStart};
/// let billing = client.group("billing", ["orders.*"]);
/// let mut member = billing.mode(GroupMode::KeyAffinity).start(GroupStart::Earliest).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "the client joins when this value is awaited"]
pub struct GroupBuilder {
    shared: Arc<Shared>,
    join: v1::Join,
    silence_timeout: Duration,
}

impl GroupBuilder {
    pub(crate) fn new(shared: Arc<Shared>, group: String, patterns: Vec<Bytes>) -> Self {
        // The protocol does not allow 0 as a member's id.
        let member_id = random().max(1);
        let name = default_name();
        let join =
            v1::Join { group, patterns, member_id, name, credit: 256, confirms_gaps: true, ..v1::Join::default() };
        Self { shared, join, silence_timeout: Duration::from_secs(3) }
    }

    /// Limits the group to messages with these key_partitions. Default: all messages.
    pub fn key_partitions(mut self, key_partitions: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        self.join.key_partitions = key_partitions.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how the group chooses the member for a message. Default: the members take turns.
    pub fn mode(self, mode: GroupMode) -> Self {
        let name = match mode {
            GroupMode::RoundRobin => "round_robin",
            GroupMode::KeyAffinity => "key_affinity",
            GroupMode::Exclusive => "exclusive",
        };
        self.option("mode", name)
    }

    /// Sets where a new group starts to read. Default: with new messages.
    pub fn start(self, start: GroupStart) -> Self {
        let name = match start {
            GroupStart::Live => "live",
            GroupStart::Earliest => "earliest",
        };
        self.option("start", name)
    }

    /// Sets how long a member may work on a message. After this time, the group delivers the message again. Default 30
    /// s, from 10 ms to a day. With a longer deadline, the messages of a member that hangs wait longer.
    pub fn ack_deadline(self, deadline: Duration) -> Self {
        self.option("ack_deadline_ms", deadline.as_millis().to_string())
    }

    /// Sets the number of deliveries after which a message becomes a dead letter. Default 0: no limit. Any other number
    /// needs a [`dead_letter_key`](Self::dead_letter_key).
    pub fn max_attempts(self, attempts: u32) -> Self {
        self.option("max_attempts", attempts.to_string())
    }

    /// Sets the key for dead letters. When no member could process a message, the group pushes the message to this key.
    /// Default: no key.
    pub fn dead_letter_key(self, key: impl Into<String>) -> Self {
        self.option("dead_letter_key", key)
    }

    /// Sets this member's share of the messages, relative to the other members. Default 1, from 1 to 10,000.
    pub fn weight(mut self, weight: u32) -> Self {
        self.join.weight = Some(weight);
        self
    }

    /// Sets the number of messages that this member can hold without settling them. Default 256, from 1 to 16,384. Use
    /// 1 for long work, so that no message waits behind another message. With a higher value, the member receives more
    /// messages per second.
    pub fn credit(mut self, messages: u64) -> Self {
        self.join.credit = messages.clamp(1, CREDIT_MAX);
        self
    }

    /// Sets the member's name, for people. Default: `program@host`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.join.name = name.into();
        self
    }

    /// When neither a message nor a heartbeat arrives for this long, the client opens another stream. Default 3 s.
    /// Nodes send a heartbeat each second.
    pub fn silence_timeout(mut self, timeout: Duration) -> Self {
        self.silence_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    fn option(mut self, name: &str, value: impl Into<String>) -> Self {
        self.join.options.insert(name.to_owned(), value.into());
        self
    }

    async fn join(self) -> Result<GroupMember, GroupError> {
        let Self { shared, join, silence_timeout } = self;
        if shared.is_closed() {
            return Err(GroupError::Connect(ConnectError::Closed));
        }
        let has_dead_letters = join.options.get("dead_letter_key").is_some_and(|key| !key.is_empty());
        let mut map = shared.feed.subscribe();
        // Ignore a timeout. Without a cluster map, the client calls any node, and that node forwards the call to the
        // coordinator.
        let _ = tokio::time::timeout(MAP_WAIT, map.wait_for(Option::is_some)).await;
        let session = Arc::new(Session::new(join.credit, has_dead_letters));
        shared.register_member(&session);
        let call = Consume { session: Arc::clone(&session), join, map };
        let (backoff, last_failure) = (shared.backoff, LastFailure::default());
        let mut opening = Opening { shared, call, silence_timeout, backoff, last_failure: last_failure.clone() };
        let opened = opening.clone().open_first().await?;
        session.handle_response(&opened.first)?;
        let connection = watch::Sender::new(Connection::Open(Arc::clone(opened.stream.address())));
        opening.backoff = opened.backoff;
        last_failure.set(None);
        tokio::spawn(Driver { opening, connection: connection.clone() }.run(opened.stream));
        Ok(GroupMember { session, connection, last_failure })
    }
}

impl IntoFuture for GroupBuilder {
    type Output = Result<GroupMember, GroupError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.join())
    }
}
