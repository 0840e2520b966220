//! Scans a `PushRequest` in place.

use std::sync::Arc;

use super::message::{Fields, Span};
use super::reader::{FIXED32, FIXED64, LEN, Reader, VARINT, WireError, expect_type};
use super::stored::TS_CLUSTER_LEN;
use super::terms::Terms;
use super::terms::fits_when_restored;
use crate::data_v1::Selection;
use crate::error::Refusal;
use crate::id::{Epoch, Numbered, ProducerEpoch, ProducerId, Sequence, Token, UserId};
use crate::limits::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, KEY_BYTES_MAX};
use crate::v1::{Acks, ErrorCode};

/// One valid message of a scanned request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Index of the message in its request.
    pub index: u32,
    /// The byte range of the message in the request.
    pub message: Span,
    /// The byte range of the key in the message.
    pub key: Span,
    /// The message's position on the token ring.
    pub token: Token,
    /// The checksum that the broker assigns.
    pub crc32: u32,
    /// Whether the message has a time to live or a delay, and so gets the time of the cluster clock.
    pub is_timed: bool,
}

impl Entry {
    /// The length of the message, plus that of the broker-assigned field that only timed messages get.
    #[inline]
    #[must_use]
    pub fn len_to_store(&self) -> usize {
        self.message.len as usize + usize::from(self.is_timed) * TS_CLUSTER_LEN
    }
}

/// One message of a scanned request that cannot be stored. The broker still stores the valid messages of the request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejected {
    /// Index of the message in its request.
    pub index: u32,
    /// The reason, as a stable code.
    pub code: ErrorCode,
    /// The reason, as text.
    pub reason: String,
}

/// A scanned `PushRequest`. Every message is in `entries` or in `rejected`, both ascending by index.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Push {
    /// Messages that can be stored.
    pub entries: Vec<Entry>,
    /// The required leader epoch for each message in `entries`. A shard stores the message only if it leads the vbucket
    /// in this epoch. An empty list disables this check.
    pub epochs: Vec<Epoch>,
    /// Messages that cannot be stored.
    pub rejected: Vec<Rejected>,
    /// How far a message must be replicated before the broker acknowledges it.
    pub acks: Acks,
    /// The producer. Zero when the messages are not deduplicated.
    pub producer: ProducerId,
    /// Sequence of the first message.
    pub sequence: Sequence,
    /// The producer and the first sequence that an earlier attempt may have had, around an upgrade. The scan leaves it `None`.
    pub other_form: Option<(ProducerId, Sequence)>,
    /// Whether the answer contains the positions of the messages.
    pub want_positions: bool,
    /// Whether the client does not wait for the answer.
    pub is_silent: bool,
    /// The producer's epoch.
    pub producer_epoch: ProducerEpoch,
    /// Whether any message of the request has `retain`.
    pub has_retained: bool,
    /// Whether any message of the request has a time to live.
    pub has_ttl: bool,
    /// Whether any message of the request has [`Terms`] that a node must not ignore. `evictable` is none of them.
    pub has_terms: bool,
    /// Whether any of these terms is a condition.
    pub has_conditions: bool,
    /// The user that pushes the retained values of the request. The scan leaves it zero, and the receiving node sets it.
    pub user: UserId,
    /// Whether the messages only name keys to read, and must not be stored. The scan leaves it false: see [`crate::read`].
    pub is_read: bool,
    /// The values that a read of a [list](crate::read::list) asks for. The scan leaves it `None`.
    pub selection: Option<Arc<Selection>>,
}

/// Scans an encoded `PushRequest`. When a message is malformed, longer than `message_bytes_max`, or has too long a key,
/// only this message is rejected. The whole request is rejected when its own framing or options are invalid, or when it
/// has too many messages or bytes.
///
/// # Errors
/// The whole request is rejected, with this code and text. Store none of its messages.
pub fn scan_push(request: &[u8], message_bytes_max: usize) -> Result<Push, (ErrorCode, String)> {
    if request.len() > BATCH_BYTES_MAX {
        let reason = format!("the request has {} bytes; the limit is {BATCH_BYTES_MAX}", request.len());
        return Err((ErrorCode::BatchTooLarge, reason));
    }
    let mut push = Push { entries: Vec::with_capacity(4), ..Push::default() };
    let mut reader = Reader::new(request);
    let mut count = 0_u32;
    while !reader.is_done() {
        let (field, wire_type) = reader.tag().map_err(malformed)?;
        if field == 1 {
            expect_type(field, wire_type, LEN).map_err(malformed)?;
            let message = reader.delimited().map_err(malformed)?;
            if count as usize == BATCH_MESSAGES_MAX {
                let reason = format!("the request has more than {BATCH_MESSAGES_MAX} messages");
                return Err((ErrorCode::BatchTooLarge, reason));
            }
            push.take(count, message, reader.position() - message.len(), message_bytes_max);
            count += 1;
        } else {
            push.read_option(field, wire_type, &mut reader).map_err(malformed)?;
        }
    }
    if push.producer.0 != 0 && push.sequence.0 == 0 {
        return Err((ErrorCode::Malformed, "producer_id without sequence: the first sequence is 1".to_owned()));
    }
    if push.producer.0 != 0 && push.sequence.0.checked_add(u64::from(count)).is_none() {
        let reason = format!("{count} messages from sequence {} on go beyond the last sequence", push.sequence.0);
        return Err((ErrorCode::Malformed, reason));
    }
    if push.producer.0 != 0 && count > 1 && push.sequence.is_retry_key() {
        return Err((ErrorCode::Malformed, format!("the sequence {} is reserved for retry keys", push.sequence.0)));
    }
    Ok(push)
}

