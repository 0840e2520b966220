//! The requests that wait in `broky reply` until it can start another command.
//!
//! The backlog skips a request that has waited longer than its time to live. It measures the wait from the request's
//! arrival, not from the broker's timestamp, because the broker's clock can differ from the local one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Request;

/// When the waiting requests reach either limit, `broky reply` stops reading more.
const REQUESTS_MAX: usize = 4_096;
const PAYLOAD_BYTES_MAX: usize = 64 << 20;

#[derive(Default)]
pub(super) struct Backlog {
    /// Each request, with the time of its arrival.
    requests: VecDeque<(Instant, Request)>,
    payload_bytes: usize,
}

impl Backlog {
    pub(super) fn has_room(&self) -> bool {
        self.requests.len() < REQUESTS_MAX && self.payload_bytes < PAYLOAD_BYTES_MAX
    }

    pub(super) fn push(&mut self, request: Request) {
        self.payload_bytes += request.view().payload().len();
        self.requests.push_back((Instant::now(), request));
    }

    /// Takes the oldest request that has not expired.
    pub(super) fn pop(&mut self) -> Option<Request> {
        while let Some((arrived_at, request)) = self.requests.pop_front() {
            self.payload_bytes -= request.view().payload().len();
            let ttl = Duration::from_millis(request.view().ttl_ms().into());
            if ttl.is_zero() || arrived_at.elapsed() < ttl {
                return Some(request);
            }
            request.ack();
        }
        None
    }
}
