//! Serves `Consume` calls: passes the requests of a consumer group's member to the group's coordinator, and sends the
//! coordinator's responses.

use std::task::{Context, Poll};

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;

use super::heartbeats::Waiting;
use super::read::Messages;
use super::small::SmallFrames;
use crate::worker::{Membership, Session, client_name};

/// The response body of a `Consume` call.
pub(crate) struct Consume {
    membership: Membership,
    small: SmallFrames,
    _waiting: Option<Waiting>,
}

impl Consume {
    /// `waiting` is `Some` when the connection's heartbeats cover the call.
    pub(super) fn new(
        session: &Session,
        request: http::Request<Received>,
        small: SmallFrames,
        waiting: Option<Waiting>,
    ) -> Self {
        let agent = client_name(request.headers());
        let messages = Messages::new(session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        Self { membership: session.join(messages, agent), small, _waiting: waiting }
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.membership.poll_next(cx).map_ok(|response| self.small.fill_up(response))
    }
}
