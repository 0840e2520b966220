//! Serves `Subscribe` calls.

use std::task::{Context, Poll, ready};

use broky_net::http2::Received;
use broky_proto::error::{Cause, Refusal};
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;

use super::heartbeats::Waiting;
use super::read::Messages;
use super::small::SmallFrames;
use crate::worker::{Session, SubscribeCall, client_name};

/// Deliveries are joined up to this size. h2 would write those of different shards with one system call each.
const JOINED_BYTES_MAX: usize = 8 << 10;

/// The response body of a `Subscribe` call. The transport polls it when it can send more.
pub(crate) struct Subscribe {
    call: SubscribeCall<Messages>,
    /// The result that has ended the last series of small deliveries.
    ahead: Poll<Option<Result<Bytes, Refusal>>>,
    small: SmallFrames,
    _waiting: Option<Waiting>,
}

impl Subscribe {
    /// `waiting` is `Some` when the connection's heartbeats cover the call.
    pub(super) fn new(
        session: &Session,
        request: http::Request<Received>,
        small: SmallFrames,
        waiting: Option<Waiting>,
    ) -> Self {
        let agent = client_name(request.headers());
        let messages = Messages::new(session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        let mut call = session.subscribe(messages, agent);
        call.leave_when_aside();
        if waiting.is_some() {
            call.omit_idle_heartbeats();
        }
        Self { call, ahead: Poll::Pending, small, _waiting: waiting }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        // Only this code makes released clients shun the node. They would otherwise alternate between two nodes of a cut-off zone.
        self.poll_joined(cx).map_err(|refusal| match refusal.cause == Some(Cause::CutOff) {
            true => Refusal { code: ErrorCode::ShuttingDown, ..refusal },
            false => refusal,
        })
    }

    fn poll_joined(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if !self.small.are_costly() {
            return self.call.poll_next(cx);
        }
        let first = match std::mem::replace(&mut self.ahead, Poll::Pending) {
            Poll::Ready(first) => first,
            Poll::Pending => ready!(self.call.poll_next(cx)),
        };
        let Some(Ok(first)) = first else { return Poll::Ready(first) };
        let mut rest = Vec::new();
        while first.len() + rest.len() < JOINED_BYTES_MAX {
            match self.call.poll_next(cx) {
                Poll::Ready(Some(Ok(next))) if next.len() < JOINED_BYTES_MAX => rest.extend_from_slice(&next),
                other => {
                    self.ahead = other;
                    break;
                }
            }
        }
        let frame = if rest.is_empty() { first } else { [&first[..], &rest].concat().into() };
        Poll::Ready(Some(Ok(self.small.fill_up(frame))))
    }
}
