//! Opens a stream to a node, for the first time or again after a break.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use thiserror::Error;
use tokio::time::Instant;

use super::OpenStream;
use crate::backoff::{Backoff, random};
use crate::client::Shared;
use crate::sync::lock;
use crate::transport::{CallError, ConnectError, Dialing, Method, RequestBody};

/// The gRPC call that an [`Opening`] makes. The first response confirms the stream.
pub(crate) trait Call: Send + Sync + 'static {
    /// The gRPC method to call.
    fn method(&self) -> Method;

    /// Begins a stream, and returns its request body. Ends the request body of the previous stream.
    fn begin(&self) -> RequestBody;

    /// The address of the node to try first. `None` when each node is equally good.
    fn wanted(&self) -> Option<Arc<str>>;

    /// The connections that may carry the stream.
    fn dialing(&self) -> Dialing {
        Dialing::Shared
    }

    /// Whether the node ends the call when it takes too long. Then the client waits while the node is working.
    fn is_limited_by_node(&self) -> bool {
        false
    }
}

/// An open stream and its first response.
pub(crate) struct Opened {
    pub(crate) stream: OpenStream,
    pub(crate) first: Bytes,
    /// The reconnect backoff, which grows with each failure. The caller must reset it only when a second response
    /// arrives. With a reset at the first response, a stream that always breaks right after opening would never back
    /// off.
    pub(crate) backoff: Backoff,
}

/// Why no stream was opened.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum OpenError {
    /// No connection could be made in time, or the client is closed.
    #[error(transparent)]
    Connect(ConnectError),
    /// No node confirmed the stream in time.
    #[error("not confirmed: {0}")]
    Unconfirmed(CallError),
    /// A node rejected the stream permanently.
    #[error(transparent)]
    Refused(CallError),
}

/// Why the latest attempt to open a stream failed. The attempts write this value, and the application can read it.
#[derive(Clone, Default)]
pub(crate) struct LastFailure(Arc<Mutex<Option<OpenError>>>);

impl LastFailure {
    pub(crate) fn get(&self) -> Option<OpenError> {
        lock(&self.0).clone()
    }

    pub(crate) fn set(&self, error: Option<OpenError>) {
        *lock(&self.0) = error;
    }
}

/// The settings for the attempts to open a stream.
#[derive(Clone)]
pub(crate) struct Opening<C> {
    pub(crate) shared: Arc<Shared>,
    pub(crate) call: C,
    pub(crate) silence_timeout: Duration,
    pub(crate) backoff: Backoff,
    pub(crate) last_failure: LastFailure,
}

impl<C: Call> Opening<C> {
    /// Opens the first stream. Stops trying after the connect timeout.
    pub(crate) async fn open_first(self) -> Result<Opened, OpenError> {
        let deadline = Instant::now() + self.shared.pool.connect_timeout();
        self.run(None, Some(deadline)).await
    }

    /// Waits for the backoff, then opens a new stream, without a time limit. `avoid` is the address of the node that
    /// served the broken stream. The client tries other nodes first.
    pub(crate) async fn reopen(mut self, avoid: Option<Arc<str>>) -> Result<Opened, OpenError> {
        tokio::time::sleep(self.backoff.next_wait(random())).await;
        self.run(avoid, None).await
    }

    /// Retries until a stream is open, a node rejects the stream permanently, or the deadline passes. Prefers other
    /// nodes to the one at the address `avoid`.
    pub(crate) async fn run(
        mut self,
        mut avoid: Option<Arc<str>>,
        deadline: Option<Instant>,
    ) -> Result<Opened, OpenError> {
        let mut foreign = Vec::new();
        let mut tried = Vec::new();
        loop {
            let untried = self.untried(&mut tried, avoid.as_ref());
            let error = match self.attempt(untried, &mut avoid).await {
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            };
            let is_late = deadline.is_some_and(|deadline| deadline <= Instant::now());
            let is_final = match &error {
                OpenError::Refused(error) if !is_late && self.may_be_known_elsewhere(error, &avoid, &mut foreign) => {
                    continue;
                }
                OpenError::Refused(_) => true,
                OpenError::Unconfirmed(_) => false,
                OpenError::Connect(_) => self.shared.is_closed(),
            };
            // One silent connection can use up the whole time, although another node would answer at once.
            let is_first_silence = tried.is_empty() && matches!(error, OpenError::Unconfirmed(CallError::TimedOut(_)));
            let has_second_try = is_first_silence && self.shared.pool.order(None, None).len() > 1;
            if is_final || is_late && !has_second_try {
                return Err(error);
            }
            tracing::debug!(%error, "stream not opened");
            self.last_failure.set(Some(error));
            let wait = self.backoff.next_wait(random());
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            tokio::time::sleep(left.map_or(wait, |left| wait.min(left))).await;
        }
    }