fn malformed(error: WireError) -> (ErrorCode, String) {
    (ErrorCode::Malformed, error.to_string())
}

impl Push {
    #[inline]
    fn take(&mut self, index: u32, message: &[u8], start: usize, message_bytes_max: usize) {
        if message.len() > message_bytes_max && !fits_when_restored(message, message_bytes_max) {
            let reason = format!("the message has {} bytes; the limit is {message_bytes_max}", message.len());
            self.rejected.push(Rejected { index, code: ErrorCode::MessageTooLarge, reason });
            return;
        }
        let fields = match Fields::scan(message) {
            Ok(fields) => fields,
            Err(error) => {
                self.rejected.push(Rejected { index, code: ErrorCode::Malformed, reason: error.to_string() });
                return;
            }
        };
        let key_len = fields.key.len.max(fields.key_partition.len) as usize;
        if key_len > KEY_BYTES_MAX {
            let reason = format!("a key or key_partition has {key_len} bytes; the limit is {KEY_BYTES_MAX}");
            self.rejected.push(Rejected { index, code: ErrorCode::LimitExceeded, reason });
            return;
        }
        self.has_retained |= fields.retain;
        let mut is_timed = fields.ttl_ms > 0;
        self.has_ttl |= is_timed;
        if fields.has_terms {
            match Terms::parse(message, &fields) {
                Ok(terms) => {
                    self.has_terms |= terms.are_binding();
                    self.has_conditions |= terms.has_condition();
                    is_timed |= terms.is_scheduled() || terms.evictable;
                }
                Err(Refusal { code, reason, .. }) => return self.rejected.push(Rejected { index, code, reason }),
            }
        }
        let (token, crc32) = fields.token_and_checksum(message);
        #[expect(clippy::cast_possible_truncation, reason = "positions inside a request of at most BATCH_BYTES_MAX")]
        let message = Span { start: start as u32, len: message.len() as u32 };
        self.entries.push(Entry { index, message, key: fields.key, token: Token(token), crc32, is_timed });
    }

    fn read_option(&mut self, field: u32, wire_type: u8, reader: &mut Reader<'_>) -> Result<(), WireError> {
        match field {
            2 => {
                expect_type(field, wire_type, VARINT)?;
                // An unknown `acks` value counts as `Committed`, the strongest guarantee.
                let acks = i32::try_from(reader.varint()?).unwrap_or_default();
                self.acks = Acks::try_from(acks).unwrap_or_default();
            }
            3 => {
                expect_type(field, wire_type, FIXED64)?;
                self.producer = ProducerId(reader.fixed64()?);
            }
            4 => {
                expect_type(field, wire_type, VARINT)?;
                self.sequence = Sequence(reader.varint()?);
            }
            5 => {
                expect_type(field, wire_type, VARINT)?;
                self.want_positions = reader.varint()? != 0;
            }
            6 => {
                expect_type(field, wire_type, FIXED32)?;
                self.producer_epoch = ProducerEpoch(reader.fixed32()?);
            }
            7 => {
                expect_type(field, wire_type, VARINT)?;
                self.is_silent = reader.varint()? != 0;
            }
            _ => reader.skip(field, wire_type)?,
        }
        Ok(())
    }

    /// The same request with only these messages, and without rejected ones.
    #[must_use]
    pub fn with_entries(&self, entries: Vec<Entry>, epochs: Vec<Epoch>) -> Self {
        Self { entries, epochs, rejected: Vec::new(), selection: self.selection.clone(), ..*self }
    }

    /// The identity of a message for deduplication. `None` when the request has no producer.
    #[inline]
    #[must_use]
    pub fn message_of(&self, index: u32) -> Option<Numbered> {
        let Self { producer, producer_epoch: epoch, .. } = *self;
        let sequence = self.sequence.plus(u64::from(index));
        (producer.0 != 0).then_some(Numbered { producer, epoch, sequence })
    }

    /// Whether nothing keeps the requests of this producer from overtaking each other. An old sequence is then no proof
    /// of a duplicate.
    #[must_use]
    pub fn needs_proof(&self) -> bool {
        self.producer_epoch.0 == 0 || self.sequence.is_of_batch(self.producer_epoch)
    }

    /// Rejects the messages with terms for which `check` fails. Call this before the request is divided.
    pub fn check_terms(&mut self, request: &[u8], check: impl Fn(&[u8], &Fields, Terms) -> Result<(), Refusal>) {
        self.entries.retain(|entry| {
            let message = entry.message.of(request);
            let Ok(fields) = Fields::scan(message) else { unreachable!("message {} was scanned before", entry.index) };
            let terms = Some(Terms::of(message, &fields)).filter(Terms::are_binding);
            let Some(Err(Refusal { code, reason, .. })) = terms.map(|terms| check(message, &fields, terms)) else {
                return true;
            };
            self.rejected.push(Rejected { index: entry.index, code, reason });
            false
        });
        self.rejected.sort_unstable_by_key(|rejected| rejected.index);
    }

    /// The number of messages in the request.
    #[must_use]
    pub fn messages(&self) -> usize {
        self.entries.len() + self.rejected.len()
    }
}
