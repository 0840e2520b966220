//! The driver: a background task that keeps one push stream of a producer open, receives its answers, and checks the
//! timeouts.
//!
//! A producer divides its messages into *lanes*, by the node that leads their vbucket (see [`super::router`]). That
//! node is the lane's *target*. Each lane has one driver. The lane decides which messages to send and resend. The
//! driver opens and closes streams, and [`Retries`] decides on its pauses.
//!
//! The driver is always in one of three functions: `connect` without a stream, `serve` with one, and `pause` before a
//! retry or a reconnect. While messages wait for their outcome, all three check the timeouts regularly
//! ([`Driver::attend`]).
//!
//! When the driver cannot reach the target, it connects to any other node, because nodes forward messages to the
//! leader. But that node may not reach the leader either. So the driver tries a direct connection to a leader of the
//! oldest waiting messages in two cases:
//!
//! - A stream has broken.
//! - The connected node rejects messages that it should forward.
//!
//! While another node serves the stream, the driver probes the target ([`Driver::look_for_target`]), at intervals that
//! grow with each failure. Once the target answers and every sent request is answered, the stream moves there.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::v1::PushResponse;
use prost::Message as _;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep};

use super::lane::{LaneHandle, Tick};
use super::retries::{Retries, Retry};
use super::window::Next;
use crate::backoff::{Backoff, random};
use crate::transport::{CallError, Connection, Dialing, Lease, Method, Pool, RequestBody, Responses};

/// How long the node may take to end a stream that the client has ended.
const END_WAIT: Duration = Duration::from_secs(1);
/// Minimum and maximum of the interval between two timeout checks.
const TICK_MIN: Duration = Duration::from_millis(1);
const TICK_MAX: Duration = Duration::from_millis(250);

/// The task that keeps the stream of one lane open. A lane has a producer's unsettled messages for one node.
pub(super) struct Driver {
    lane: LaneHandle,
    pool: Arc<Pool>,
    dialing: Dialing,
    retries: Retries,
    tick: Duration,
    sleep: Pin<Box<Sleep>>,
    is_ticking: bool,
    /// Address of the node that serves the current stream. `None` without a stream.
    connected: Option<Arc<str>>,
    /// A running attempt to reach the target (the leader that this lane is for), while another node serves the stream.
    probe: Option<JoinHandle<Option<Connection>>>,
    /// The connection that a successful `probe` has opened. The driver switches to this connection once every sent
    /// request is answered.
    found: Option<Connection>,
    /// Whether the latest timeout check found an unanswered request and a silent node ([`Tick::Silent`]).
    is_silent: bool,
}

/// Why the driver stops waiting or leaves the stream.
enum Stop {
    /// The lane (the messages for one node) was removed, so its driver ends too.
    Done,
    /// The driver must move the stream to the lane's target node. That node has answered a probe, and the current
    /// stream has no unanswered request.
    Move,
    /// The driver must connect directly to the leader of the unsettled messages, because the connected node rejects
    /// them instead of forwarding them. The current stream has no unanswered request.
    Elsewhere,
    /// The stream broke.
    Broken(CallError),
    /// The driver must try another node. The connected node is shutting down, has been silent for too long, or has
    /// rejected messages for too long. Contains the reason as text.
    Leave(String),
}

impl From<CallError> for Stop {
    fn from(error: CallError) -> Self {
        Self::Broken(error)
    }
}

impl Driver {
    /// `patience` is the shorter of the delivery timeout and the silence timeout. The task checks the timeouts every
    /// eighth of this period, clamped to `TICK_MIN..=TICK_MAX`.
    pub(super) fn new(
        lane: LaneHandle,
        pool: Arc<Pool>,
        dialing: Dialing,
        backoff: Backoff,
        patience: Duration,
    ) -> Self {
        Self {
            retries: Retries::new(backoff, lane.lanes.silence_timeout),
            lane,
            pool,
            dialing,
            tick: (patience / 8).clamp(TICK_MIN, TICK_MAX),
            sleep: Box::pin(tokio::time::sleep(Duration::ZERO)),
            is_ticking: false,
            connected: None,
            probe: None,
            found: None,
            is_silent: false,
        }
    }

    /// Runs until the lane (the messages for one node) is removed.
    pub(super) async fn run(mut self) {
        self.follow().await;
        if let Some(probe) = &self.probe {
            probe.abort();
        }
        self.lane.lanes.handle_driver_end();
    }

