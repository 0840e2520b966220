//! Serves `Consume` calls: passes the requests of a consumer group's member to the group's coordinator, and sends the
//! coordinator's responses.

use std::task::{Context, Poll};

use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use hyper::body::Incoming;

use super::read::Messages;
use super::small::SmallFrames;
use super::status::user_agent;
use crate::worker::{Membership, Session};

/// The response body of a `Consume` call.
pub(crate) struct Consume {
    membership: Membership,
    small: SmallFrames,
}

impl Consume {
    pub(super) fn new(session: &Session, request: http::Request<Incoming>, small: SmallFrames) -> Self {
        let agent = user_agent(request.headers());
        let messages = Messages::new(session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        Self { membership: session.join(messages, agent), small }
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.membership.poll_next(cx).map_ok(|response| self.small.fill_up(response))
    }
}
