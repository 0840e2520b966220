//! The *terms* of a message: its delay, its priority, and its conditions.
//!
//! Few messages have terms. So [`Fields::scan`] only notes their presence, and a second scan reads them. Nodes of version
//! 0.3.0 store these fields with any content. Therefore a stored message with invalid terms counts as one without terms.

use prost::Message as _;

use super::message::{Fields, Span, fixed64, span, varint, varint32};
use super::reader::{Reader, WireError};
use crate::error::Refusal;
use crate::id::Offset;
use crate::limits::{DELAY_MS_MAX, MESSAGE_BYTES_HARD_MAX, PRIORITY_MAX};
use crate::v1::{ErrorCode, Message, Restored};

const NS_PER_MS: i64 = 1_000_000;
/// Enough for the longest name of a group, and the longest error.
const RESTORED_BYTES_MAX: usize = 1_024;

/// The fields 16 to 22, and 24, of a `Message`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[expect(missing_docs, reason = "named as in the .proto file")]
pub struct Terms {
    pub delay_ms: u64,
    pub due_ms: u64,
    pub priority: u8,
    pub if_offset: Option<Offset>,
    pub if_absent: bool,
    pub announce_expiry: bool,
    pub evictable: bool,
    restored: Span,
}

impl Terms {
    /// The terms of a message that the node has accepted.
    #[must_use]
    pub fn of(message: &[u8], fields: &Fields) -> Self {
        if fields.has_terms { Self::parse(message, fields).unwrap_or_default() } else { Self::default() }
    }

    /// Reads the terms of a pushed message.
    ///
    /// # Errors
    /// A term is invalid, or contradicts another field.
    pub fn parse(message: &[u8], fields: &Fields) -> Result<Self, Refusal> {
        let terms = Self::scan(message).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
        let faults = [
            (terms.priority > PRIORITY_MAX, "a priority is 0 to 9"),
            (terms.delay_ms > 0 && terms.due_ms > 0, "give either a delay or a due time"),
            (terms.if_absent && terms.if_offset.is_some(), "give either `if_absent` or `if_offset`"),
            (terms.has_condition() && !fields.retain, "a condition needs `retain`, because only values have one"),
            (
                terms.announce_expiry && !(fields.retain && fields.ttl_ms > 0),
                "`announce_expiry` needs `retain` and a time to live",
            ),
            (terms.evictable && !fields.retain, "`evictable` needs `retain`"),
            (terms.restored.len > 0 && terms.restored(message).is_none(), "`restored` is no encoded `Restored`"),
        ];
        match faults.into_iter().find(|(applies, _)| *applies) {
            Some((_, reason)) => Err(Refusal::new(ErrorCode::Malformed, reason)),
            None => Ok(terms),
        }
    }

    /// Checks the delay of a message that arrives when the wall clock shows `unix_ns`.
    ///
    /// # Errors
    /// The delay exceeds its limit, or the time to live.
    pub fn check_delay(&self, fields: &Fields, unix_ns: i64) -> Result<(), Refusal> {
        let delay_ms = (self.delay_ns(unix_ns) / NS_PER_MS).unsigned_abs();
        if delay_ms > DELAY_MS_MAX {
            let reason = format!("the message is due in {} days; the limit is 366", delay_ms.div_ceil(86_400_000));
            return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
        }
        if (1..=delay_ms).contains(&fields.ttl_ms.into()) {
            let reason =
                format!("the message would expire after {} ms, but is due only after {delay_ms} ms", fields.ttl_ms);
            return Err(Refusal::new(ErrorCode::Malformed, reason));
        }
        Ok(())
    }

    /// Whether the message has a term that a node must not ignore.
    pub(super) fn are_binding(&self) -> bool {
        Self { evictable: false, ..*self } != Self::default()
    }

    /// Whether the message has a delay or a due time.
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.delay_ms > 0 || self.due_ms > 0
    }

    /// The delay of a message that is stored when the wall clock shows `unix_ns`. 0 for a due time in the past.
    #[must_use]
    pub fn delay_ns(&self, unix_ns: i64) -> i64 {
        let ns = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(NS_PER_MS);
        if self.due_ms > 0 { ns(self.due_ms).saturating_sub(unix_ns).max(0) } else { ns(self.delay_ms) }
    }

    /// Whether the message depends on the present value of its key.
    #[must_use]
    pub fn has_condition(&self) -> bool {
        self.if_absent || self.if_offset.is_some()
    }

    /// The state of a job from a backup.
    #[must_use]
    pub fn restored(&self, message: &[u8]) -> Option<Restored> {
        Restored::decode(Some(self.restored.of(message)).filter(|bytes| !bytes.is_empty())?).ok()
    }

    fn scan(message: &[u8]) -> Result<Self, WireError> {
        let mut terms = Self::default();
        let reader = &mut Reader::new(message);
        while !reader.is_done() {
            let (field, wire_type) = reader.tag()?;
            match field {
                16 => terms.delay_ms = varint(field, wire_type, reader)?,
                17 => terms.due_ms = varint(field, wire_type, reader)?,
                18 => terms.priority = varint32(field, wire_type, reader)?.try_into().unwrap_or(u8::MAX),
                19 => terms.if_offset = Some(Offset(fixed64(field, wire_type, reader)?)),
                20 => terms.if_absent = varint32(field, wire_type, reader)? != 0,
                21 => terms.announce_expiry = varint32(field, wire_type, reader)? != 0,
                22 => terms.restored = span(field, wire_type, reader)?,
                24 => terms.evictable = varint32(field, wire_type, reader)? != 0,
                _ => reader.skip(field, wire_type)?,
            }
        }
        Ok(terms)
    }
}

/// Whether only the terms that a restore adds make a message exceed the limit.
#[cold]
pub(super) fn fits_when_restored(message: &[u8], bytes_max: usize) -> bool {
    let terms = Terms::scan(message).unwrap_or_default();
    let added = Message {
        if_absent: terms.if_absent,
        restored: terms.restored.of(message).to_vec().into(),
        ..Message::default()
    }
    .encoded_len();
    message.len() <= bytes_max.saturating_add(added.min(RESTORED_BYTES_MAX)).min(MESSAGE_BYTES_HARD_MAX)
}
