//! The signs of life on one connection. They tell a slow node or link from a dead one.
//!
//! Each connection has a `Heartbeats` call. For the calls that it *covers*, each received byte shows life, so an idle
//! subscription needs no traffic and no timer.
//!
//! A proxy can send calls to different nodes, and then some are not covered. The bytes of one call then say nothing about
//! another one.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broky_net::http2::Traffic;
use broky_proto::v1::ConnectionHeartbeat;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::call::Responses;
use super::reader::Reader;
use super::status::CallError;
use crate::sync::lock;

/// Nodes send a heartbeat each second. After this time, it is late.
const LATE: Duration = Duration::from_millis(1_200);
/// Fewer bytes within a time limit are only heartbeats, or a trickle.
const PROGRESS_BYTES_MIN: u64 = 4 << 10;
/// Fewer bytes per second are no life. Heartbeats alone have four times as many.
const TRICKLE_RATE: u64 = 4;
/// A call fails after this many of its time limits, because the progress may be that of other calls.
const LIMITS_MAX: u32 = 12;

/// The signs of life on one connection.
pub(crate) struct Life {
    traffic: Traffic,
    reader: Reader,
    heard: Mutex<Heard>,
    /// Whether the heartbeats have ended, or do not cover some call.
    is_mixed: AtomicBool,
    is_late: watch::Sender<bool>,
}

#[derive(Clone, Copy, Default)]
struct Heard {
    /// The arrival of the latest heartbeat.
    at: Option<Instant>,
    hears_cluster: bool,
    /// The arrival of the latest heartbeat with `has_progress`.
    progress_at: Option<Instant>,
}

impl Life {
    pub(super) fn new(traffic: Traffic, reader: Reader) -> Self {
        let is_late = watch::Sender::new(true);
        Self { traffic, reader, heard: Mutex::default(), is_mixed: AtomicBool::new(false), is_late }
    }

    /// Reads the heartbeats until they end.
    pub(super) async fn listen(&self, heartbeats: impl Future<Output = Result<Responses, CallError>>) {
        if let Ok(mut heartbeats) = heartbeats.await {
            while let Some(ConnectionHeartbeat { hears_cluster, has_progress }) = self.next(&mut heartbeats).await {
                let at = Some(Instant::now());
                let mut heard = lock(&self.heard);
                *heard = Heard { at, hears_cluster, progress_at: if has_progress { at } else { heard.progress_at } };
                // No task waits for this change.
                self.is_late.send_if_modified(|is_late| {
                    *is_late = false;
                    false
                });
            }
        }
        self.note_uncovered();
        self.is_late.send_replace(true);
    }

    async fn next(&self, heartbeats: &mut Responses) -> Option<ConnectionHeartbeat> {
        let next = match self.reader.within(LATE, heartbeats.next()).await {
            Some(next) => next,
            None => {
                self.is_late.send_replace(true);
                heartbeats.next().await
            }
        };
        ConnectionHeartbeat::decode(next?.ok()?).ok()
    }

    /// Records that the heartbeats do not cover one of the connection's streams.
    pub(super) fn note_uncovered(&self) {
        self.is_mixed.store(true, Ordering::Relaxed);
    }

    /// Waits until the node of the covered calls has been silent for `limit`, or has only trickled for twice as long.
    pub(crate) async fn silence(&self, limit: Duration) {
        let mut counted = (Instant::now(), self.traffic.received_bytes());
        loop {
            if limit >= LATE {
                // This cannot fail, because `self` has the sender.
                let _ = self.is_late.subscribe().wait_for(|is_late| *is_late).await;
            }
            self.catch_up().await;
            if counted.0.elapsed() >= 2 * limit {
                let (_, before) = std::mem::replace(&mut counted, (Instant::now(), self.traffic.received_bytes()));
                if counted.1 - before < 2 * limit.as_secs() * TRICKLE_RATE && *self.is_late.borrow() {
                    return;
                }
            }
            let heard_at = self.of_all_calls().map(|_| self.traffic.heard_at()).or_else(|| lock(&self.heard).at);
            match heard_at.filter(|at| at.elapsed() < limit) {
                Some(at) => sleep_until(at + limit).await,
                None => return,
            }
        }
    }

    /// Whether the node has shown life within `limit`, and is not cut off. Its own time-outs then end each wait.
    pub(crate) fn is_working(&self, limit: Duration) -> bool {
        self.of_all_calls().is_some_and(|heard| heard.hears_cluster) && self.traffic.heard_at().elapsed() < limit
    }

    /// Whether the node has reported within `limit` that a request is arriving, or advances in a queue.
    pub(crate) fn has_progress(&self, limit: Duration) -> bool {
        self.of_all_calls().and_then(|heard| heard.progress_at).is_some_and(|at| at.elapsed() < limit)
    }

    /// Waits for the result of a call, until no bytes have moved for `limit`.
    pub(crate) async fn while_moving<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut received = self.traffic.received_bytes();
        let has_moved = || {
            let before = std::mem::replace(&mut received, self.traffic.received_bytes());
            self.has_progress(limit) || self.is_working(limit) && received - before >= PROGRESS_BYTES_MIN
        };
        self.wait_while(has_moved, limit, call).await
    }

    /// Waits for the outcome of a push or of a change of a group, until the node has not been [working](Self::is_working) for `limit`.
    pub(crate) async fn while_working<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        self.wait_while(|| self.has_progress(limit / 2) || self.is_working(limit / 2), limit, call).await
    }

    fn of_all_calls(&self) -> Option<Heard> {
        Some(*lock(&self.heard)).filter(|heard| heard.at.is_some() && !self.is_mixed.load(Ordering::Relaxed))
    }

    /// Waits until the client has read the bytes that have arrived. Only then does an expired time limit show silence.
    pub(crate) async fn catch_up(&self) {
        self.reader.catch_up().await;
    }

    async fn wait_while<T>(
        &self,
        mut has_progress: impl FnMut() -> bool,
        limit: Duration,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut call = std::pin::pin!(call);
        let mut limits = 1;
        loop {
            match self.reader.within(limit, &mut call).await {
                Some(result) => return result,
                None if limits < LIMITS_MAX && has_progress() => limits += 1,
                None => return Err(CallError::TimedOut(limit * limits)),
            }
        }
    }
}
