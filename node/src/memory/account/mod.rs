//! The one account of the memory that clients cause outside `--memory`.
//!
//! Each such allocation has a [`Charge`]. [`Account::take`] can refuse it, and [`Account::force`] cannot. The [`Purpose`] of a
//! charge decides its room, its limit and its error ([`Account::rule`]).
//!
//! The limits are graded, so that heavy clients cannot lock light ones out. Large answers leave room for new connections, new
//! connections for subscriptions, and those for the calls of connected clients.
//!
//! A client decides how long its answers stay. So when they crowd the account, the node closes slow readers ([`super::unsent`]).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use broky_net::log_limit::LogLimit;
use broky_proto::error::{Cause, Refusal};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::process::{PASS_PERIOD, Passes, Pressure, Reservation, note_transfer, pressure};
use crate::facts::shortages::{self, Shortages};

/// The charge of a call covers a request or an answer of this size. So a small message causes no further shared write.
pub(crate) const COVERED_BYTES: usize = 4 << 10;
/// The node refuses no request or answer of this size for its own bytes.
pub(crate) const LIGHT_BYTES: usize = 16 << 10;
/// While the process is short of memory, each room may fill only this much. That allows the largest request.
pub(crate) const PRESSED_BYTES_MAX: usize = 4 << 20;
/// The least limit for requests. It applies to nodes with little memory.
const REQUEST_BYTES_MIN: usize = 32 << 20;
/// Each such part of `--connection-memory` earns a pass per period, because a larger node has a larger crowd at its door.
const BYTES_PER_PASS: usize = 64 << 20;

/// The reason for a charge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// A new connection.
    Connection,
    /// A subscription, a member of a group, or a buffer that grows with a client's use.
    Reader,
    /// Any call.
    Call,
    /// An answer that the client has not taken yet.
    Answer,
    /// A request that has arrived in part.
    Arriving,
    /// A request while the node decodes and serves it.
    Request,
    /// The short peak of decoding a request, which only the limit of the process bounds.
    Decoding,
    /// A push that waits for other shards or nodes.
    Waiting,
}

/// How urgently the node needs the memory of unsent answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Crowding {
    /// The node can refuse further large answers.
    Mild,
    /// The node can refuse light clients too.
    Severe,
}

/// The charges of all workers of a node.
#[derive(Debug)]
pub(crate) struct Account {
    /// `--connection-memory`. It bounds `connections` and `answers` together.
    connection_bytes_max: usize,
    request_bytes_max: usize,
    connections: AtomicUsize,
    answers: AtomicUsize,
    requests: AtomicUsize,
    waiting: AtomicUsize,
    refused: AtomicU64,
    complaints: LogLimit,
    passes: Passes,
    /// Notified when the answers begin to exceed [`Account::few_answer_bytes`].
    answers_grown: Notify,
    shortages: Arc<Shortages>,
}

/// Bytes that count until this value is dropped. The default counts nothing.
#[derive(Default, Debug)]
pub(crate) struct Charge {
    payer: Option<(Arc<Account>, Purpose)>,
    bytes: usize,
    _reservation: Reservation,
}

/// One row of the account's table.
struct Rule {
    /// The bytes that count against the limit, with the new ones.
    used_bytes: usize,
    bytes_max: usize,
    /// Whether the charge must wait for the end of a shortage of the process.
    yields: bool,
    reason: &'static str,
}

/// Bytes with the value that counts them.
struct Counted<T> {
    bytes: Bytes,
    _count: T,
}

impl Account {
    pub(crate) fn new(memory_bytes: usize, connection_bytes_max: usize, shortages: Arc<Shortages>) -> Arc<Self> {
        Arc::new(Self {
            connection_bytes_max,
            request_bytes_max: (memory_bytes / 4).max(REQUEST_BYTES_MIN),
            connections: AtomicUsize::new(0),
            answers: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            complaints: LogLimit::default(),
            passes: Passes::default(),
            answers_grown: Notify::new(),
            shortages,
        })
    }

