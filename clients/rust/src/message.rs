//! Messages to push: [`Message`] owns its bytes, [`MessageRef`] borrows them.
//!
//! A producer takes either, by value or by reference, through [`AsMessage`]. With [`MessageRef`], an application can
//! reuse one key or payload buffer for many messages, without first copying it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_proto::id::Offset;
use broky_proto::v1;
use bytes::Bytes;
use prost::Message as _;
use svix_ksuid::{Ksuid, KsuidLike as _};

pub(crate) const UID_BYTES: usize = broky_proto::limits::UID_BYTES;

/// A message to push. Byte fields may have any content: they can be empty, contain NUL, or not be UTF-8.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Message {
    key_partition: Bytes,
    key: Bytes,
    payload: Bytes,
    ts_producer: i64,
    uid: Option<[u8; UID_BYTES]>,
    headers: Vec<(String, Bytes)>,
    retain: bool,
    ttl_ms: u32,
    /// The delay, the priority and the conditions, encoded.
    terms: Vec<u8>,
}

impl Message {
    /// Creates a message. Subscriptions select messages by their key.
    pub fn new(key: impl Into<Bytes>, payload: impl Into<Bytes>) -> Self {
        Self { key: key.into(), payload: payload.into(), ..Self::default() }
    }

    /// Sets the partition key, which selects the vbucket (partition). Messages with the same `key_partition` keep their
    /// order. Default empty: then the message key selects the vbucket.
    #[must_use]
    pub fn key_partition(mut self, key_partition: impl Into<Bytes>) -> Self {
        self.key_partition = key_partition.into();
        self
    }

    /// Adds a header, or replaces the header with this name.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        let (name, value) = (name.into(), value.into());
        match self.headers.iter_mut().find(|(known, _)| *known == name) {
            Some((_, known)) => *known = value,
            None => self.headers.push((name, value)),
        }
        self
    }

    /// Gives the message a new KSUID as its unique id. This costs about a microsecond, because the system supplies the
    /// randomness.
    #[must_use]
    pub fn with_uid(self) -> Self {
        let mut uid = [0; UID_BYTES];
        let ksuid = Ksuid::new(None::<SystemTime>, None);
        uid.copy_from_slice(ksuid.bytes());
        self.uid(uid)
    }

    /// Sets the message's unique id, a KSUID.
    #[must_use]
    pub fn uid(mut self, uid: [u8; UID_BYTES]) -> Self {
        self.uid = Some(uid);
        self
    }

    /// Sets the producer's timestamp, in nanoseconds since the Unix epoch. Zero, the default, means no timestamp.
    #[must_use]
    pub fn ts_producer(mut self, unix_ns: i64) -> Self {
        self.ts_producer = unix_ns;
        self
    }

    /// Makes the message the retained value of its key and key_partition, until another message with `retain` replaces
    /// it. With an empty payload, the message removes the retained value. Subscriptions that are opened with
    /// `Opener::latest` start with the retained values.
    #[must_use]
    pub fn retain(mut self, retain: bool) -> Self {
        self.retain = retain;
        self
    }

    /// Sets the time to live in milliseconds. After this time, no subscription gets the message. Zero, the default,
    /// means no limit.
    #[must_use]
    pub fn ttl_ms(mut self, ttl_ms: u32) -> Self {
        self.ttl_ms = ttl_ms;
        self
    }

    /// Makes groups hold the message back for this time, at most 366 days. Subscriptions get it at once.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        self.with_terms(|terms| v1::Message { delay_ms: millis_up(delay), due_ms: 0, ..terms })
    }

    /// Like [`Message::delay`], until this time on the wall clock of a node. A time in the past is due at once.
    #[must_use]
    pub fn due(self, time: SystemTime) -> Self {
        let due_ms = millis_up(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        self.with_terms(|terms| v1::Message { delay_ms: 0, due_ms, ..terms })
    }

    /// Sets the priority, from 0, the default, to 9. Groups deliver higher priorities first. Where a group keeps the order of a
    /// key_partition, that order wins.
    #[must_use]
    pub fn priority(self, priority: u8) -> Self {
        self.with_terms(|terms| v1::Message { priority: priority.into(), ..terms })
    }

    /// Stores this retained value only if its key has none. See `PushError::is_condition_failed`.
    #[must_use]
    pub fn if_absent(self) -> Self {
        self.with_terms(|terms| v1::Message { if_absent: true, ..terms })
    }

    /// Stores this retained value only if the present one has this offset. See `PushError::is_condition_failed`.
    #[must_use]
    pub fn if_offset(self, offset: Offset) -> Self {
        self.with_terms(|terms| v1::Message { if_offset: Some(offset.0), ..terms })
    }

    /// Makes subscribers get a message when this retained value expires. See `MessageView::is_expiry`.
    #[must_use]
    pub fn announce_expiry(self) -> Self {
        self.with_terms(|terms| v1::Message { announce_expiry: true, ..terms })
    }

    /// Lets the cluster remove this retained value when the room for values is short, oldest first. See
    /// `MessageView::is_eviction`.
    #[must_use]
    pub fn evictable(self) -> Self {
        self.with_terms(|terms| v1::Message { evictable: true, ..terms })
    }

    /// The message in the form of the protocol.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(self) -> Bytes {
        let Self { key_partition, key, payload, ts_producer, uid, headers, retain, ttl_ms, terms } = self;
        let uid = uid.map(Bytes::from_owner).unwrap_or_default();
        let headers = headers.into_iter().collect();
        let message = v1::Message {
            key_partition,
            key,
            payload,
            ts_producer,
            uid,
            headers,
            retain,
            ttl_ms,
            ..v1::Message::default()
        };
        [message.encode_to_vec(), terms].concat().into()
    }

    /// The key and the key_partition.
    pub(crate) fn keys(&self) -> (Bytes, Bytes) {
        (self.key.clone(), self.key_partition.clone())
    }

    fn with_terms(self, change: impl FnOnce(v1::Message) -> v1::Message) -> Self {
        let Ok(terms) = v1::Message::decode(&*self.terms) else { unreachable!("this type has encoded the terms") };
        Self { terms: change(terms).encode_terms(), ..self }
    }
}

