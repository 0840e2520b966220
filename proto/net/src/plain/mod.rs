//! The *plain framing*: broky's own frames on TCP or TLS, for its own clients and between nodes.
//!
//! It carries the same calls as gRPC, with the same headers and messages. It is cheaper than HTTP/2 for small messages,
//! because a sender appends to one buffer, and the caller decides when that buffer is written.
//!
//! - `frame` and `head` parse the bytes.
//! - [`Wire`] queues and writes frames. [`Link`] reads them, and keeps the connection alive. Nodes use these two directly.
//! - `calls` and `stream` add calls with flow control, for [`Caller`] and [`Server`].
//! - `opening` agrees on the framing, or falls back to HTTP/2 on the same connection.
//!
//! Windows, keep-alive and received bodies are those of [`crate::http2`]. `docs/internals/plain-framing.md` has the format.

mod calls;
mod client;
mod frame;
mod head;
mod link;
mod opening;
#[cfg(feature = "node")]
mod server;
mod stream;
#[cfg(test)]
#[cfg(feature = "node")]
mod tests;
mod wire;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

pub use self::client::{Caller, connect};
pub use self::frame::{Fault, Frame, Kind};
pub use self::link::Link;
pub use self::opening::{Agreed, OFFER_BYTES, Resumed, is_start_of_offer, offer};
#[cfg(feature = "node")]
pub use self::server::{Server, respond};
pub(crate) use self::stream::Inflow;
pub use self::stream::{Outflow, send_body};
pub use self::wire::Wire;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Clones the waker only if `slot` does not wake this task already.
fn store_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

fn wake(slot: &Option<Waker>) {
    slot.iter().for_each(Waker::wake_by_ref);
}