    /// Adds `failed` to the nodes that this stream has tried. After two of them, returns another node. Otherwise the stream
    /// would alternate between the two, because they have open connections.
    fn untried(&self, tried: &mut Vec<Arc<str>>, failed: Option<&Arc<str>>) -> Option<Arc<str>> {
        tried.extend(failed.filter(|failed| !tried.contains(failed)).cloned());
        if tried.len() < 2 {
            return None;
        }
        let next = self.shared.pool.order(None, None).into_iter().find(|address| !tried.contains(address));
        match &next {
            Some(next) => tried.push(Arc::clone(next)),
            None => tried.clear(),
        }
        next
    }

    /// Makes one attempt. When a node does not confirm the stream, sets `avoid` to its address.
    async fn attempt(&self, untried: Option<Arc<str>>, avoid: &mut Option<Arc<str>>) -> Result<Opened, OpenError> {
        if self.shared.is_closed() {
            return Err(OpenError::Connect(ConnectError::Closed));
        }
        let wanted = self.call.wanted().filter(|wanted| avoid.as_ref() != Some(wanted)).or(untried);
        let connecting = self.shared.pool.connection(self.call.dialing(), wanted.as_deref(), avoid.as_deref());
        let (connection, place) = connecting.await.map_err(OpenError::Connect)?;
        let confirmed = async {
            let mut responses = connection.call(self.call.method(), self.call.begin(), place).await?;
            match responses.next().await {
                Some(first) => Ok((responses, first?)),
                None => Err(CallError::Connection("the stream ended before it was confirmed".to_owned())),
            }
        };
        let (begun, confirm) = (Instant::now(), &self.shared.confirm_limit);
        let limit = confirm.limit(self.silence_timeout);
        let answered = if self.call.is_limited_by_node() {
            connection.life().while_working(limit, confirmed).await
        } else {
            connection.life().while_moving(limit, confirmed).await
        };
        match answered {
            Ok((responses, first)) => {
                confirm.handle_confirmation(begun.elapsed(), self.silence_timeout);
                self.shared.pool.handle_answer(connection.address());
                let stream = OpenStream::new(connection, responses, self.silence_timeout);
                Ok(Opened { stream, first, backoff: self.backoff })
            }
            Err(error) => {
                if matches!(error, CallError::TimedOut(_)) {
                    confirm.handle_timeout();
                }
                // Other streams stay on a connection that works, so giving it up would only add connections.
                if !(matches!(error, CallError::TimedOut(_)) && connection.life().is_working(self.silence_timeout / 2))
                {
                    self.shared.pool.handle_call_error(&connection, &error);
                }
                // Whatever the error, the next attempt prefers another node. That node may accept a stream that this
                // node rejected.
                *avoid = Some(Arc::clone(connection.address()));
                Err(if error.is_retryable() { OpenError::Unconfirmed(error) } else { OpenError::Refused(error) })
            }
        }
    }

    /// Whether to try another node after `node` has rejected the stream with `ForeignCluster`. That error means that
    /// the resume position belongs to another cluster than the node's. But `node` may have founded a new cluster on its
    /// own, while other nodes still serve the old one.
    ///
    /// `foreign` collects the addresses that have returned this error. Returns false when an address returns it twice,
    /// or when the client knows no other node.
    fn may_be_known_elsewhere(&self, error: &CallError, node: &Option<Arc<str>>, foreign: &mut Vec<Arc<str>>) -> bool {
        let Some(address) = node.clone().filter(|_| error.code() == ErrorCode::ForeignCluster) else {
            return false;
        };
        let pool = &self.shared.pool;
        if foreign.contains(&address) || pool.order(None, None).len() < 2 {
            return false;
        }
        // Mark the address as failed, so that the client asks the other nodes first.
        pool.handle_failure(&address);
        foreign.push(address);
        true
    }
}
