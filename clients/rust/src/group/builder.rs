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
use super::options::{GroupMode, GroupStart, WhenFull, option_setters};
use super::session::Session;
use crate::backoff::random;
use crate::client::Shared;
use crate::stream::{LastFailure, Opening};
use crate::timeout::TIMEOUT_MAX;
use crate::transport::ConnectError;

/// The maximum number of messages that a group lets one member hold.
pub(super) const CREDIT_MAX: u64 = 16_384;

/// The settings for joining a consumer group. `Client::group` creates this builder. Await it to join.
///
/// If the group does not exist, the member creates it. In an existing group, the member accepts the patterns,
/// key_partitions and options that it does not state. Stated ones must equal the group's, except `start`. Each member
/// sets its own weight, credit and name.
///
/// ```no_run
/// # async fn example(client: broky_client::Client) -> Result<(), broky_client::GroupError> {
/// use broky_client::{GroupMode, GroupStart};
/// let billing = client.group("billing", ["orders.*"]);
/// let mut member = billing.mode(GroupMode::KeyAffinity).start(GroupStart::Earliest).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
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
        let name = shared.pool.name().of_member();
        let join =
            v1::Join { group, patterns, member_id, name, credit: 256, confirms_gaps: true, ..v1::Join::default() };
        Self { shared, join, silence_timeout: Duration::from_secs(3) }
    }

    option_setters!(join);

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

    /// Creates the group as a *queue*, if it does not exist: see [`Client::create_queue`](crate::Client::create_queue).
    pub fn queue(mut self) -> Self {
        self.join.is_queue = true;
        self
    }

    /// Sets the member's name, for people. Default: `program[pid]@host`.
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

    /// How long the client waits for a node.
    pub(super) fn patience(&self) -> Duration {
        self.shared.pool.connect_timeout()
    }

    async fn join(self) -> Result<GroupMember, GroupError> {
        let Self { shared, join, silence_timeout } = self;
        if shared.is_closed() {
            return Err(GroupError::Connect(ConnectError::Closed));
        }
        let map = shared.feed.first_map().await;
        let session = Arc::new(Session::new(&join));
        shared.register_member(&session);
        let mut attempt = Attempt(Some(&session));
        let call = Consume { session: Arc::clone(&session), join, map };
        let (backoff, last_failure) = (shared.backoff, LastFailure::default());
        let mut opening = Opening { shared, call, silence_timeout, backoff, last_failure: last_failure.clone() };
        let opened = opening.clone().open_first().await?;
        session.handle_response(&opened.first)?;
        let connection = watch::Sender::new(Connection::Open(Arc::clone(opened.stream.address())));
        opening.backoff = opened.backoff;
        last_failure.set(None);
        tokio::spawn(Driver { opening, connection: connection.clone() }.run(opened.stream));
        attempt.0 = None;
        Ok(GroupMember { session: Arc::clone(&session), connection, last_failure })
    }
}

/// Ends the session of a join that fails or is cancelled. It has no driver to do that, and closing the client waits for it.
struct Attempt<'a>(Option<&'a Session>);

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.0 {
            session.finish(None);
        }
    }
}

impl IntoFuture for GroupBuilder {
    type Output = Result<GroupMember, GroupError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.join())
    }
}
