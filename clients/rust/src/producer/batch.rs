//! A batch: messages that a producer sends in one request, with their encoded bytes and their outcomes.

use std::ops::Range;
use std::sync::Arc;

use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{ProducerEpoch, Sequence, Token};
use broky_proto::wire::scan_push;
use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::error::PushError;
use super::numbering::Numbering;
use super::options::ProducerOptions;
use super::ticket::{Outcomes, Settled};
use crate::encode::{Encoder, OPTIONS_BYTES_MAX, Options, clear_silent, finish_request, set_epoch};

/// Maximum number of buffers that the producer keeps for later batches.
const SPARE_MAX: usize = 8;
/// A batch whose only message has at most this size gets a buffer of just that size. So a producer under a light load
/// has no large buffer, although its silent requests stay unsettled for long.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// A pool of empty buffers. A settled batch returns its buffer, and a new batch reuses it. Reuse saves an allocation,
/// and the memory is usually still in the CPU cache.
#[derive(Default, Debug)]
pub(crate) struct Spare(Vec<Vec<u8>>);

impl Spare {
    /// Returns an empty buffer with capacity for a batch of `batch_bytes_max`.
    fn take(&mut self, batch_bytes_max: usize) -> Vec<u8> {
        self.0.pop().unwrap_or_else(|| buffer_for(batch_bytes_max))
    }

    fn give(&mut self, mut buffer: Vec<u8>, batch_bytes_max: usize) {
        // Drop a buffer that has grown for one large message. Such a buffer would waste memory on small batches.
        if self.0.len() < SPARE_MAX && buffer.capacity() <= 2 * (PREFIX_LEN + batch_bytes_max + OPTIONS_BYTES_MAX) {
            buffer.clear();
            self.0.push(buffer);
        }
    }
}

#[derive(Debug)]
enum Body {
    /// The batch was never sent. The buffer holds space for the gRPC prefix, then the encoded messages.
    Open(Vec<u8>),
    /// The whole request with its gRPC prefix. A retry changes only its producer epoch.
    Framed(Bytes),
    /// Every message of the batch has an outcome, so the batch has released its bytes.
    Gone,
}

/// Messages that are sent in one request.
#[derive(Debug)]
pub(crate) struct Batch {
    body: Body,
    /// Sequence number of the first message in the batch. `None` until the batch is sent for the first time.
    sequence: Option<Sequence>,
    pub(super) messages: u32,
    /// The indexes of the messages in the latest request.
    pub(super) part: Range<u32>,
    /// Whether a request has contained only a part of the batch. From then on, each request begins at the first message
    /// without an outcome, so that no failed message is resent.
    is_split: bool,
    /// Whether the first request is silent. A retry never is.
    pub(super) is_silent: bool,
    /// Messages without an outcome.
    pub(super) unsettled: u32,
    /// Bytes that the batch counts against `ProducerOptions::in_flight_bytes_max`.
    pub(super) charge: usize,
    pub(super) deadline: Instant,
    pub(super) outcomes: Arc<Outcomes>,
    /// Whether the broker may already have stored messages of the batch. True after an attempt ended without an answer,
    /// or with an unknown outcome.
    pub(super) is_in_doubt: bool,
    /// The error of the batch's latest rejection. If the producer stops retrying and the messages are certainly not
    /// stored, they fail with this error.
    ///
    /// A retryable `OUT_OF_SEQUENCE` only means that the node rejected an earlier message. In that case, this field
    /// holds the error of the earlier message.
    pub(super) refusal: Option<PushError>,
}

impl Batch {
    /// Creates a batch with room for its first message.
    #[inline]
    pub(super) fn new(first: &Encoder<'_>, spare: &mut Spare, batch_bytes_max: usize, deadline: Instant) -> Self {
        let len = first.field_len();
        let mut buffer = if len <= SMALL_BYTES_MAX { buffer_for(len) } else { spare.take(batch_bytes_max) };
        buffer.extend_from_slice(&[0; PREFIX_LEN]);
        Self {
            body: Body::Open(buffer),
            sequence: None,
            messages: 0,
            part: 0..0,
            is_split: false,
            is_silent: false,
            unsettled: 0,
            charge: 0,
            deadline,
            outcomes: Arc::default(),
            is_in_doubt: false,
            refusal: None,
        }
    }

    /// Appends a message to the batch. Returns the index of the message in the batch.
    ///
    /// # Panics
    /// When the batch was sent already.
    #[inline]
    pub(super) fn append(&mut self, message: &Encoder<'_>) -> u32 {
        let Body::Open(buffer) = &mut self.body else { panic!("only a batch that was never sent grows") };
        message.append(buffer);
        let index = self.messages;
        self.messages += 1;
        self.unsettled += 1;
        self.charge += message.field_len();
        index
    }

    /// Whether the batch is one message in a small buffer.
    #[inline]
    pub(super) fn is_small(&self) -> bool {
        self.messages == 1 && self.charge <= SMALL_BYTES_MAX
    }

    /// Moves a small batch into a buffer with room for further messages.
    #[cold]
    pub(super) fn enlarge(&mut self, spare: &mut Spare, batch_bytes_max: usize) {
        let Body::Open(buffer) = &mut self.body else { panic!("only a batch that was never sent grows") };
        let small = std::mem::replace(buffer, spare.take(batch_bytes_max));
        buffer.extend_from_slice(&small);
    }

    pub(super) fn was_sent(&self) -> bool {
        !matches!(self.body, Body::Open(_))
    }