    async fn follow(&mut self) {
        let mut avoid: Option<Arc<str>> = None;
        while let Some((connection, place)) = self.connect(avoid.as_deref()).await {
            self.connected = Some(Arc::clone(connection.address()));
            let since = Instant::now();
            let stop = self.serve(&connection, place).await;
            self.connected = None;
            let reason = match stop {
                Stop::Done => return,
                Stop::Move => {
                    self.lane.handle_disconnect("moving to the lane's own node".to_owned());
                    avoid = None;
                    continue;
                }
                Stop::Elsewhere => {
                    self.lane.handle_disconnect("another node leads what waits".to_owned());
                    avoid = Some(Arc::clone(connection.address()));
                    continue;
                }
                Stop::Broken(error) if error.is_renewal() => {
                    self.lane.handle_disconnect(error.to_string());
                    avoid = None;
                    continue;
                }
                Stop::Leave(reason) => reason,
                Stop::Broken(error) => {
                    // Only a permanent rejection makes the messages of the rejected request fail. After any other
                    // error, the producer resends them until their deadline.
                    if matches!(error, CallError::Refused { .. }) && !error.is_retryable() {
                        tracing::warn!(peer = &**connection.address(), %error, "push stream refused");
                        self.lane.handle_refusal(&error);
                    }
                    error.to_string()
                }
            };
            tracing::debug!(peer = &**connection.address(), reason, "push stream lost");
            self.lane.handle_disconnect(reason);
            connection.suspect();
            self.pool.handle_failure(connection.address());
            self.retries.handle_lost_stream(Instant::now(), since.elapsed());
            avoid = Some(Arc::clone(connection.address()));
            if self.pause().await.is_err() {
                return;
            }
        }
    }

    /// Connects to a leader of the lane's messages, or else to any node. Returns `None` once the lane was removed.
    async fn connect(&mut self, avoid: Option<&str>) -> Option<(Connection, Lease)> {
        let pool = Arc::clone(&self.pool);
        loop {
            let is_wanted = |found: &Connection| {
                found.is_usable() && avoid != Some(&**found.address()) && pool.is_trusted(found.address())
            };
            if let Some(found) = self.found.take().filter(is_wanted) {
                let lease = found.lease();
                return Some((found, lease));
            }
            let way_out = avoid.and_then(|avoid| self.lane.way_out(avoid, self.retries.turn()));
            let target = way_out.or_else(|| self.lane.target());
            match self.attend(pool.connection(self.dialing, target.as_deref(), avoid)).await {
                Ok(Ok(found)) => return Some(found),
                Ok(Err(error)) => self.lane.handle_error(error.to_string()),
                Err(Stop::Done) => return None,
                // These errors need an open stream, so they cannot occur while the driver connects.
                Err(Stop::Broken(_) | Stop::Leave(_) | Stop::Move | Stop::Elsewhere) => {}
            }
            self.pause().await.ok()?;
        }
    }

    async fn serve(&mut self, connection: &Connection, place: Lease) -> Stop {
        let body = RequestBody::Stream(Box::new(self.lane.handle_connect(connection)));
        let call = connection.call(Method::PushStream, body, place);
        let mut responses = match self.attend(call).await {
            Ok(Ok(responses)) => responses,
            Ok(Err(error)) => return error.into(),
            Err(stop) => return stop,
        };
        let mut has_answered = false;
        loop {
            if let Err(stop) = self.serve_one(&mut responses).await {
                match stop {
                    Stop::Done => drain(responses).await,
                    Stop::Move | Stop::Elsewhere => drop(tokio::spawn(drain(responses))),
                    Stop::Leave(_) | Stop::Broken(_) => {}
                }
                return stop;
            }
            if !std::mem::replace(&mut has_answered, true) {
                self.pool.handle_answer(connection.address());
            }
        }
    }

    /// Handles one answer. When the answer asks for a retry, waits before the retry.
    async fn serve_one(&mut self, responses: &mut Responses) -> Result<(), Stop> {
        let message = self.attend(responses.next()).await?.ok_or_else(CallError::ended)?;
        let response = PushResponse::decode(message?).map_err(CallError::invalid)?;
        match self.lane.handle_response(response).map_err(CallError::invalid)? {
            Next::Continue => self.retries.handle_answer(),
            Next::Wait => self.retry().await?,
            Next::Throttled => {
                let wait = self.retries.handle_backlog_full(self.lane.summary(), random());
                self.attend(tokio::time::sleep(wait)).await?;
                self.lane.handle_retry();
            }
            Next::Leave => return Err(Stop::Leave("the node is shutting down".to_owned())),
            Next::Drained => return Err(Stop::Move),
        }
        Ok(())
    }

