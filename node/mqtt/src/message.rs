//! Converts between a PUBLISH and a message of broky. Headers keep their order and their repeats, so no map is involved.
//!
//! Field 23 of the message has nine bytes: the QoS with the format flag, and a hash of the publisher's name.

use broky_proto::id::{Offset, Token, UserId, VBucketId};
use broky_proto::request::{CORRELATION_ID, REPLY_TO};
use broky_proto::wire::{Fields, Span, delimited_fields};
use bytes::{BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::bodies::{BodyId, Reference, Stub};
use crate::codec::{Publish, QoS, property, put_binary, text_of};
use crate::order::{OrderFilter, partition_of};
use crate::records::{HostId, Recorded};
use crate::topic::{GAPS, topic_of};

const KEY_PARTITION: u32 = 1;
const KEY: u32 = 2;
const PAYLOAD: u32 = 3;
const HEADER: u32 = 6;
const RETAIN: u32 = 7;
const TTL: u32 = 8;
const ORIGIN: u32 = 23;
/// In the first byte of [`ORIGIN`]: the publisher has sent a format flag, and that flag.
const HAS_FORMAT: u8 = 4;
const IS_TEXT: u8 = 8;

const HEADERS: [(u8, &str); 3] = [
    (property::CONTENT_TYPE, "broky-content-type"),
    (property::RESPONSE_TOPIC, REPLY_TO),
    (property::CORRELATION, CORRELATION_ID),
];
/// Precedes the name of a user property that would otherwise count as one of [`HEADERS`].
const ESCAPE: &str = "broky-user-";

/// Bytes in a record or on a link.
#[derive(Clone, Debug)]
pub(crate) struct Blob(pub(crate) Bytes);

/// A message on its way to the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pushed {
    pub(crate) token: Token,
    /// The user whose limit for retained values applies, or 0.
    pub(crate) user: u64,
    pub(crate) encoded: Blob,
}

/// A stored message with a valid topic. All its receivers at a hub share this copy. A *stub* has only the topic in `stored`.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) stored: Bytes,
    topic: Span,
    payload: Span,
    /// The encoded properties that all receivers get.
    pub(crate) properties: Box<[u8]>,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) publisher: u64,
    /// On the cluster clock.
    pub(crate) expires_ns: Option<i64>,
    pub(crate) place: (VBucketId, Offset),
    checksum: u32,
    /// For a stub: the store of the body, and the cost of the whole message.
    absent: Option<(HostId, usize)>,
}

impl Pushed {
    /// `topic` has its alias resolved.
    pub(crate) fn new(publish: &Publish<'_>, topic: &str, publisher: u64, user: UserId, order: &[OrderFilter]) -> Self {
        let Publish { properties, payload, .. } = publish;
        let mut out = Vec::with_capacity(field_bytes(topic.len()) + field_bytes(payload.len()) + 12);
        let partition = if publish.retain { String::new() } else { partition_of(order, topic) };
        if !partition.is_empty() {
            put_field(KEY_PARTITION, partition.as_bytes(), &mut out);
        }
        put_field(KEY, topic.as_bytes(), &mut out);
        put_field(PAYLOAD, payload, &mut out);
        for (id, name) in HEADERS {
            properties.bytes(id).into_iter().for_each(|value| put_header(name, value, &mut out));
        }
        for (name, value) in &properties.of_user {
            match name.starts_with(ESCAPE) || HEADERS.iter().any(|(_, own)| own == name) {
                true => put_header(&[ESCAPE, name].concat(), value.as_bytes(), &mut out),
                false => put_header(name, value.as_bytes(), &mut out),
            }
        }
        if publish.retain {
            prost::encoding::bool::encode(RETAIN, &true, &mut out);
        }
        if let Some(seconds) = properties.number(property::MESSAGE_EXPIRY) {
            prost::encoding::uint32::encode(TTL, &seconds.max(1).saturating_mul(1_000), &mut out);
        }
        let format =
            properties.number(property::FORMAT).map_or(0, |it| if it == 1 { HAS_FORMAT | IS_TEXT } else { HAS_FORMAT });
        let mut origin = [publish.qos as u8 | format; 9];
        origin[1..].copy_from_slice(&publisher.to_le_bytes());
        put_field(ORIGIN, &origin, &mut out);
        let user = if publish.retain { user.0 } else { 0 };
        Self { token: Token::of(partition.as_bytes(), topic.as_bytes()), user, encoded: Blob(out.into()) }
    }

    /// The same message without `retain`. The last occurrence of a field counts.
    pub(crate) fn unretained(&self) -> Self {
        let mut out = self.encoded.0.to_vec();
        prost::encoding::bool::encode(RETAIN, &false, &mut out);
        Self { token: self.token, user: 0, encoded: Blob(out.into()) }
    }

    pub(crate) fn len(&self) -> usize {
        self.encoded.0.len()
    }
}

impl Message {
    /// `None` for bytes that are no message with a valid topic.
    pub(crate) fn parse(stored: Bytes) -> Option<Self> {
        let fields = Fields::scan(&stored).ok()?;
        Self::new(stored, &fields)
    }

