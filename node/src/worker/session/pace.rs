//! Applies a user's rate limit to the requests of a push call.
//!
//! While the user exceeds the limit, the node reads no request of that user. The transport's flow control then stops
//! the client.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use broky_proto::error::Refusal;
use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::time::Sleep;

use super::Requests;
use crate::access::{Meter, User};

/// The requests of a push call, delayed when the user exceeds its rate limit.
pub(super) struct Paced<R> {
    requests: R,
    /// The user's rate limiter, and this call's current wait. `None` when the user has no rate limit.
    pace: Option<Pace>,
}

struct Pace {
    meter: Arc<Meter>,
    /// Expires when the call may read its next request. `None` when it may read now.
    wait: Option<Pin<Box<Sleep>>>,
}

impl<R: Requests> Paced<R> {
    pub(super) fn new(requests: R, user: &User) -> Self {
        let pace = user.meter.as_ref().filter(|meter| meter.has_rate()).map(|meter| {
            let mut pace = Pace { meter: meter.clone(), wait: None };
            // A new call also waits. Otherwise a user could evade its rate limit by opening a new call for each
            // request.
            pace.note_pushed(0);
            pace
        });
        Self { requests, pace }
    }

    /// The next request. `None` after the last request of the client.
    pub(super) fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        let Some(pace) = &mut self.pace else { return self.requests.poll_next_unpin(cx) };
        if let Some(wait) = &mut pace.wait {
            ready!(wait.as_mut().poll(cx));
            pace.wait = None;
        }
        let message = ready!(self.requests.poll_next_unpin(cx));
        if let Some(Ok(request)) = &message {
            pace.note_pushed(request.len());
        }
        Poll::Ready(message)
    }
}

impl Pace {
    fn note_pushed(&mut self, bytes: usize) {
        let wait = self.meter.note_pushed(Instant::now(), bytes);
        self.wait = (!wait.is_zero()).then(|| Box::pin(tokio::time::sleep(wait)));
    }
}
