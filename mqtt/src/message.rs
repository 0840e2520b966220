//! Converts between a PUBLISH and a message of broky. Headers keep their order and their repeats, so no map is involved.
//!
//! Field 23 of the message has nine bytes: the QoS with the format flag, and a hash of the publisher's name.

use broky_proto::id::{Offset, Token, UserId, VBucketId};
use broky_proto::request::{CORRELATION_ID, REPLY_TO};
use broky_proto::wire::{Fields, Span, delimited_fields};
use bytes::{BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec::{Publish, QoS, property, put_binary, text_of};
use crate::topic::{GAPS, topic_of};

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

/// A stored message with a valid topic. All its receivers at a worker share this copy.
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
}

impl Pushed {
    /// `topic` has its alias resolved.
    pub(crate) fn new(publish: &Publish<'_>, topic: &str, publisher: u64, user: UserId) -> Self {
        let Publish { properties, payload, .. } = publish;
        let mut out = Vec::with_capacity(field_bytes(topic.len()) + field_bytes(payload.len()) + 12);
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
        Self { token: Token::of(b"", topic.as_bytes()), user, encoded: Blob(out.into()) }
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
        let origin = delimited_fields(&stored).find(|(field, _)| *field == ORIGIN);
        let origin = origin.and_then(|(_, bytes)| bytes.first_chunk::<9>().copied());
        let [flags, publisher @ ..] = origin.unwrap_or([QoS::ExactlyOnce as u8, 0, 0, 0, 0, 0, 0, 0, 0]);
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
            stored,
        })
    }

    /// A message of the broker on [`GAPS`].
    pub(crate) fn notice(text: &str) -> Self {
        let mut out = Vec::new();
        put_field(KEY, GAPS.as_bytes(), &mut out);
        put_field(PAYLOAD, text.as_bytes(), &mut out);
        Self::parse(out.into()).unwrap_or_else(|| unreachable!("{GAPS} is a valid topic"))
    }

    pub(crate) fn topic(&self) -> &[u8] {
        self.topic.of(&self.stored)
    }

    pub(crate) fn payload(&self) -> &[u8] {
        self.payload.of(&self.stored)
    }

    /// The memory of this copy, with its entry in a hub.
    pub(crate) fn cost(&self) -> usize {
        self.stored.len() + self.properties.len() + 192
    }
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
