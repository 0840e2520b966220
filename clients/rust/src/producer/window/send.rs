//! Decides which request a window sends next, and in which producer epoch.

use std::time::Duration;

use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::ProducerEpoch;
use bytes::Bytes;

use super::{EpochState, NO_BATCH, Phase, Window};
use crate::producer::batch::Batch;
use crate::producer::numbering::Numbering;

/// With a longer round trip, a window sends one more unanswered request for each further millisecond. Otherwise a
/// message would wait for the round trip of the previous one.
const NEAR: Duration = Duration::from_millis(2);
const DISTANT_REQUESTS_MAX: usize = 128;

impl Window {
    /// Whether [`Window::next_request`] returns a request.
    #[inline]
    pub(crate) fn has_request(&self) -> bool {
        self.has_batch() || self.needs_answers()
    }

    /// Whether one small message is all that the window has not sent.
    pub(crate) fn has_lone_message(&self) -> bool {
        self.next == self.end() && self.open.as_ref().is_some_and(Batch::is_small)
    }

    /// Whether the node may keep the answer to the latest request.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent.is_last()
    }

    /// Whether the window waits for answers that the node may keep.
    #[inline]
    fn needs_answers(&self) -> bool {
        self.silent.is_last() && (self.silent.is_hurried || self.phase != Phase::Sending || self.epoch.must_raise)
    }

    #[inline]
    fn has_batch(&self) -> bool {
        match self.phase {
            Phase::Disconnected | Phase::Holding | Phase::Draining => false,
            Phase::Probing | Phase::Sending if self.held_from.is_some_and(|held| self.next >= held) => false,
            Phase::Probing if !self.awaiting.is_empty() => false,
            Phase::Probing | Phase::Sending if self.epoch.must_raise && !self.awaiting.is_empty() => false,
            Phase::Probing | Phase::Sending => self.next < self.end() || self.is_open_due(),
        }
    }

    /// Returns the next request to send, with its gRPC prefix. Send the requests in the order in which this method
    /// returns them.
    pub(crate) fn next_request(&mut self, numbering: &mut Numbering) -> Option<Bytes> {
        if !self.has_batch() {
            return self.needs_answers().then(|| {
                self.note_sent(NO_BATCH, false, 0);
                Bytes::from_static(&[0; PREFIX_LEN])
            });
        }
        if self.next == self.end() {
            self.close_open();
        }
        let at = self.place(self.next)?;
        let epoch = self.epoch.for_next_request(numbering);
        let messages_max = self.throttle.messages_max().filter(|_| self.phase == Phase::Probing);
        let batch = self.queue.get_mut(at)?;
        let is_silent = self.phase == Phase::Sending && !batch.was_sent() && self.silent.allows(batch, &self.options);
        batch.is_silent |= is_silent;
        let request = batch.request(epoch, numbering, &self.options, messages_max);
        let messages = batch.messages;
        self.next += 1;
        self.note_sent(self.next - 1, is_silent, messages);
        self.skip_settled();
        Some(request)
    }

    fn note_sent(&mut self, number: u64, is_silent: bool, messages: u32) {
        self.awaiting.push_back(number);
        self.silent.handle_request(is_silent, messages);
        self.silent.is_hurried &= self.next < self.mark();
    }

    /// Records the time in which the node has answered a request that had no other request before it.
    pub fn note_round_trip(&mut self, took: Duration) {
        // The first answer of a stream may be slow for other reasons. With more requests in flight, no later answer
        // would correct that.
        let Some(before) = self.round_trip.replace(took) else { return self.set_distance(Duration::ZERO) };
        self.round_trip = Some(before.min(took));
        self.set_distance(before.min(took));
    }

    fn set_distance(&mut self, round_trip: Duration) {
        let distant = usize::try_from(round_trip.saturating_sub(NEAR).as_millis()).unwrap_or(usize::MAX);
        self.unanswered_requests_max = self.options.unanswered_requests_max.max(distant.min(DISTANT_REQUESTS_MAX));
    }

    /// Zero before the first answer.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    fn is_open_due(&self) -> bool {
        self.open.is_some() && (self.is_urgent || self.silent.prompt_requests() < self.unanswered_requests_max)
    }
}

impl EpochState {
    /// Returns the epoch for the next request. First raises the epoch if that request needs a higher one.
    fn for_next_request(&mut self, numbering: &mut Numbering) -> ProducerEpoch {
        if std::mem::take(&mut self.must_raise) {
            self.latest = numbering.raise_epoch();
        }
        self.latest
    }
}
