//! Serves `Topology` calls: sends the current cluster map, and then each newer one.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::{ErrorCode, TopologyResponse};
use bytes::Bytes;
use http::Request;
use tokio::sync::watch;

use super::read::Messages;
use crate::helpers::words::shutting_down;
use crate::worker::{CallEnd, Leave, Session};

/// A cut-off node ends a new call after this time. An old map only costs a client some forwarding.
const CUT_OFF_QUIET: Duration = Duration::from_secs(5);

/// Completes when the node has a newer cluster map than the client.
type Changed = Pin<Box<dyn Future<Output = Result<(), Refusal>> + Send>>;

/// The response body of a `Topology` call.
pub(crate) struct Topology {
    stop: CallEnd,
    leave: Leave,
    session: Session,
    latest: watch::Receiver<TopologyResponse>,
    changed: Option<Changed>,
    /// The request body. The request has no fields, but the node reads it in order to reject an invalid one. `None`
    /// after it was read.
    request: Option<Messages>,
}

impl Topology {
    pub(crate) fn new(session: &Session, request: Request<Received>) -> Self {
        let latest = session.topology();
        let stop = session.call_end();
        let request = Some(Messages::new(session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded));
        Self { stop, leave: session.leave(CUT_OFF_QUIET), session: session.clone(), latest, changed: None, request }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        while let Some(Poll::Ready(message)) = self.request.as_mut().map(|request| request.poll_message(cx)) {
            if message.transpose()?.is_none() {
                self.request = None;
            }
        }
        // The first response does not wait for a change.
        if let Some(changed) = &mut self.changed {
            self.stop.check_local(cx)?;
            self.leave.check(&self.session, cx)?;
            ready!(changed.as_mut().poll(cx))?;
        }
        let response = frame::encode(&*self.latest.borrow_and_update());
        let mut latest = self.latest.clone();
        self.changed = Some(Box::pin(async move { latest.changed().await.map_err(|_| shutting_down()) }));
        Poll::Ready(Some(Ok(response)))
    }
}
