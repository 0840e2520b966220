//! Bounds the memory of client connections and their calls, which lies outside `--memory`.
//!
//! Each connection and call is *charged* with its measured size. New connections may fill only a part of the limit, so
//! the clients that are connected can still make calls.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use broky_net::log_limit::LogLimit;
use broky_proto::error::{Cause, Refusal};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use tokio::time::Instant;

use crate::memory::process::{Passes, Pressure, note_transfer, pressure};

/// While the process is short of memory, new connections may fill only this much. A crowd of waiting connections could otherwise
/// keep the pressure up by itself, and no client would be served.
const PRESSED_BYTES_MAX: usize = 4 << 20;

/// The charge of a call covers a response up to this size.
const UNCHARGED_BYTES_MAX: usize = 1 << 10;
/// A charge above this size counts towards the next measurement of the process. Such an answer also waits for the end of a shortage.
pub(crate) const SMALL_BYTES_MAX: usize = 16 << 10;

/// The purpose of a charge. It decides how far the charge may fill the limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// A new connection.
    Connection,
    /// A subscription, a member of a group, or the unsent data of a slow reader.
    Reader,
    /// The response to a read, which the client can repeat.
    Repeatable,
    /// Any call.
    Call,
}

/// The charges of all workers of a node.
#[derive(Debug, Default)]
pub(crate) struct ClientMemory {
    pub(crate) bytes_max: usize,
    used_bytes: AtomicUsize,
    refused: AtomicU64,
    complaints: LogLimit,
    passes: Passes,
}

/// Bytes that count towards the limit until this value is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    memory: Arc<ClientMemory>,
    bytes: usize,
}

/// Bytes with the value that counts them.
struct Counted<T> {
    bytes: Bytes,
    _count: T,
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

/// The refusal at a limit of connections. The packages of 0.7.0 need the word "connection" in `reason`.
fn no_room(reason: impl Into<String>) -> Refusal {
    Refusal::new(ErrorCode::Overloaded, reason).with_cause(Cause::ConnectionLimit)
}

impl ClientMemory {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, ..Self::default() })
    }

    pub(crate) fn charge(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Result<Charge, Refusal> {
        match purpose {
            Purpose::Connection if !self.admits_more(pressure()) => {
                return Err(no_room("this node has no memory for another connection now"));
            }
            Purpose::Repeatable if bytes > SMALL_BYTES_MAX && !self.admits_more(pressure()) => {
                return Err(Refusal::new(ErrorCode::Overloaded, "this node has no memory for a large answer now"));
            }
            Purpose::Connection | Purpose::Reader | Purpose::Repeatable | Purpose::Call => {}
        }
        let eighths = match purpose {
            Purpose::Connection => 6,
            Purpose::Reader | Purpose::Repeatable => 7,
            Purpose::Call => 8,
        };
        let add = |used: usize| Some(used + bytes).filter(|used| *used <= self.bytes_max / 8 * eighths);
        if self.used_bytes.try_update(Relaxed, Relaxed, add).is_ok() {
            return Ok(self.charged(bytes));
        }
        self.refused.fetch_add(1, Relaxed);
        if self.complaints.is_due() {
            tracing::warn!(bytes_max = self.bytes_max, "clients are refused: --connection-memory is full");
        }
        Err(no_room("the clients of this node fill its --connection-memory: use another node"))
    }

    /// Values and queues alone can keep the pressure high. So a few connections and answers still pass, and can drain them.
    fn admits_more(&self, pressure: Pressure) -> bool {
        pressure == Pressure::None
            || self.used_bytes() <= PRESSED_BYTES_MAX
            || pressure == Pressure::High && self.passes.take(Instant::now()).is_some()
    }

    /// Charges memory that the node cannot refuse any more, also beyond the limit.
    pub(crate) fn force(self: &Arc<Self>, bytes: usize) -> Charge {
        self.used_bytes.fetch_add(bytes, Relaxed);
        self.charged(bytes)
    }

    /// Counts a response until its transport has sent it.
    pub(crate) fn charge_answer(self: &Arc<Self>, purpose: Purpose, answer: Bytes) -> Result<Bytes, Refusal> {
        if answer.len() <= UNCHARGED_BYTES_MAX {
            return Ok(answer);
        }
        let charge = self.charge(purpose, answer.len())?;
        Ok(keep_with(answer, charge))
    }

    fn charged(self: &Arc<Self>, bytes: usize) -> Charge {
        // Small requests can cause many large answers before the next byte of traffic.
        if bytes > SMALL_BYTES_MAX {
            note_transfer(bytes);
        }
        Charge { memory: self.clone(), bytes }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// The number of charges that did not fit.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }
}

impl Charge {
    /// Returns a part of the charge early.
    pub(crate) fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.memory.used_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lasting_pressure_admits_one_connection_at_a_time() {
        let memory = ClientMemory::new(usize::MAX);
        let _crowd = memory.force(PRESSED_BYTES_MAX + 1);
        for _ in 0..2 {
            let pressures = [Pressure::Critical, Pressure::High, Pressure::High, Pressure::None];
            assert_eq!(pressures.map(|pressure| memory.admits_more(pressure)), [false, true, false, true]);
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
        }
    }

    #[test]
    fn connections_leave_room_for_readers_and_readers_for_calls() {
        let memory = ClientMemory::new(800);
        let fill = |purpose| std::iter::from_fn(|| memory.charge(purpose, 10).ok()).collect::<Vec<_>>();
        let charges = [Purpose::Connection, Purpose::Reader, Purpose::Call].map(fill);
        assert_eq!(charges.each_ref().map(Vec::len), [60, 10, 10]);
        drop(charges);
        assert_eq!((memory.used_bytes(), memory.refused()), (0, 3));
    }
}
