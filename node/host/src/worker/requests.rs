//! The requests that wait for the outcomes of their messages.

use std::mem;

use broky_proto::forward;
use broky_proto::wire::Push;
use broky_shard::{Collector, Frame, PartOutcome};
use slab::Slab;

use super::{Answer, Runtime};

/// Identifies a request until the driver takes or abandons it. A later request may get the same id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestId(pub usize);

/// The requests of a worker's clients and owners. A complete one stays until the driver takes it.
pub struct Requests<Caller>(Slab<Request<Caller>>);

struct Request<Caller> {
    collector: Collector,
    /// `None` once the request is complete.
    caller: Option<Caller>,
    /// Whether the driver no longer wants the outcome.
    is_abandoned: bool,
    /// The size with which the request counts in [`Runtime::count_waiting`]. 0 when it no longer counts.
    counted_bytes: usize,
}

/// The requests that other nodes have forwarded to a worker.
pub(super) struct Forwarded<Peer>(Slab<ForwardedPart<Peer>>);

struct ForwardedPart<Peer> {
    /// The sender's number for the part. The answer repeats it.
    number: u64,
    collector: Collector,
    from: Peer,
}

impl<Caller> Requests<Caller> {
    /// The number of requests that wait for their outcome, or for the driver.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Removes a complete request, and returns its outcomes.
    ///
    /// # Errors
    /// The request's caller, while an outcome is missing.
    #[inline]
    pub fn take(&mut self, id: RequestId) -> Result<Collector, &mut Caller> {
        if self.get_mut(id).caller.is_none() {
            return Ok(self.0.remove(id.0).collector);
        }
        let Some(caller) = &mut self.get_mut(id).caller else { unreachable!("{id:?} is incomplete") };
        Err(caller)
    }

    /// The outcomes that a request has so far.
    #[must_use]
    pub fn outcomes(&self, id: RequestId) -> &Collector {
        let Some(request) = self.0.get(id.0) else { unreachable!("{id:?} was taken") };
        &request.collector
    }

    /// Drops the outcomes of a request. Its messages still go to their leaders.
    pub fn abandon(&mut self, id: RequestId) {
        self.get_mut(id).is_abandoned = true;
        let _ = self.take(id);
    }

    /// The callers of all incomplete requests.
    pub fn callers_mut(&mut self) -> impl Iterator<Item = &mut Caller> {
        self.0.iter_mut().filter_map(|(_, request)| request.caller.as_mut())
    }

    /// Registers a request that keeps `bytes` in memory. They count until the request is complete or [released](Self::release).
    #[inline]
    pub(super) fn begin(
        &mut self,
        runtime: &mut impl Runtime,
        push: &Push,
        bytes: usize,
        caller: Caller,
        answers: &mut Vec<Answer<Caller>>,
    ) -> RequestId {
        let collector = Collector::new(push);
        let is_complete = collector.is_complete();
        let counted_bytes = if bytes == 0 { 0 } else { bytes + size_of_val(push.entries.as_slice()) };
        runtime.count_waiting(0, counted_bytes);
        let request = Request { collector, caller: Some(caller), is_abandoned: false, counted_bytes };
        let id = RequestId(self.0.insert(request));
        // When the scan has rejected all messages, no outcome will arrive.
        if is_complete {
            self.complete(runtime, id, answers);
        }
        id
    }

    /// Stops counting a request, because this worker's shard has copied all its messages.
    #[inline]
    pub(super) fn release(&mut self, runtime: &mut impl Runtime, id: RequestId) {
        if let Some(request) = self.0.get_mut(id.0) {
            runtime.count_waiting(mem::take(&mut request.counted_bytes), 0);
        }
    }

    #[inline]
    pub(super) fn handle_outcome(
        &mut self,
        runtime: &mut impl Runtime,
        id: RequestId,
        outcome: PartOutcome,
        answers: &mut Vec<Answer<Caller>>,
    ) {
        if self.0.get_mut(id.0).is_some_and(|request| request.collector.take(outcome)) {
            self.complete(runtime, id, answers);
        }
    }

    #[inline]
    fn complete(&mut self, runtime: &mut impl Runtime, id: RequestId, answers: &mut Vec<Answer<Caller>>) {
        let request = self.get_mut(id);
        runtime.count_waiting(mem::take(&mut request.counted_bytes), 0);
        if let Some(caller) = request.caller.take() {
            answers.push(Answer { id, caller });
        }
        if request.is_abandoned {
            self.0.remove(id.0);
        }
    }

    #[inline]
    fn get_mut(&mut self, id: RequestId) -> &mut Request<Caller> {
        let Some(request) = self.0.get_mut(id.0) else { unreachable!("{id:?} was taken") };
        request
    }
}

impl<Caller> Default for Requests<Caller> {
    fn default() -> Self {
        Self(Slab::new())
    }
}

impl<Peer> Forwarded<Peer> {
    /// Registers a part, and returns its key.
    pub(super) fn begin(&mut self, number: u64, push: &Push, from: Peer) -> usize {
        self.0.insert(ForwardedPart { number, collector: Collector::new(push), from })
    }

    /// Adds an outcome. Returns the sender and its framed answer when the part is complete.
    pub(super) fn handle_outcome(&mut self, key: usize, outcome: PartOutcome) -> Option<(Peer, Frame)> {
        if !self.0.get_mut(key)?.collector.take(outcome) {
            return None;
        }
        let ForwardedPart { number, collector, from } = self.0.remove(key);
        let (head, body) = forward::encode_outcome(collector.into_part().into_forwarded(number));
        Some((from, Frame { head, body }))
    }
}

impl<Peer> Default for Forwarded<Peer> {
    fn default() -> Self {
        Self(Slab::new())
    }
}