#[doc(hidden)]
impl From<v1::Message> for Message {
    fn from(message: v1::Message) -> Self {
        let terms = message.encode_terms();
        let v1::Message { key_partition, key, payload, ts_producer, uid, headers, retain, ttl_ms, .. } = message;
        Self {
            key_partition,
            key,
            payload,
            ts_producer,
            uid: (*uid).try_into().ok(),
            headers: headers.into_iter().collect(),
            retain,
            ttl_ms,
            terms,
        }
    }
}

/// Like [`Message`], but it borrows its bytes. So the caller can push from its own buffer without first making a copy.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct MessageRef<'a> {
    /// The partition key, which selects the vbucket (partition). When it is empty, `key` selects the vbucket.
    pub key_partition: &'a [u8],
    /// The message's key. Subscriptions select messages by their key.
    pub key: &'a [u8],
    /// The message's content.
    pub payload: &'a [u8],
    /// The producer's timestamp, in nanoseconds since the Unix epoch. Zero means no timestamp.
    pub ts_producer: i64,
    /// The message's unique id, a KSUID.
    pub uid: Option<&'a [u8; UID_BYTES]>,
    /// Names and values of the headers. When two entries have the same name, subscribers get the value of the last
    /// entry.
    pub headers: &'a [(String, Bytes)],
    /// Whether the message becomes the retained value of its key; see [`Message::retain`].
    pub retain: bool,
    /// The time to live in milliseconds; see [`Message::ttl_ms`].
    pub ttl_ms: u32,
}

impl<'a> MessageRef<'a> {
    /// Creates a message with this key and this payload.
    #[must_use]
    pub fn new(key: &'a [u8], payload: &'a [u8]) -> Self {
        Self { key, payload, ..Self::default() }
    }
}

/// A type that can be pushed: [`Message`], [`MessageRef`], and references to them.
pub trait AsMessage {
    /// The message's fields, borrowed.
    fn as_message(&self) -> MessageRef<'_>;

    /// The delay, the priority and the conditions of a [`Message`], encoded. A type that wraps a `Message` must pass them on.
    #[inline]
    fn terms(&self) -> &[u8] {
        &[]
    }
}

impl AsMessage for Message {
    #[inline]
    fn terms(&self) -> &[u8] {
        &self.terms
    }

    #[inline]
    fn as_message(&self) -> MessageRef<'_> {
        MessageRef {
            key_partition: &self.key_partition,
            key: &self.key,
            payload: &self.payload,
            ts_producer: self.ts_producer,
            uid: self.uid.as_ref(),
            headers: &self.headers,
            retain: self.retain,
            ttl_ms: self.ttl_ms,
        }
    }
}

impl AsMessage for MessageRef<'_> {
    #[inline]
    fn as_message(&self) -> MessageRef<'_> {
        *self
    }
}

impl<M: AsMessage + ?Sized> AsMessage for &M {
    #[inline]
    fn terms(&self) -> &[u8] {
        (**self).terms()
    }

    #[inline]
    fn as_message(&self) -> MessageRef<'_> {
        (**self).as_message()
    }
}

pub(crate) fn millis_up(time: Duration) -> u64 {
    time.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}