    /// After a rejection, pauses and resends on the same stream, or leaves the stream.
    async fn retry(&mut self) -> Result<(), Stop> {
        let connected = self.connected.as_deref().unwrap_or_default();
        let turn = self.retries.turn();
        match self.retries.handle_rejection(Instant::now(), || self.lane.way_out(connected, turn).is_some()) {
            Retry::Here => self.pause().await?,
            Retry::AtLeader => return Err(Stop::Elsewhere),
            Retry::Leave(refused_for) => return Err(Stop::Leave(format!("refused for {refused_for:?}"))),
        }
        if !self.lane.handle_retry() {
            self.retries.end_rejections();
        }
        Ok(())
    }

    /// Waits before the next attempt. A newer cluster map ends the wait early.
    async fn pause(&mut self) -> Result<(), Stop> {
        let wait = self.retries.next_pause(random());
        let lanes = Arc::clone(&self.lane.lanes);
        self.attend(tokio::time::timeout(wait, lanes.map_changed.notified())).await.map(drop)
    }

    /// Waits for `future`, and meanwhile checks the timeouts regularly.
    async fn attend<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Stop> {
        let mut future = std::pin::pin!(future);
        loop {
            tokio::select! {
                biased;
                output = &mut future => return Ok(output),
                () = self.lane.driver.notified() => {}
                () = &mut self.sleep, if self.is_ticking => {}
                found = ended(&mut self.probe) => {
                    self.probe = None;
                    self.found = found;
                }
            }
            let now = Instant::now();
            match self.lane.handle_tick(now) {
                Tick::Idle(until) => {
                    self.is_ticking = until.is_some();
                    self.sleep.as_mut().reset(until.unwrap_or(now));
                }
                tick @ (Tick::Busy | Tick::Silent) => {
                    self.is_ticking = true;
                    self.sleep.as_mut().reset(now + self.tick);
                    // Report a silent node to the pool, so that the client asks other nodes for the cluster map. Report
                    // it only when the silence begins.
                    let was_silent = std::mem::replace(&mut self.is_silent, tick == Tick::Silent);
                    if let Some(connected) = self.connected.as_ref().filter(|_| self.is_silent && !was_silent) {
                        self.pool.handle_silence(connected);
                    }
                    self.look_for_target()?;
                }
                Tick::Leave(reason) => return Err(Stop::Leave(reason)),
                Tick::Done => return Err(Stop::Done),
            }
        }
    }

    /// When the stream does not go to the leader that this lane is for, probes that leader. Once the leader answers,
    /// moves the stream there.
    fn look_for_target(&mut self) -> Result<(), Stop> {
        let Some(connected) = &self.connected else { return Ok(()) };
        let Some(target) = self.lane.target().filter(|target| target != connected) else { return Ok(()) };
        self.found.take_if(|found| *found.address() != target || !found.is_usable());
        if self.found.is_some() {
            return if self.lane.handle_drain() { Err(Stop::Move) } else { Ok(()) };
        }
        if self.probe.is_none() && self.retries.may_return(Instant::now()) && self.pool.is_trusted(&target) {
            let pool = Arc::clone(&self.pool);
            self.probe =
                Some(tokio::spawn(async move { pool.probe(&target).await.ok().map(|(connection, _)| connection) }));
        }
        Ok(())
    }
}

/// Waits for the running probe, and returns its connection. Without a probe, the future never ends.
async fn ended(probe: &mut Option<JoinHandle<Option<Connection>>>) -> Option<Connection> {
    match probe {
        Some(probe) => probe.await.ok().flatten(),
        None => std::future::pending().await,
    }
}

/// Waits until the node ends the stream, so that the node sees an orderly end and no reset.
async fn drain(mut responses: Responses) {
    let end = async { while let Some(Ok(_)) = responses.next().await {} };
    if tokio::time::timeout(END_WAIT, end).await.is_err() {
        tracing::debug!("push stream not ended by the node in time");
    }
}
