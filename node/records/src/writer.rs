//! Pushes the records of one owner, one request at a time.
//!
//! A request that fails is repeated, which is safe because a record only replaces the earlier value of its key. Each request
//! names the owner's epoch, so a deposed owner commits nothing.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, ProducerId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{Message, OutcomeKind, PushRequest, PushResponse};
use bytes::Bytes;
use prost::Message as _;

use crate::contract::{Action, Route};

/// The number of the field `messages` in a `PushRequest`.
const MESSAGES_FIELD: u32 = 1;

/// The uncommitted records of one owner.
pub struct Writer<Ticket> {
    epoch: Epoch,
    /// The fields of the next request, besides its messages. `None` without a producer id.
    numbering: Option<Box<PushRequest>>,
    requests: VecDeque<Request>,
    /// The push of the first request, while it waits for its outcome.
    pushed: Option<Ticket>,
    backoff: Backoff,
}

struct Request {
    /// The encoded messages.
    records: Bytes,
    count: u64,
}

/// The pauses between the attempts of a push. Each one is twice as long as the one before.
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// The pause after the latest failure. Zero after a success.
    pause: Duration,
    retry_at: Timestamp,
}

impl<Ticket: Copy + Eq> Writer<Ticket> {
    /// Creates the writer of an owner whose worker leads the records' vbucket in `epoch`.
    #[must_use]
    pub fn new(epoch: Epoch, backoff: Backoff) -> Self {
        Self { epoch, numbering: None, requests: VecDeque::new(), pushed: None, backoff }
    }

    /// Numbers the records, so that the shard stores none after one that it has rejected, even within a request. That costs
    /// an entry in the vbucket's table of producers.
    #[must_use]
    pub fn numbered(self, producer: ProducerId) -> Self {
        let numbering = PushRequest { producer_id: producer.0, sequence: 1, ..PushRequest::default() };
        Self { numbering: Some(Box::new(numbering)), ..self }
    }

    /// Whether all records are committed.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether the present records have failed exactly once, if the pauses grow.
    #[must_use]
    pub fn is_first_failure(&self) -> bool {
        self.backoff.pause == self.backoff.min
    }

    /// Queues records in new requests. A request has at most `bytes_max`, unless it has only one record.
    pub fn add(&mut self, records: impl IntoIterator<Item = Message>, bytes_max: usize) {
        let mut records = records.into_iter().map(|record| (record.encoded_len(), record)).peekable();
        while let Some(first) = records.next() {
            let mut bytes = first.0;
            let mut request = vec![first];
            while let Some(next) = records.next_if(|(len, _)| bytes + len <= bytes_max) {
                bytes += next.0;
                request.push(next);
            }
            let heads: usize = request.iter().map(|(len, _)| 1 + prost::length_delimiter_len(*len)).sum();
            let mut encoded = Vec::with_capacity(bytes + heads);
            for (_, record) in &request {
                prost::encoding::message::encode(MESSAGES_FIELD, record, &mut encoded);
            }
            self.requests.push_back(Request { records: encoded.into(), count: request.len() as u64 });
        }
    }

    /// The push of the next request, if one is due. `is_limited` is as in [`Route::InEpoch`].
    pub fn next_push(
        &mut self,
        now: Timestamp,
        is_limited: bool,
        ticket: impl FnOnce() -> Ticket,
    ) -> Option<Action<Ticket>> {
        if self.pushed.is_some() || self.next_timeout(now).is_some() {
            return None;
        }
        let records = &self.requests.front()?.records;
        let request = match &self.numbering {
            Some(numbering) => [&records[..], &numbering.encode_to_vec()].concat().into(),
            None => records.clone(),
        };
        let ticket = *self.pushed.insert(ticket());
        Some(Action::Push(ticket, Route::InEpoch { epoch: self.epoch, is_limited }, request))
    }

    /// The end of the pause after a failure. `None` when no pause delays the next push.
    #[must_use]
    pub fn next_timeout(&self, now: Timestamp) -> Option<Timestamp> {
        self.backoff.until(now)
    }

    /// Handles the outcome of a push. `None` when the push is not this writer's. After an error, the writer repeats the request.
    pub fn handle_pushed(
        &mut self,
        now: Timestamp,
        ticket: Ticket,
        outcome: &Result<PushResponse, Refusal>,
    ) -> Option<Result<(), Refusal>> {
        self.pushed.take_if(|pushed| *pushed == ticket)?;
        if let Err(refusal) = check_committed(outcome) {
            self.backoff.fail(now);
            if let Some(numbering) = &mut self.numbering {
                numbering.producer_epoch = numbering.producer_epoch.saturating_add(1);
            }
            return Some(Err(refusal));
        }
        let Some(committed) = self.requests.pop_front() else { unreachable!("a push has no request") };
        if let Some(numbering) = &mut self.numbering {
            numbering.sequence += committed.count;
        }
        if self.is_idle() {
            self.backoff.reset();
        }
        Some(Ok(()))
    }
}

