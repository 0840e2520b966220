//! Serves `Heartbeats` calls, which show life for a whole connection.
//!
//! They replace the heartbeats of idle subscriptions. They also tell a producer that its answer is only late: a request
//! can need many seconds on a slow link, and pings would wait behind it.
//!
//! The hard case is a proxy that sends the calls of one client connection to different nodes. So the heartbeats *cover*
//! only calls that arrive on the same connection of the node, and that have the same [`HEARTBEATS_HEADER`].

use std::pin::Pin;
use std::sync::Arc;
use std::sync::Weak;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_control::rest;
use broky_net::http2::Traffic;
use broky_proto::error::Refusal;
use broky_proto::v1::{ConnectionHeartbeat, ErrorCode};
use broky_proto::{HEARTBEATS_HEADER, frame};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use tokio::time::Sleep;

use crate::ready::Readiness;
use crate::worker::{CallEnd, PROXY_HEADERS, Session};

/// The longest time between two heartbeats.
const PERIOD: Duration = Duration::from_millis(900);
/// Fewer bytes in a period are only pings, or a trickle.
const RECEIVING_BYTES_MIN: u64 = 1 << 10;

/// The `Heartbeats` call of one connection, while it has one.
#[derive(Default)]
pub(super) struct Coverage(AtomicRefCell<Weak<Covered>>);

/// The calls that a `Heartbeats` call covers.
pub(super) struct Covered {
    pub(super) header: HeaderValue,
    /// Each subscription and each member holds a clone.
    pub(super) readers: Waiting,
    /// Each call with an unanswered push holds a clone.
    pub(super) pushes: Waiting,
}

/// Counts the calls that wait for the node, by the number of its clones.
#[derive(Clone, Default)]
pub(super) struct Waiting(Arc<()>);

/// The response body of a `Heartbeats` call.
pub(crate) struct Heartbeats {
    covered: Arc<Covered>,
    stop: CallEnd,
    readiness: Arc<Readiness>,
    traffic: Traffic,
    /// The connection's received bytes at the start of this period.
    received_bytes: u64,
    session: Session,
    /// [`Session::link_advances`] at the start of this period.
    link_advances: u64,
    /// `None` before the first heartbeat.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Coverage {
    /// `Some` when the connection's heartbeats cover the call with these headers.
    pub(super) fn of(&self, headers: &HeaderMap) -> Option<Arc<Covered>> {
        self.0.borrow().upgrade().filter(|covered| headers.get(HEARTBEATS_HEADER) == Some(&covered.header))
    }

    /// Begins the `Heartbeats` call with these headers.
    pub(super) fn begin(
        &self,
        session: &Session,
        headers: &HeaderMap,
        traffic: Traffic,
        readiness: Arc<Readiness>,
    ) -> Result<Heartbeats, Refusal> {
        let Some(header) = headers.get(HEARTBEATS_HEADER).cloned() else {
            return Err(Refusal::new(ErrorCode::Malformed, format!("the call lacks the header {HEARTBEATS_HEADER}")));
        };
        // A proxy would end a subscription without heartbeats after its time-out for idle streams.
        if self.0.borrow().strong_count() > 0 || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name)) {
            let reason = "a connection has at most one call of Heartbeats, and none behind a proxy";
            return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
        }
        let covered = Arc::new(Covered { header, readers: Waiting::default(), pushes: Waiting::default() });
        *self.0.borrow_mut() = Arc::downgrade(&covered);
        Ok(Heartbeats {
            covered,
            stop: session.call_end(),
            readiness,
            traffic,
            received_bytes: 0,
            session: session.clone(),
            link_advances: session.link_advances(),
            timer: None,
        })
    }
}

impl Waiting {
    fn has_calls(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl Heartbeats {
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.stop.check_local(cx)?;
        loop {
            if let Some(timer) = &mut self.timer {
                ready!(timer.as_mut().poll(cx));
            }
            // `rest` ends the periods of many connections together, so that the thread wakes rarely.
            let is_first = self.timer.replace(Box::pin(rest(PERIOD))).is_none();
            let before = std::mem::replace(&mut self.received_bytes, self.traffic.received_bytes());
            let has_pushes = self.covered.pushes.has_calls();
            let advances_before = std::mem::replace(&mut self.link_advances, self.session.link_advances());
            let has_progress = match has_pushes {
                true => self.link_advances > advances_before,
                false => self.received_bytes - before >= RECEIVING_BYTES_MIN,
            };
            if is_first || has_progress || has_pushes || self.covered.readers.has_calls() {
                let heartbeat = ConnectionHeartbeat { hears_cluster: self.readiness.hears_cluster(), has_progress };
                return Poll::Ready(Some(Ok(frame::encode(&heartbeat))));
            }
        }
    }
}
