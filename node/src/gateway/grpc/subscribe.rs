//! Serves `Subscribe` calls.

use std::task::{Context, Poll};

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;

use super::heartbeats::Waiting;
use super::read::Messages;
use super::small::SmallFrames;
use super::status::user_agent;
use crate::worker::{Session, SubscribeCall};

/// The response body of a `Subscribe` call. The transport polls it when it can send more.
pub(crate) struct Subscribe {
    call: SubscribeCall<Messages>,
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
        let agent = user_agent(request.headers());
        let messages = Messages::new(session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        let mut call = session.subscribe(messages, agent);
        if waiting.is_some() {
            call.omit_idle_heartbeats();
        }
        Self { call, small, _waiting: waiting }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.call.poll_next(cx).map_ok(|frame| self.small.fill_up(frame))
    }
}