    /// Returns the request with its gRPC prefix, for an attempt in this producer epoch. The first call assigns the
    /// batch's sequences. With `messages_max`, the request has at most that many messages, from the first unsettled one.
    ///
    /// # Panics
    /// When the batch is settled: there is nothing to send.
    pub(super) fn request(
        &mut self,
        epoch: ProducerEpoch,
        numbering: &mut Numbering,
        options: &ProducerOptions,
        messages_max: Option<u32>,
    ) -> Bytes {
        let sequence = *self.sequence.get_or_insert_with(|| numbering.take(self.messages));
        let ProducerOptions { acks, want_positions, .. } = *options;
        let is_silent = self.is_silent && !self.was_sent();
        let options = Options { acks, producer: numbering.producer(), sequence, want_positions, is_silent, epoch };
        let first = if self.is_split || messages_max.is_some() { self.outcomes.first_unsettled() } else { 0 };
        self.part = first..first.saturating_add(messages_max.unwrap_or(u32::MAX)).min(self.messages);
        let whole = self.whole_request(options);
        if self.part_messages() == self.messages {
            return whole;
        }
        self.is_split = true;
        let messages = whole.get(PREFIX_LEN..).unwrap_or_default();
        let rest = skip_messages(messages, first);
        let bytes = rest.len() - skip_messages(rest, self.part_messages()).len();
        let mut buffer = buffer_for(bytes);
        buffer.extend_from_slice(&[0; PREFIX_LEN]);
        buffer.extend_from_slice(rest.split_at(bytes).0);
        finish_request(buffer, Options { sequence: Sequence(sequence.0 + u64::from(first)), ..options })
    }

    /// The number of messages in the latest request.
    pub(super) fn part_messages(&self) -> u32 {
        self.part.end - self.part.start
    }

    fn whole_request(&mut self, options: Options) -> Bytes {
        let framed = match std::mem::replace(&mut self.body, Body::Gone) {
            Body::Open(buffer) => finish_request(buffer, options),
            Body::Framed(framed) => {
                // Write the new epoch into the encoded request. If the transport still holds these bytes from the
                // previous attempt, work on a copy, so that the previous attempt keeps its epoch.
                let mut again = framed.try_into_mut().unwrap_or_else(|framed| BytesMut::from(&framed[..]));
                set_epoch(&mut again, options.epoch);
                if self.is_silent {
                    clear_silent(&mut again);
                }
                again.freeze()
            }
            Body::Gone => panic!("a settled batch is not sent"),
        };
        self.body = Body::Framed(framed.clone());
        framed
    }

    /// The tokens of the messages without an outcome. A token is the hash that selects the vbucket.
    pub(super) fn unsettled_tokens(&self) -> Vec<Token> {
        let framed: &[u8] = match &self.body {
            Body::Open(buffer) => buffer,
            Body::Framed(framed) => framed,
            Body::Gone => return Vec::new(),
        };
        let Ok(push) = scan_push(framed.get(PREFIX_LEN..).unwrap_or_default(), usize::MAX) else { return Vec::new() };
        let unsettled = push.entries.iter().filter(|entry| !self.outcomes.is_settled(entry.index));
        unsettled.map(|entry| entry.token).collect()
    }

    /// Whether every message has an outcome, so that the batch is not resent.
    pub(super) fn is_done(&self) -> bool {
        self.unsettled == 0
    }

    /// Settles the `count` messages from index `first` on, except messages that already have an outcome. Returns the
    /// number of newly settled messages.
    pub(super) fn settle_run(&mut self, first: u32, count: u32, outcome: &Settled) -> u32 {
        if count == self.messages && self.unsettled == self.messages {
            return self.settle_rest(outcome.clone());
        }
        let settled = self.outcomes.settle(first, count, self.messages, outcome);
        self.unsettled -= settled;
        settled
    }

    /// Settles every message without an outcome. Returns the number of newly settled messages.
    pub(super) fn settle_rest(&mut self, outcome: Settled) -> u32 {
        self.outcomes.settle_rest(outcome);
        std::mem::take(&mut self.unsettled)
    }

    /// Releases the batch's memory if every message has an outcome. Returns the number of bytes that no longer count as
    /// in flight.
    pub(super) fn release_if_done(&mut self, spare: &mut Spare, batch_bytes_max: usize) -> usize {
        if !self.is_done() {
            return 0;
        }
        match std::mem::replace(&mut self.body, Body::Gone) {
            Body::Open(_) | Body::Framed(_) if self.is_small() => {}
            Body::Open(buffer) => spare.give(buffer, batch_bytes_max),
            // Reuse the buffer unless the transport still holds a reference to it, which can happen after a broken
            // stream.
            Body::Framed(framed) => {
                if let Ok(mut buffer) = framed.try_into_mut() {
                    // Clear the buffer first, so that its conversion to a vector copies no content.
                    buffer.clear();
                    spare.give(buffer.into(), batch_bytes_max);
                }
            }
            Body::Gone => {}
        }
        std::mem::take(&mut self.charge)
    }
}

/// An empty buffer for a request with this many bytes of messages.
fn buffer_for(bytes: usize) -> Vec<u8> {
    Vec::with_capacity(PREFIX_LEN + bytes + OPTIONS_BYTES_MAX)
}

/// Returns the bytes of a request after its first `count` messages.
#[expect(clippy::expect_used, reason = "this client has encoded the messages")]
fn skip_messages(mut request: &[u8], count: u32) -> &[u8] {
    for _ in 0..count {
        // A message is a tag of one byte, a length, and its content.
        request = request.split_at(1).1;
        let length = prost::decode_length_delimiter(&mut request).expect("a message has a length");
        request = request.split_at(length).1;
    }
    request
}