impl Backoff {
    /// Pauses from `min` up to `max`.
    #[must_use]
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, pause: Duration::ZERO, retry_at: Timestamp::default() }
    }

    /// Begins the next pause.
    pub fn fail(&mut self, now: Timestamp) {
        self.pause = (self.pause * 2).clamp(self.min, self.max);
        self.retry_at = now.plus(self.pause);
    }

    /// Lets the next failure begin with the shortest pause.
    pub fn reset(&mut self) {
        *self = Self::new(self.min, self.max);
    }

    /// The end of the pause. `None` when it is over.
    #[must_use]
    pub fn until(&self, now: Timestamp) -> Option<Timestamp> {
        Some(self.retry_at).filter(|at| now < *at)
    }
}

/// Checks that all messages of a push are committed.
///
/// # Errors
/// The reason why the first other message is not.
pub fn check_committed(outcome: &Result<PushResponse, Refusal>) -> Result<(), Refusal> {
    let response = outcome.as_ref().map_err(Refusal::clone)?;
    let failed = response.outcomes.iter().find(|outcome| outcome.kind() != OutcomeKind::Committed);
    failed.map_or(Ok(()), |outcome| Err(Refusal::of_outcome(outcome)))
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::ErrorCode;

    use super::*;
    use crate::Partition;

    const PAUSE: Duration = Duration::from_millis(20);
    const START: Timestamp = Timestamp(1);

    fn writer_with(sizes: &[usize], bytes_max: usize) -> Writer<u8> {
        let mut partition = Partition::new("p".to_owned());
        let mut writer = Writer::new(Epoch(4), Backoff::new(PAUSE, 3 * PAUSE));
        let records = sizes.iter().enumerate().map(|(name, bytes)| partition.record(name, vec![1; *bytes].into()));
        writer.add(records, bytes_max);
        writer
    }

    fn push(writer: &mut Writer<u8>, now: Timestamp) -> Option<PushRequest> {
        let Action::Push(_, route, request) = writer.next_push(now, false, || 1)? else { panic!("no push") };
        assert_eq!(route, Route::InEpoch { epoch: Epoch(4), is_limited: false });
        Some(PushRequest::decode(request).unwrap())
    }

    fn commit(writer: &mut Writer<u8>) {
        assert_eq!(writer.handle_pushed(START, 1, &Ok(PushResponse::default())), Some(Ok(())));
    }

    fn fail(writer: &mut Writer<u8>, now: Timestamp) {
        assert!(writer.handle_pushed(now, 1, &Err(Refusal::new(ErrorCode::NotReady, ""))).unwrap().is_err());
    }

    #[test]
    fn large_batch_becomes_several_requests_that_go_one_at_a_time() {
        let mut writer = writer_with(&[600, 2_000, 10, 0], 1_000);
        for expected in [&["p/0"][..], &["p/1"], &["p/2", "p/3"]] {
            let messages = push(&mut writer, START).unwrap().messages;
            assert_eq!(messages.iter().map(|message| message.key.clone()).collect::<Vec<_>>(), expected);
            assert!(messages.iter().all(|message| message.retain && message.key_partition == "p"));
            assert_eq!(push(&mut writer, START), None);
            assert_eq!(writer.handle_pushed(START, 2, &Ok(PushResponse::default())), None);
            commit(&mut writer);
        }
        assert!(writer.is_idle());
    }

    #[test]
    fn failed_request_is_repeated_after_growing_pauses() {
        let mut writer = writer_with(&[1], 1_000);
        let mut now = START;
        let first = push(&mut writer, now);
        for pause in [PAUSE, 2 * PAUSE, 3 * PAUSE, 3 * PAUSE] {
            fail(&mut writer, now);
            assert_eq!(writer.is_first_failure(), pause == PAUSE);
            assert_eq!(push(&mut writer, now), None);
            assert_eq!(writer.next_timeout(now), Some(now.plus(pause)));
            now = now.plus(pause);
            assert_eq!(push(&mut writer, now), first);
        }
    }

    #[test]
    fn numbered_writer_repeats_its_sequence_in_a_new_producer_epoch() {
        let mut writer = writer_with(&[1, 1, 2_000], 1_000).numbered(ProducerId(9));
        let numbers = |request: PushRequest| (request.producer_id, request.producer_epoch, request.sequence);
        assert_eq!(push(&mut writer, START).map(numbers), Some((9, 0, 1)));
        commit(&mut writer);
        assert_eq!(push(&mut writer, START).map(numbers), Some((9, 0, 3)));
        fail(&mut writer, START);
        assert_eq!(push(&mut writer, START.plus(PAUSE)).map(numbers), Some((9, 1, 3)));
    }
}
