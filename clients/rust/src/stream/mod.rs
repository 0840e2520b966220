//! Long-lived streams from a node: subscriptions and members of consumer groups.
//!
//! [`Opening`] opens a stream, and retries until a node confirms it. [`OpenStream`] reads the responses, and notices
//! when the node goes silent.

mod ask;
mod limit;
mod opening;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use tokio::time::{Instant, Sleep};

pub(crate) use self::ask::{Asked, ask, ask_encoded};
pub(crate) use self::limit::ConfirmLimit;
pub(crate) use self::opening::{Call, LastFailure, OpenError, Opened, Opening};
use crate::transport::{CallError, Connection, Pool, Responses};

/// A stream that a node has confirmed.
pub(crate) struct OpenStream {
    connection: Connection,
    responses: Responses,
    /// Timeout for the next bytes. Nodes send a heartbeat each second, on the stream or on its connection.
    silence: Pin<Box<Sleep>>,
    silence_timeout: Duration,
    /// The stream's received bytes when `silence` was started. `None` while the application does not wait.
    waits_at_bytes: Option<u64>,
    /// After `silence` has expired: ends when the arrived bytes are read. For a covered stream, the whole connection must be silent.
    connection_silence: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl OpenStream {
    fn new(connection: Connection, responses: Responses, silence_timeout: Duration) -> Self {
        let silence = Box::pin(tokio::time::sleep(Duration::ZERO));
        Self { connection, responses, silence, silence_timeout, waits_at_bytes: None, connection_silence: None }
    }

    /// The address of the node that serves the stream.
    pub(crate) fn address(&self) -> &Arc<str> {
        self.connection.address()
    }

    /// The next response. `None` when the node has ended the stream. An error means that the stream broke, or that the
    /// node was silent for longer than the silence timeout.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, CallError>>> {
        if let Poll::Ready(response) = self.responses.poll_next(cx) {
            self.waits_at_bytes = None;
            return Poll::Ready(response);
        }
        // Start the silence timeout when the application begins to wait, not at the last response. Time that the
        // application spends between polls must not count as the node's silence, or a healthy stream could time out.
        let limit = self.silence_timeout;
        if self.waits_at_bytes.replace(self.responses.received_bytes) != self.waits_at_bytes {
            self.silence.as_mut().reset(Instant::now() + limit);
            self.connection_silence = None;
        }
        ready!(self.silence.as_mut().poll(cx));
        let (life, is_covered) = (Arc::clone(self.connection.life()), self.responses.is_covered);
        let silence = async move { if is_covered { life.silence(limit).await } else { life.catch_up().await } };
        ready!(self.connection_silence.get_or_insert_with(|| Box::pin(silence)).as_mut().poll(cx));
        self.connection_silence = None;
        Poll::Ready(Some(Err(CallError::TimedOut(limit))))
    }

    /// Records that the stream broke with this error. Returns the address that the next attempt should avoid.
    pub(crate) fn handle_break(&self, pool: &Pool, error: &CallError) -> Option<Arc<str>> {
        let address = self.connection.address();
        let is_leaving = matches!(error.code(), ErrorCode::ShuttingDown | ErrorCode::MemoryPressure);
        let is_refused = error.proves_life();
        if is_leaving || !is_refused {
            self.connection.suspect();
        }
        if !is_refused || error.code() == ErrorCode::ShuttingDown {
            pool.handle_failure(address);
        }
        (!error.is_renewal()).then(|| Arc::clone(address))
    }
}
