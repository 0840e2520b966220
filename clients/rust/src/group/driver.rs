//! The background task of a member: receives messages, and joins the group again when the stream breaks.
//!
//! A subscription receives messages only while the application polls it. A member needs a background task, because an
//! application may work on one message for a long time. After a change of the coordinator, the member must report the
//! messages that it holds within a few seconds. Otherwise the group gives them to other members.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_proto::system::group_partition;
use broky_proto::v1;
use tokio::sync::watch;

use super::error::GroupError;
use super::session::Session;
use crate::stream::{Call, OpenStream, Opening};
use crate::topology::Topology;
use crate::transport::{CallError, Method, RequestBody};

/// When a member leaves, it waits at most this long until the node has received the member's last settlements.
const LEAVE_WAIT: Duration = Duration::from_secs(1);

/// The gRPC call that joins a consumer group.
#[derive(Clone)]
pub(super) struct Consume {
    pub(super) session: Arc<Session>,
    /// The request to join the group. For each stream, [`Session::begin`] adds the messages that the member holds.
    pub(super) join: v1::Join,
    pub(super) map: watch::Receiver<Option<Arc<Topology>>>,
}

impl Call for Consume {
    fn method(&self) -> Method {
        Method::Consume
    }

    fn begin(&self) -> RequestBody {
        RequestBody::Stream(Box::new(self.session.begin(&self.join)))
    }

    fn wanted(&self) -> Option<Arc<str>> {
        coordinator(self.map.borrow().as_ref()?, &self.join.group)
    }
}

/// The address of a group's coordinator, which leads the vbucket with the group's records. The client prefers this node,
/// because any other node must forward the call.
pub(super) fn coordinator(map: &Topology, group: &str) -> Option<Arc<str>> {
    let records = group_partition(group);
    let (leader, _) = map.leader(map.vbucket_of(records.as_bytes(), b""))?;
    Some(leader.address.as_str().into()).filter(|address: &Arc<str>| !address.is_empty())
}

/// The background task of a group's member. When this value is dropped, the membership ends.
pub(super) struct Driver {
    pub(super) opening: Opening<Consume>,
    pub(super) connection: watch::Sender<Connection>,
}

/// Whether a node serves the member.
pub(super) enum Connection {
    /// The node at this address serves the member.
    Open(Arc<str>),
    /// No node has served the member since this time.
    Lost(Instant),
}

impl Driver {
    /// Runs until the member leaves, or the membership cannot continue.
    pub(super) async fn run(mut self, stream: OpenStream) {
        let session = Arc::clone(&self.opening.call.session);
        let failure = tokio::select! {
            result = self.follow(stream) => result.err(),
            never = session.watch_pauses() => match never {},
        };
        session.finish(failure);
    }

    async fn follow(&mut self, mut stream: OpenStream) -> Result<(), GroupError> {
        let session = Arc::clone(&self.opening.call.session);
        loop {
            let has_left = async {
                session.left().await;
                tokio::time::sleep(LEAVE_WAIT).await;
            };
            let error = tokio::select! {
                error = self.receive(&mut stream) => Some(error),
                () = session.doubted() => None,
                () = has_left => return Ok(()),
            };
            if session.is_leaving() {
                return Ok(());
            }
            session.handle_break();
            let mut error = error.transpose()?;
            if let Some(error) = error.take_if(|error| !error.is_retryable()) {
                return Err(GroupError::refused(error));
            }
            tracing::debug!(?error, group = self.opening.call.join.group, "member lost its stream, joining again");
            self.connection.send_replace(Connection::Lost(Instant::now()));
            let avoid = error.and_then(|error| stream.handle_break(&self.opening.shared.pool, &error));
            // Close the old stream before opening a new one, because a node that stopped answering may still consider
            // it open. The drop sends that node an HTTP/2 reset.
            drop(stream);
            let opened = tokio::select! {
                opened = self.opening.clone().reopen(avoid) => opened?,
                () = session.left() => return Ok(()),
            };
            self.opening.backoff = opened.backoff;
            stream = opened.stream;
            if let Err(error) = session.handle_response(&opened.first) {
                if error.is_retryable() {
                    // Here, a retryable error means that the group has lost its progress. `handle_response` has then
                    // queued a request to leave. Wait until the node has removed this member, or an exclusive group
                    // would reject the application's next join.
                    let _ = tokio::time::timeout(LEAVE_WAIT, self.receive(&mut stream)).await;
                }
                return Err(error);
            }
            self.opening.last_failure.set(None);
            self.connection.send_replace(Connection::Open(Arc::clone(stream.address())));
        }
    }

    /// Receives messages until the stream breaks. Returns the reason.
    async fn receive(&mut self, stream: &mut OpenStream) -> Result<CallError, GroupError> {
        loop {
            match poll_fn(|cx| stream.poll_next(cx)).await {
                Some(Ok(response)) => {
                    self.opening.backoff.reset();
                    self.opening.call.session.handle_response(&response)?;
                }
                Some(Err(error)) => return Ok(error),
                None => return Ok(CallError::ended()),
            }
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.opening.call.session.finish(None);
    }
}
