//! The pings of one connection. They measure the round trip for the [`Window`], and make a silent peer answer.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use h2::{Ping, PingPong};
use thiserror::Error;
use tokio::time::{Instant, Sleep, sleep};

use super::{Traffic, Window};
use crate::dormant::Dormant;
use crate::plain::Fault;

/// When a connection pings a silent peer, and when it gives up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeepAlive {
    /// The time without a received byte, after which the connection sends a ping.
    pub interval: Duration,
    /// The further time without a received byte, after which the connection ends.
    pub timeout: Duration,
}

/// Why a connection or one of its streams has ended. The peer may have received any of the sent data. Open another connection.
#[derive(Debug, Error)]
pub enum Broken {
    /// No byte has arrived for this long, in spite of a ping.
    #[error("the peer sent nothing for {0:?}")]
    Silent(Duration),
    /// The socket has failed, or one side has broken the protocol.
    #[error(transparent)]
    Http2(#[from] h2::Error),
    /// The socket of a plain connection has failed.
    #[error(transparent)]
    Io(std::io::Error),
    /// The peer has broken the plain framing.
    #[error(transparent)]
    Plain(#[from] Fault),
    /// The peer says that this side has broken the plain framing.
    #[error("the peer reports: {0}")]
    Reported(String),
    /// A stream of a plain connection was reset, or its connection has ended, for this reason.
    #[error("{0}")]
    Stream(String),
}

/// The pings of one framing.
pub(crate) trait Pings {
    fn send(&mut self);

    /// Whether the peer has answered the latest ping. If not, its answer wakes the task.
    fn has_pong(&mut self, cx: &mut Context<'_>) -> bool;
}

impl Pings for PingPong {
    fn send(&mut self) {
        // This fails only when the connection has ended, which the connection reports itself.
        let _ = self.send_ping(Ping::opaque());
    }

    fn has_pong(&mut self, cx: &mut Context<'_>) -> bool {
        matches!(self.poll_pong(cx), Poll::Ready(Ok(_)))
    }
}

#[derive(Debug)]
pub(crate) struct Keeper<P = PingPong> {
    pub(crate) keep_alive: KeepAlive,
    pub(crate) traffic: Traffic,
    window: Window,
    pub(crate) pings: P,
    /// When the unanswered ping was sent. h2 allows only one.
    pinged_at: Option<Instant>,
    /// The shortest time in which the peer has answered a ping.
    round_trip: Option<Duration>,
    timer: Pin<Box<Sleep>>,
    dormant: Dormant,
}

impl<P: Pings> Keeper<P> {
    pub(crate) fn new(pings: Option<P>, traffic: Traffic, window: Window, keep_alive: KeepAlive) -> Self {
        let Some(pings) = pings else { unreachable!("a new connection has its pings") };
        let timer = Box::pin(sleep(keep_alive.interval));
        let dormant = Dormant::default();
        let mut keeper = Self { keep_alive, traffic, window, pings, pinged_at: None, round_trip: None, timer, dormant };
        // A later ping could wait behind data, and so measure too long a round trip.
        if keeper.window.may_grow(None) {
            keeper.ping();
        }
        keeper
    }

    #[cfg(feature = "node")]
    pub(crate) fn set_keep_alive(&mut self, keep_alive: KeepAlive) {
        self.keep_alive = keep_alive;
        let due = self.timer.deadline().min(Instant::now() + keep_alive.interval);
        self.timer.as_mut().reset(due);
    }

    /// The next poll announces the window.
    #[cfg(feature = "node")]
    pub(crate) fn widen(&mut self, bytes: u32) {
        self.window = Window::fixed(bytes.max(self.window.bytes()));
    }

    /// Call this after each poll of the connection. `announce` must send a new window to the peer.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        announce: impl FnOnce(u32) -> Result<(), h2::Error>,
    ) -> Poll<Broken> {
        if let Some(pinged_at) = self.pinged_at
            && self.pings.has_pong(cx)
        {
            self.pinged_at = None;
            self.round_trip = Some(pinged_at.elapsed().min(self.round_trip.unwrap_or(Duration::MAX)));
            self.timer.as_mut().reset(Instant::now() + self.keep_alive.interval);
        }
        if let Some(round_trip) = self.round_trip.filter(|it| self.window.may_grow(Some(*it)))
            && let Some(rate) = self.traffic.take_rate()
        {
            self.window.handle_rate(rate, round_trip);
        }
        // h2 rejects a change until the peer has confirmed the previous one. That confirmation causes the next poll.
        if self.window.bytes() != self.traffic.window_bytes() && announce(self.window.bytes()).is_ok() {
            self.traffic.set_window_bytes(self.window.bytes());
            // The first measurement may have been too long, for example on a busy host.
            self.ping();
            cx.waker().wake_by_ref();
        }
        self.poll_silence(cx)
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<Broken> {
        while self.dormant.poll(cx, |cx| self.timer.as_mut().poll(cx)).is_ready() {
            let now = Instant::now();
            let ping_due = self.traffic.heard_at() + self.keep_alive.interval;
            if now >= ping_due {
                self.ping();
            }
            let next = self.pinged_at.map_or(ping_due, |at| at.max(ping_due) + self.keep_alive.timeout);
            if now >= next {
                return Poll::Ready(Broken::Silent(now - self.traffic.heard_at()));
            }
            self.timer.as_mut().reset(next);
        }
        Poll::Pending
    }

    fn ping(&mut self) {
        if self.pinged_at.is_none() {
            self.pings.send();
            self.pinged_at = Some(Instant::now());
        }
    }
}