    pub(crate) fn new(stored: Bytes, fields: &Fields) -> Option<Self> {
        let topic = topic_of(fields.key.of(&stored))?;
        let [flags, publisher @ ..] = origin_of(&stored);
        let mut properties = Vec::new();
        if flags & HAS_FORMAT != 0 {
            properties.extend([property::FORMAT, u8::from(flags & IS_TEXT != 0)]);
        }
        if fields.headers > 0 {
            put_properties(&stored, &mut properties);
        }
        Some(Self {
            topic: fields.key,
            payload: fields.payload,
            properties: properties.into(),
            qos: QoS::of(flags).unwrap_or(QoS::ExactlyOnce),
            // Under other key_partitions, a topic can have several values.
            retain: fields.retain && [b"", topic.as_bytes()].contains(&fields.key_partition.of(&stored)),
            publisher: u64::from_le_bytes(publisher),
            expires_ns: fields.expires_at(),
            place: (VBucketId(fields.vbucket.try_into().ok()?), Offset(fields.offset)),
            checksum: fields.crc32,
            absent: None,
            stored,
        })
    }

    pub(crate) fn of_stub(Stub { reference, topic, bytes, retain, expires_ns }: Stub) -> Self {
        let Reference { store, id: BodyId { vbucket, offset, checksum } } = reference;
        Self {
            topic: Span { start: 0, len: topic.0.len().try_into().unwrap_or(0) },
            stored: topic.0,
            payload: Span::default(),
            properties: Box::default(),
            qos: QoS::ExactlyOnce,
            retain,
            publisher: 0,
            expires_ns,
            place: (vbucket, offset),
            checksum,
            absent: Some((store, bytes)),
        }
    }

    /// A message of the broker itself.
    pub(crate) fn own(topic: &str, text: &str) -> Self {
        let mut out = Vec::new();
        put_field(KEY, topic.as_bytes(), &mut out);
        put_field(PAYLOAD, text.as_bytes(), &mut out);
        Self::parse(out.into()).unwrap_or_else(|| unreachable!("{topic} is a valid topic"))
    }

    /// The QoS with which a stored message was published.
    pub(crate) fn qos_of(stored: &[u8]) -> QoS {
        QoS::of(origin_of(stored)[0]).unwrap_or(QoS::ExactlyOnce)
    }

    pub(crate) fn id(&self) -> BodyId {
        BodyId { vbucket: self.place.0, offset: self.place.1, checksum: self.checksum }
    }

    /// `None` unless this is a stub.
    pub(crate) fn reference(&self) -> Option<Reference> {
        self.absent.map(|(store, _)| Reference { store, id: self.id() })
    }

    pub(crate) fn stub(&self, store: HostId) -> Stub {
        Stub {
            reference: Reference { store, id: self.id() },
            topic: Blob(Bytes::copy_from_slice(self.topic())),
            bytes: self.cost(),
            retain: self.retain,
            expires_ns: self.expires_ns,
        }
    }

    pub(crate) fn recorded(&self) -> Recorded {
        match self.absent {
            Some((store, _)) => Recorded::Stub(self.stub(store)),
            None => Recorded::Whole(Blob(self.stored.clone())),
        }
    }

    /// Whether this is the broker's notice of a loss. Other clients can push to that key too, but their messages have a checksum.
    pub(crate) fn is_notice(&self) -> bool {
        self.topic() == GAPS.as_bytes() && self.id() == BodyId::MIN
    }

    pub(crate) fn topic(&self) -> &[u8] {
        self.topic.of(&self.stored)
    }

    pub(crate) fn payload(&self) -> &[u8] {
        self.payload.of(&self.stored)
    }

    /// The size of the message in a queue or a window: the memory of a whole copy, with its entry in a hub.
    pub(crate) fn cost(&self) -> usize {
        self.absent.map_or_else(|| self.heap_bytes(), |(_, bytes)| bytes)
    }

    /// The memory of this value, with its entries in a hub and a holder.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.stored.len() + self.properties.len() + if self.absent.is_some() { 288 } else { 192 }
    }
}

fn origin_of(stored: &[u8]) -> [u8; 9] {
    let origin = delimited_fields(stored).find(|(field, _)| *field == ORIGIN);
    let origin = origin.and_then(|(_, bytes)| bytes.first_chunk().copied());
    origin.unwrap_or([QoS::ExactlyOnce as u8, 0, 0, 0, 0, 0, 0, 0, 0])
}

/// Omits the headers that MQTT cannot carry, because a client would close its connection for them.
fn put_properties(stored: &[u8], out: &mut Vec<u8>) {
    let mut seen = Vec::new();
    for (_, header) in delimited_fields(stored).filter(|(field, _)| *field == HEADER) {
        let [name, value] = [1, 2].map(|wanted| {
            delimited_fields(header).filter(|(field, _)| *field == wanted).last().map_or(&[][..], |(_, bytes)| bytes)
        });
        let id = HEADERS.iter().find(|(_, own)| own.as_bytes() == name).map_or(property::USER, |(id, _)| *id);
        let name = name.strip_prefix(ESCAPE.as_bytes()).unwrap_or(name);
        let is_valid = match id {
            property::CORRELATION => value.len() <= u16::MAX.into(),
            property::RESPONSE_TOPIC => topic_of(value).is_some(),
            _ => text_of(name).and(text_of(value)).is_some(),
        };
        if is_valid && !seen.contains(&id) {
            out.push(id);
            if id == property::USER {
                put_binary(name, out)
            } else {
                seen.push(id)
            }
            put_binary(value, out);
        }
    }
}

fn put_header(name: &str, value: &[u8], out: &mut Vec<u8>) {
    encode_key(HEADER, WireType::LengthDelimited, out);
    encode_varint((field_bytes(name.len()) + field_bytes(value.len())) as u64, out);
    put_field(1, name.as_bytes(), out);
    put_field(2, value, out);
}

pub(crate) fn put_field(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.put_slice(bytes);
}

fn field_bytes(content_bytes: usize) -> usize {
    1 + encoded_len_varint(content_bytes as u64) + content_bytes
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(Bytes::copy_from_slice(bytes)))
    }
}