    /// Charges memory that the node is about to use.
    ///
    /// # Errors
    /// `Overloaded` without room. The client can retry, here or at another node.
    #[inline]
    pub(crate) fn take(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Result<Charge, Refusal> {
        if purpose.is_covered(bytes) { Ok(Charge::default()) } else { self.take_uncovered(purpose, bytes) }
    }

    fn take_uncovered(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Result<Charge, Refusal> {
        self.check(purpose, bytes)?;
        let is_decoded = matches!(purpose, Purpose::Request | Purpose::Decoding);
        let reservation = if is_decoded { Reservation::new(bytes)? } else { Reservation::default() };
        let mut charge = self.force(purpose, bytes);
        charge._reservation = reservation;
        Ok(charge)
    }

    /// Charges memory that the node cannot refuse any more, also beyond the limit.
    #[inline]
    pub(crate) fn force(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Charge {
        if purpose.is_covered(bytes) {
            return Charge::default();
        }
        let mut charge =
            Charge { payer: Some((self.clone(), purpose)), bytes: 0, _reservation: Reservation::default() };
        charge.resize(bytes);
        charge
    }

    /// Fails like [`Account::take`], but charges nothing. A gateway asks this before it builds an answer that the client can
    /// request again. The transport then charges that answer.
    #[inline]
    pub(crate) fn check(&self, purpose: Purpose, bytes: usize) -> Result<(), Refusal> {
        if purpose.is_light(bytes) { Ok(()) } else { self.check_rule(purpose, bytes) }
    }

    fn check_rule(&self, purpose: Purpose, bytes: usize) -> Result<(), Refusal> {
        let rule = self.rule(purpose, bytes);
        let is_full = rule.used_bytes > rule.bytes_max;
        if !is_full && (!rule.yields || self.passes_pressure(purpose, pressure())) {
            return Ok(());
        }
        Err(self.refuse(purpose, is_full, rule.reason))
    }

    /// Whether a push of this size may wait. Unlike [`Account::check`], this counts no refusal.
    #[inline]
    pub(crate) fn may_wait(&self, bytes: usize) -> bool {
        let rule = self.rule(Purpose::Waiting, bytes);
        rule.used_bytes <= rule.bytes_max && (!rule.yields || pressure() == Pressure::None)
    }

    /// Whether a push stream with unanswered requests may read another. Streams slow down at half of the limit, so that the
    /// first request of each stream still fits.
    #[inline]
    pub(crate) fn may_read_ahead(&self) -> bool {
        let waiting_bytes = self.waiting.load(Relaxed);
        waiting_bytes < self.request_bytes_max && (waiting_bytes < PRESSED_BYTES_MAX || pressure() == Pressure::None)
    }

    /// The table of limits.
    #[inline]
    fn rule(&self, purpose: Purpose, bytes: usize) -> Rule {
        const FULL: &str = "the clients of this node fill its --connection-memory: use another node";
        let eighths = |count: usize| self.connection_bytes_max / 8 * count;
        let row = |used_bytes, bytes_max, yields, reason| Rule { used_bytes, bytes_max, yields, reason };
        match purpose {
            // A crowd of waiting connections could keep the pressure up by itself, and no client would be served.
            Purpose::Connection => {
                let used_bytes = self.connection_bytes();
                row(used_bytes + bytes, eighths(6), used_bytes > PRESSED_BYTES_MAX, FULL)
            }
            Purpose::Reader => row(self.connection_bytes() + bytes, eighths(7), false, FULL),
            // Forced answers can exceed every limit until their readers are closed.
            Purpose::Call => {
                let answer_bytes = self.answers.load(Relaxed).min(eighths(1));
                row(self.connections.load(Relaxed) + answer_bytes + bytes, eighths(8), false, FULL)
            }
            // A node that is full of connections still has an eighth for their answers.
            Purpose::Answer => {
                let answer_bytes = self.answers.load(Relaxed);
                let bytes_max = if answer_bytes <= eighths(1) { eighths(7) } else { eighths(5) };
                row(self.connection_bytes() + bytes, bytes_max, answer_bytes > PRESSED_BYTES_MAX, FULL)
            }
            // The caller has charged the bytes, because they have arrived.
            Purpose::Arriving => {
                row(self.request_bytes(), self.request_bytes_max, false, "too many messages are arriving at once")
            }
            // A request may exceed the limit by its own size, so even the largest one is served.
            Purpose::Request => {
                let used_bytes = self.request_bytes();
                let reason = "too many large requests are in progress at once";
                row(used_bytes + 1, self.request_bytes_max, used_bytes >= PRESSED_BYTES_MAX, reason)
            }
            Purpose::Decoding => row(0, 0, false, ""),
            Purpose::Waiting => {
                let used_bytes = self.waiting.load(Relaxed).saturating_add(bytes);
                let yields = used_bytes > 2 * PRESSED_BYTES_MAX && bytes > COVERED_BYTES;
                row(used_bytes, self.waiting_bytes_max(), yields, "too many pushes are in transit")
            }
        }
    }

    /// Values and queues alone can keep the pressure high. So a few connections and answers still pass, and can drain them.
    fn passes_pressure(&self, purpose: Purpose, pressure: Pressure) -> bool {
        let gets_passes = matches!(purpose, Purpose::Connection | Purpose::Answer);
        pressure == Pressure::None || pressure == Pressure::High && gets_passes && self.take_pass()
    }

    fn take_pass(&self) -> bool {
        let per_period = u32::try_from(self.connection_bytes_max / BYTES_PER_PASS).unwrap_or(u32::MAX).max(1);
        self.passes.take(Instant::now(), PASS_PERIOD / per_period).is_some()
    }

    #[cold]
    fn refuse(&self, purpose: Purpose, is_full: bool, reason: &'static str) -> Refusal {
        let overloaded = |reason| Refusal::new(ErrorCode::Overloaded, reason);
        match purpose {
            Purpose::Arriving | Purpose::Request | Purpose::Decoding | Purpose::Waiting => {
                self.shortages.note(shortages::Cause::Overload);
                overloaded(reason)
            }
            Purpose::Answer if !is_full => overloaded("this node has no memory for a large answer now"),
            // The packages of 0.7.0 need the word "connection" in each reason with this cause.
            Purpose::Connection if !is_full => {
                overloaded("this node has no memory for another connection now").with_cause(Cause::ConnectionLimit)
            }
            Purpose::Connection | Purpose::Reader | Purpose::Call | Purpose::Answer => {
                self.refused.fetch_add(1, Relaxed);
                if self.complaints.is_due() {
                    let bytes_max = self.connection_bytes_max;
                    tracing::warn!(bytes_max, "clients are refused: --connection-memory is full");
                }
                overloaded(reason).with_cause(Cause::ConnectionLimit)
            }
        }
    }

    /// `Some` when unsent answers take memory that other clients need.
    pub(crate) fn crowding(&self) -> Option<Crowding> {
        let answer_bytes = self.answers.load(Relaxed);
        let eighth_bytes = self.connection_bytes_max / 8;
        let exceeds = |eighths: usize| answer_bytes > eighth_bytes && self.connection_bytes() > eighths * eighth_bytes;
        if exceeds(6) || answer_bytes > PRESSED_BYTES_MAX && pressure() != Pressure::None {
            return Some(Crowding::Severe);
        }
        exceeds(4).then_some(Crowding::Mild)
    }

    /// Waits until the answers are so many that [`Account::crowding`] can be `Some`.
    pub(crate) async fn until_many_answers(&self) {
        let grown = self.answers_grown.notified();
        if self.answers.load(Relaxed) <= self.few_answer_bytes() {
            grown.await;
        }
    }

    fn few_answer_bytes(&self) -> usize {
        PRESSED_BYTES_MAX.min(self.connection_bytes_max / 8)
    }

    #[inline]
    fn change(&self, purpose: Purpose, before: usize, now: usize) {
        let room = match purpose {
            Purpose::Connection | Purpose::Reader | Purpose::Call => &self.connections,
            Purpose::Answer => &self.answers,
            Purpose::Arriving | Purpose::Request => &self.requests,
            Purpose::Waiting => &self.waiting,
            Purpose::Decoding => return,
        };
        // The addition wraps, so it also subtracts.
        let total_before = room.fetch_add(now.wrapping_sub(before), Relaxed);
        let Some(growth) = now.checked_sub(before) else { return };
        // Small requests can cause large allocations before the next byte of traffic. The bytes of the others were traffic.
        if growth > LIGHT_BYTES && !matches!(purpose, Purpose::Arriving | Purpose::Waiting) {
            note_transfer(growth);
        }
        if purpose == Purpose::Answer && (total_before..total_before + growth).contains(&self.few_answer_bytes()) {
            self.answers_grown.notify_waiters();
        }
    }

    /// The part of `--connection-memory` that is in use.
    pub(crate) fn connection_bytes(&self) -> usize {
        self.connections.load(Relaxed) + self.answers.load(Relaxed)
    }

    pub(crate) fn connection_bytes_max(&self) -> usize {
        self.connection_bytes_max
    }

    /// The requests that have arrived in part, and the large ones that are being served.
    pub(crate) fn request_bytes(&self) -> usize {
        self.requests.load(Relaxed)
    }

    pub(crate) fn request_bytes_max(&self) -> usize {
        self.request_bytes_max
    }

    #[cfg(test)]
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting.load(Relaxed)
    }

    pub(crate) fn waiting_bytes_max(&self) -> usize {
        2 * self.request_bytes_max
    }

    /// The number of charges that did not fit into `--connection-memory`.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }
}

impl Purpose {
    /// Whether the charge of the call covers so many bytes.
    #[inline]
    fn is_covered(self, bytes: usize) -> bool {
        matches!(self, Self::Answer | Self::Request | Self::Decoding) && bytes <= COVERED_BYTES
    }

    #[inline]
    fn is_light(self, bytes: usize) -> bool {
        matches!(self, Self::Answer | Self::Arriving | Self::Request) && bytes <= LIGHT_BYTES
    }
}

impl Charge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size, also beyond the limit. A charge that its call covers counts nothing.
    #[inline]
    pub(crate) fn resize(&mut self, bytes: usize) {
        if let Some((account, purpose)) = self.payer.as_ref().filter(|_| bytes != self.bytes) {
            account.change(*purpose, std::mem::replace(&mut self.bytes, bytes), bytes);
        }
    }

    /// Keeps this charge until the last slice of `bytes` is dropped.
    #[inline]
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        if self.payer.is_some() { keep_with(bytes, self) } else { bytes }
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The memory that a subscription's frame has of its own. Most frames share a block, which counts in `--memory`.
/// Retained values, the parts of blocks and the history from other nodes are copies.
#[inline]
pub(crate) fn copied_bytes(frame: &Bytes) -> usize {
    if frame.is_unique() { frame.len() } else { 0 }
}

/// Keeps `count` until the last slice of `bytes` is dropped.
pub(crate) fn keep_with(bytes: Bytes, count: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Counted { bytes, _count: count })
}

impl<T> AsRef<[u8]> for Counted<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests;
