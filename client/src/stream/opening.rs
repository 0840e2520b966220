//! Opens a stream to a node, for the first time or again after a break.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use thiserror::Error;
use tokio::time::Instant;

use crate::backoff::{Backoff, random};
use crate::client::Shared;
use crate::sync::lock;
use crate::transport::{CallError, ConnectError, Connection, Dialing, Lease, Method, RequestBody, Responses};

/// The gRPC call that an [`Opening`] makes. The first response confirms the stream.
pub(crate) trait Call: Send + Sync + 'static {
    /// The gRPC method to call.
    const METHOD: Method;

    /// Begins a stream, and returns its request body. If an earlier attempt has a request body, that body ends.
    fn begin(&self) -> RequestBody;

    /// The address of the node to try first. `None` when each node is equally good.
    fn wanted(&self) -> Option<Arc<str>>;
}

/// An open stream and its first response.
pub(crate) struct Opened {
    pub(crate) connection: Connection,
    pub(crate) responses: Responses,
    pub(crate) first: Bytes,
    /// The wait before the next reconnect, which grows with each failure. The confirmation does not reset the wait;
    /// only a second response does. So streams that break at once are retried ever more slowly.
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

/// Settings and state of the attempts to open a stream.
pub(crate) struct Opening<C> {
    pub(crate) shared: Arc<Shared>,
    pub(crate) call: C,
    pub(crate) silence_timeout: Duration,
    /// The address of a node that has just failed or rejected the stream. The client tries this address last.
    pub(crate) avoid: Option<Arc<str>>,
    /// When to stop trying. `None` means that the client never stops.
    pub(crate) deadline: Option<Instant>,
    /// Whether to wait before the first attempt.
    pub(crate) is_retry: bool,
    pub(crate) backoff: Backoff,
    pub(crate) last_failure: LastFailure,
    /// Addresses of nodes that rejected the resume position, because it belongs to another cluster.
    foreign: Vec<Arc<str>>,
}

/// Why one attempt to open a stream failed.
enum Failure {
    Connect(ConnectError),
    Call(CallError),
}

impl<C: Call> Opening<C> {
    /// Prepares to open a stream. The first attempt starts at once, any node may serve the stream, and there is no
    /// deadline.
    pub(crate) fn new(shared: &Arc<Shared>, call: C, silence_timeout: Duration, backoff: Backoff) -> Self {
        Self {
            shared: Arc::clone(shared),
            call,
            silence_timeout,
            avoid: None,
            deadline: None,
            is_retry: false,
            backoff,
            last_failure: LastFailure::default(),
            foreign: Vec::new(),
        }
    }

    /// Tries until a stream is open, a node rejects it permanently, or the deadline passes.
    pub(crate) async fn run(mut self) -> Result<Opened, OpenError> {
        if self.is_retry {
            tokio::time::sleep(self.backoff.next_wait(random())).await;
        }
        loop {
            let failure = match self.attempt().await {
                Ok(opened) => return Ok(opened),
                Err(failure) => failure,
            };
            let is_late = self.deadline.is_some_and(|deadline| deadline <= Instant::now());
            let error = match failure {
                Failure::Call(error) if !is_late && self.may_be_known_elsewhere(&error) => continue,
                Failure::Call(error) if !error.is_retryable() => return Err(OpenError::Refused(error)),
                Failure::Call(error) => OpenError::Unconfirmed(error),
                Failure::Connect(error) if self.shared.is_closed() => return Err(OpenError::Connect(error)),
                Failure::Connect(error) => OpenError::Connect(error),
            };
            if is_late {
                return Err(error);
            }
            tracing::debug!(%error, "stream not opened");
            self.last_failure.set(Some(error));
            let wait = self.backoff.next_wait(random());
            let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            tokio::time::sleep(left.map_or(wait, |left| wait.min(left))).await;
        }
    }

    async fn attempt(&mut self) -> Result<Opened, Failure> {
        if self.shared.is_closed() {
            return Err(Failure::Connect(ConnectError::Closed));
        }
        let wanted = self.call.wanted().filter(|wanted| self.avoid.as_ref() != Some(wanted));
        let connecting = self.shared.pool.connection(Dialing::Shared, wanted.as_deref(), self.avoid.as_deref());
        let (connection, place) = connecting.await.map_err(Failure::Connect)?;
        let limit = self.silence_timeout;
        let confirmed = tokio::time::timeout(limit, self.confirm(&connection, place)).await;
        match confirmed.unwrap_or(Err(CallError::TimedOut(limit))) {
            Ok((responses, first)) => {
                self.shared.pool.handle_answer(connection.address());
                Ok(Opened { connection, responses, first, backoff: self.backoff })
            }
            Err(error) => {
                self.shared.pool.handle_call_error(&connection, &error);
                // Even after a rejection, try another node first, because it may accept the stream.
                self.avoid = Some(Arc::clone(connection.address()));
                Err(Failure::Call(error))
            }
        }
    }

    /// Whether to ask another node, after a node did not know the cluster of the resume position. That node may have
    /// founded a new cluster on its own, while other nodes still serve the old cluster. The client asks each address
    /// once.
    fn may_be_known_elsewhere(&mut self, error: &CallError) -> bool {
        let Some(address) = self.avoid.clone().filter(|_| error.code() == ErrorCode::ForeignCluster) else {
            return false;
        };
        let pool = &self.shared.pool;
        if self.foreign.contains(&address) || pool.order(None, None).len() < 2 {
            return false;
        }
        // Mark the address as failed, so that the client asks the other nodes first.
        pool.handle_failure(&address);
        self.foreign.push(address);
        true
    }

    async fn confirm(&self, connection: &Connection, place: Lease) -> Result<(Responses, Bytes), CallError> {
        let mut responses = connection.call(C::METHOD, self.call.begin(), place).await?;
        match responses.next().await {
            Some(first) => Ok((responses, first?)),
            None => Err(CallError::Connection("the stream ended before it was confirmed".to_owned())),
        }
    }
}
