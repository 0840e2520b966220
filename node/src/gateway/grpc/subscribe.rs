//! Serves `Subscribe` calls.

use std::task::{Context, Poll};

use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use hyper::body::Incoming;

use super::read::Messages;
use super::small::SmallFrames;
use super::status::user_agent;
use crate::worker::{Session, SubscribeCall};

/// The response body of a `Subscribe` call. The transport polls it when it can send more.
pub(crate) struct Subscribe {
    call: SubscribeCall<Messages>,
    small: SmallFrames,
}

impl Subscribe {
    pub(super) fn new(session: &Session, request: http::Request<Incoming>, small: SmallFrames) -> Self {
        let agent = user_agent(request.headers());
        let messages = Messages::new(session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        Self { call: session.subscribe(messages, agent), small }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.call.poll_next(cx).map_ok(|frame| self.small.fill_up(frame))
    }
}
