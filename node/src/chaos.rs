//! Lets `broky chaos` aim its faults at the calls of the user's program.
//!
//! The node reports each [`CallEvent`] to the harness, and waits for its [`CallVerdict`]. So all decisions are in one place, and
//! survive the death of a node. An event is one byte, and so is a verdict. Verdicts come in the order of their events.

use std::collections::VecDeque;
use std::fmt;
use std::io::Write;
use std::sync::{Mutex, PoisonError};

use tokio::sync::oneshot;

/// The text of a call that a fault ends.
pub(crate) const TIMED_OUT: &str = "broky chaos lets this call time out; it may have taken effect";

/// A moment in a call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum CallEvent {
    /// A single push, enqueue or request has arrived. A fault lets it time out without effect.
    Write,
    /// That call has succeeded. A fault lets it time out all the same.
    Stored,
    /// A numbered take has got jobs. A fault lets it time out.
    Taken,
    /// An acknowledgement has arrived. A fault returns its job to the group instead.
    Ack,
    /// A settlement with an acknowledgement has passed, and the worker does not know that yet.
    Acked,
    /// A push or an enqueue of any kind has arrived. The node does not wait for the verdict.
    Traffic,
    /// A worker gets a job that was delivered before. The node does not wait for the verdict.
    Redelivery,
}

/// The decision of the harness about an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum CallVerdict {
    /// The call continues as usual.
    Pass,
    /// The fault of the event hits the call.
    Fault,
}

/// A node's link to its harness.
pub struct Harness(Mutex<Link>);

struct Link {
    events: Box<dyn Write + Send>,
    /// One for each event without a verdict, oldest first.
    waiting: VecDeque<oneshot::Sender<bool>>,
}

impl CallEvent {
    /// `None` for a byte that is no event.
    #[must_use]
    pub fn of(byte: u8) -> Option<Self> {
        let all = [Self::Write, Self::Stored, Self::Taken, Self::Ack, Self::Acked, Self::Traffic, Self::Redelivery];
        all.into_iter().find(|event| *event as u8 == byte)
    }
}

impl Harness {
    /// The harness reads `events`. Pass its answers to [`Harness::handle_verdict`].
    #[must_use]
    pub fn new(events: impl Write + Send + 'static) -> Self {
        Self(Mutex::new(Link { events: Box::new(events), waiting: VecDeque::new() }))
    }

    /// Takes the verdict on the oldest event.
    pub fn handle_verdict(&self, byte: u8) {
        let asker = self.0.lock().unwrap_or_else(PoisonError::into_inner).waiting.pop_front();
        // The call may have ended meanwhile.
        let _ = asker.map(|asker| asker.send(byte == CallVerdict::Fault as u8));
    }

    /// Reports an event. Returns whether its fault hits the call.
    pub(crate) async fn is_fault(&self, event: CallEvent) -> bool {
        self.send(event).await.unwrap_or(false)
    }

    /// Reports an event that has no fault.
    pub(crate) fn note(&self, event: CallEvent) {
        drop(self.send(event));
    }

    fn send(&self, event: CallEvent) -> oneshot::Receiver<bool> {
        let (asker, verdict) = oneshot::channel();
        let mut link = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The write fails when the harness has ended. The node then stops.
        if link.events.write_all(&[event as u8]).and_then(|()| link.events.flush()).is_ok() {
            link.waiting.push_back(asker);
        }
        verdict
    }
}

impl fmt::Debug for Harness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Harness")
    }
}
