//! Bounds the large requests that the node holds after their arrival, and the large responses that it cannot reject.
//!
//! Requests count together with the partly received ones ([`super::Arrival`]). While that total is at its limit, the node
//! rejects further large requests. A request may exceed the limit by its own size, so even the largest one is served.
//!
//! A client decides how long its responses stay, so these count as the memory of connections. They keep no push of others out.

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;

use super::Session;
use crate::facts::shortages::{Cause, Shortages};
use crate::memory::clients::{Charge, SMALL_BYTES_MAX, keep_with};
use crate::memory::process::Reservation;
use crate::worker::request_bytes::RequestBytes;

/// Bytes that count until this value is dropped.
#[derive(Default)]
pub(crate) struct Held {
    request: Option<(RequestBytes, usize)>,
    charge: Option<Charge>,
    _reservation: Reservation,
}

impl Session {
    /// Admits a request that takes this much memory.
    pub(crate) fn hold(&self, bytes: usize) -> Result<Held, Refusal> {
        Held::check_room(&self.worker.clients.incomplete, bytes, &self.worker.facts.shortages)?;
        Ok(Held::new(&self.worker.clients.incomplete, bytes, Reservation::new(bytes)?))
    }

    /// Counts memory that the node cannot reject any more.
    pub(crate) fn count(&self, bytes: usize) -> Held {
        let charge = (bytes > SMALL_BYTES_MAX).then(|| self.worker.clients.memory.force(bytes));
        Held { request: None, charge, _reservation: Reservation::default() }
    }

    /// Counts these bytes until their last slice is dropped.
    pub(crate) fn counted(&self, bytes: Bytes) -> Bytes {
        self.count(bytes.len()).attach(bytes)
    }
}

impl Held {
    /// Checks that a request may cause the node to hold this much memory.
    pub(in crate::worker) fn check_room(
        total: &RequestBytes,
        bytes: usize,
        shortages: &Shortages,
    ) -> Result<(), Refusal> {
        if bytes <= SMALL_BYTES_MAX || total.may_read() {
            return Ok(());
        }
        shortages.note(Cause::Overload);
        Err(Refusal::new(ErrorCode::Overloaded, "too many large requests are in progress at once"))
    }

    pub(in crate::worker) fn new(total: &RequestBytes, bytes: usize, reservation: Reservation) -> Self {
        if bytes <= SMALL_BYTES_MAX {
            return Self { request: None, charge: None, _reservation: reservation };
        }
        total.resize(0, bytes);
        Self { request: Some((total.clone(), bytes)), charge: None, _reservation: reservation }
    }

    pub(super) fn attach(self, bytes: Bytes) -> Bytes {
        let is_counted = self.request.is_some() || self.charge.is_some();
        if is_counted { keep_with(bytes, self) } else { bytes }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some((total, bytes)) = &self.request {
            total.resize(*bytes, 0);
        }
    }
}
