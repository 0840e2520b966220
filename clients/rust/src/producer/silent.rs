//! Decides which requests of a stream are *silent*: the node answers several of them at once, up to 100 ms later.
//!
//! A request is silent when no ticket waits for it, and the load is light. The window does not wait for the answer to a
//! silent request before it sends the next one. Under load, that wait makes the batches grow. So a request with several
//! messages is never silent, and neither is the one after it.
//!
//! Each other request releases the answers before it. When the producer needs them and has nothing to send, it sends an
//! empty request.

use std::collections::VecDeque;
use std::time::Duration;

use super::batch::Batch;
use super::options::ProducerOptions;

/// After this many silent requests in a row, the next one is answered at once. That limits the small requests of a burst.
const SERIES_MAX: u32 = 31;
/// With a shorter time-out, a late answer could count as a failure.
pub(crate) const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A silent request has at most this share of `in_flight_bytes_max`, so that kept answers rarely delay a push.
const SHARES: usize = 1_024;

/// The silent requests of one stream.
#[derive(Default, Debug)]
pub(super) struct Silent {
    /// For each unanswered request, oldest first: whether it is silent.
    unanswered: VecDeque<bool>,
    /// The number of these requests that are not silent.
    prompt: usize,
    /// The number of silent requests at the end of `unanswered`.
    series: u32,
    /// Whether the latest request had several messages.
    is_loaded: bool,
    /// Whether the producer waits for the outcomes of all messages so far.
    pub(super) is_hurried: bool,
}

impl Silent {
    /// Whether the first request of this batch may be silent.
    pub(super) fn allows(&self, batch: &Batch, options: &ProducerOptions) -> bool {
        let is_light = batch.is_small() && !self.is_loaded && self.series < SERIES_MAX;
        let has_room = batch.charge <= options.in_flight_bytes_max / SHARES;
        let has_time = options.delivery_timeout.min(options.silence_timeout) >= TIMEOUT_MIN;
        is_light && has_room && has_time && !self.is_hurried && !options.want_positions && !batch.outcomes.is_awaited()
    }

    pub(super) fn handle_request(&mut self, is_silent: bool, messages: u32) {
        self.unanswered.push_back(is_silent);
        self.prompt += usize::from(!is_silent);
        self.series = if is_silent { self.series + 1 } else { 0 };
        self.is_loaded = messages > 1;
    }

    pub(super) fn handle_answer(&mut self) {
        self.prompt -= usize::from(self.unanswered.pop_front() == Some(false));
        self.series = self.series.min(u32::try_from(self.unanswered.len()).unwrap_or(u32::MAX));
    }

    pub(super) fn handle_disconnect(&mut self) {
        *self = Self { is_hurried: self.is_hurried, ..Self::default() };
    }

    /// The number of unanswered requests that are not silent.
    #[inline]
    pub(super) fn prompt_requests(&self) -> usize {
        self.prompt
    }

    /// Whether the node may keep the answer to the latest request.
    #[inline]
    pub(super) fn is_last(&self) -> bool {
        self.series > 0
    }
}
