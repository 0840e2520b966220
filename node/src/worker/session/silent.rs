//! Keeps the responses to silent pushes, so that several of them need one write.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use broky_proto::v1::{OutcomeKind, PushResponse};
use tokio::time::{Sleep, sleep};

/// The longest wait of a response. It is well below the times after which a client suspects its node.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The one response that a push stream keeps, and the timer that ends its wait. It answers a series of equal requests.
///
/// Each response gets a new timer. A timer stays with the thread that has made it, and would keep waking that thread after
/// the worker has moved.
#[derive(Default)]
pub(super) struct Kept(Option<(PushResponse, Pin<Box<Sleep>>)>);

impl Kept {
    /// Takes the response to the next request. Passes the responses that cannot wait to `respond`, in order.
    #[inline]
    pub(super) fn take(&mut self, response: PushResponse, is_silent: bool, respond: &mut impl FnMut(PushResponse)) {
        let is_stored = || response.outcomes.iter().all(|outcome| outcome.kind() == OutcomeKind::Committed);
        if !is_silent || !response.positions.is_empty() || !is_stored() {
            self.release(respond);
            return respond(response);
        }
        if let Some((kept, _)) = self.0.as_mut().filter(|(kept, _)| runs(kept).eq(runs(&response))) {
            kept.repeats += 1;
            return;
        }
        self.release(respond);
        self.0 = Some((response, Box::pin(sleep(WAIT_MAX))));
    }

    /// Releases the response when it is due. Otherwise that moment wakes the task.
    #[inline]
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, respond: &mut impl FnMut(PushResponse)) {
        if self.0.as_mut().is_some_and(|(_, timer)| timer.as_mut().poll(cx).is_ready()) {
            self.release(respond);
        }
    }

    pub(super) fn release(&mut self, respond: &mut impl FnMut(PushResponse)) {
        self.0.take().into_iter().for_each(|(response, _)| respond(response));
    }
}

/// The fields in which the outcomes of stored messages can differ.
fn runs(response: &PushResponse) -> impl Iterator<Item = (u32, bool)> {
    response.outcomes.iter().map(|outcome| (outcome.count, outcome.duplicate))
}
