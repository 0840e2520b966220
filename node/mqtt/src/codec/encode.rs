//! Writes the packets of a server. The varints of MQTT are those of protobuf.

use bytes::BufMut;
use prost::encoding::{encode_varint, encoded_len_varint};
use serde::{Deserialize, Serialize};

use super::{ALIASES_MAX, PacketId, QoS, RECEIVE_MAX, Reason, Step, Version, property};
use crate::message::Message;

/// Any packet but PUBLISH.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Step(Step, PacketId, Reason),
    SubAck(PacketId, Vec<Reason>),
    UnsubAck(PacketId, Vec<Reason>),
    Accepted(Box<Accepted>),
    Refused(Reason),
    Pong,
    Disconnect(Reason),
}

/// A successful CONNACK.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Accepted {
    pub(crate) is_present: bool,
    pub(crate) packet_bytes_max: u32,
    pub(crate) assigned_id: Option<String>,
    /// Set when the node has shortened it.
    pub(crate) session_expiry_s: Option<u32>,
    pub(crate) inbox: Option<String>,
}

/// The fields of a PUBLISH that differ between its receivers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) is_repeat: bool,
    pub(crate) id: PacketId,
    pub(crate) identifiers: Box<[u32]>,
}

/// The CONNACK that refuses a client. Empty when MQTT 3.1.1 has no code for the reason.
#[must_use]
pub fn refusal(version: Version, reason: Reason) -> Vec<u8> {
    let code = match reason {
        _ if version == Version::V5 => return vec![0x20, 3, 0, reason.0, 0],
        Reason::UNSUPPORTED_VERSION => 1,
        Reason::BAD_CLIENT_ID => 2,
        Reason::UNAVAILABLE | Reason::BUSY | Reason::QUOTA_EXCEEDED => 3,
        Reason::BAD_PASSWORD => 4,
        Reason::NOT_AUTHORIZED => 5,
        _ => return Vec::new(),
    };
    vec![0x20, 2, 0, code]
}

impl Reply {
    /// `None` unless this answers a change of filters.
    pub(crate) fn reasons(&self) -> Option<&[Reason]> {
        if let Self::SubAck(_, reasons) | Self::UnsubAck(_, reasons) = self { Some(reasons) } else { None }
    }

    pub(crate) fn encode(&self, version: Version, out: &mut Vec<u8>) {
        let is_v5 = version == Version::V5;
        match self {
            Self::Step(step, id, reason) => {
                let has_reason = is_v5 && *reason != Reason::SUCCESS;
                out.put_slice(&[*step as u8, 2 + u8::from(has_reason)]);
                out.put_u16(id.0);
                out.extend(has_reason.then_some(reason.0));
            }
            Self::SubAck(id, reasons) => put_reasons(0x90, *id, reasons, is_v5, out),
            Self::UnsubAck(id, reasons) => put_reasons(0xb0, *id, if is_v5 { reasons } else { &[] }, is_v5, out),
            Self::Accepted(accepted) if is_v5 => accepted.encode(out),
            Self::Accepted(accepted) => out.put_slice(&[0x20, 2, accepted.is_present.into(), 0]),
            Self::Refused(reason) => out.extend(refusal(version, *reason)),
            Self::Pong => out.put_slice(&[0xd0, 0]),
            Self::Disconnect(reason) if is_v5 => out.put_slice(&[0xe0, 1, reason.0]),
            Self::Disconnect(_) => {}
        }
    }
}

impl Accepted {
    fn encode(&self, out: &mut Vec<u8>) {
        let mut properties = Vec::new();
        for (id, value) in [(property::ALIAS_MAX, ALIASES_MAX), (property::RECEIVE_MAX, RECEIVE_MAX)] {
            properties.push(id);
            properties.put_u16(value);
        }
        let expiry = self.session_expiry_s.map(|seconds| (property::SESSION_EXPIRY, seconds));
        for (id, value) in [(property::PACKET_MAX, self.packet_bytes_max)].into_iter().chain(expiry) {
            properties.push(id);
            properties.put_u32(value);
        }
        for (id, text) in [(property::ASSIGNED_ID, &self.assigned_id), (property::INBOX, &self.inbox)] {
            let Some(text) = text else { continue };
            properties.push(id);
            put_binary(text.as_bytes(), &mut properties);
        }
        put_head(0x20, 2 + with_length(properties.len()), out);
        out.put_slice(&[self.is_present.into(), 0]);
        encode_varint(properties.len() as u64, out);
        out.extend(properties);
    }
}

impl Header {
    /// The length of the whole packet.
    pub(crate) fn packet_bytes(&self, message: &Message, version: Version) -> usize {
        1 + with_length(self.body_bytes(message, version))
    }

    /// Writes the packet up to its payload. `cluster_ns` reads the cluster clock.
    pub(crate) fn encode(&self, message: &Message, version: Version, cluster_ns: impl Fn() -> i64, out: &mut Vec<u8>) {
        let first = 0x30 | u8::from(self.is_repeat) << 3 | (self.qos as u8) << 1 | u8::from(self.retain);
        put_head(first, self.body_bytes(message, version), out);
        put_binary(message.topic(), out);
        if self.qos > QoS::AtMostOnce {
            out.put_u16(self.id.0);
        }
        if version == Version::V3 {
            return;
        }
        encode_varint(self.property_bytes(message) as u64, out);
        for identifier in &self.identifiers {
            out.push(property::SUBSCRIPTION_ID);
            encode_varint((*identifier).into(), out);
        }
        out.put_slice(&message.properties);
        if let Some(at) = message.expires_ns {
            let left_s = at.saturating_sub(cluster_ns()).max(1).unsigned_abs().div_ceil(1_000_000_000);
            out.push(property::MESSAGE_EXPIRY);
            out.put_u32(u32::try_from(left_s).unwrap_or(u32::MAX));
        }
    }

    fn body_bytes(&self, message: &Message, version: Version) -> usize {
        let id = if self.qos > QoS::AtMostOnce { 2 } else { 0 };
        let properties = if version == Version::V5 { with_length(self.property_bytes(message)) } else { 0 };
        2 + message.topic().len() + id + properties + message.payload().len()
    }

    fn property_bytes(&self, message: &Message) -> usize {
        let identifiers: usize = self.identifiers.iter().map(|it| 1 + encoded_len_varint((*it).into())).sum();
        identifiers + message.properties.len() + message.expires_ns.map_or(0, |_| 5)
    }
}

fn put_reasons(first: u8, id: PacketId, reasons: &[Reason], is_v5: bool, out: &mut Vec<u8>) {
    put_head(first, 2 + usize::from(is_v5) + reasons.len(), out);
    out.put_u16(id.0);
    out.extend(is_v5.then_some(0));
    out.extend(reasons.iter().map(|reason| if is_v5 { reason.0 } else { reason.0.min(0x80) }));
}

fn put_head(first: u8, body_bytes: usize, out: &mut Vec<u8>) {
    out.push(first);
    encode_varint(body_bytes as u64, out);
}

pub(crate) fn put_binary(bytes: &[u8], out: &mut Vec<u8>) {
    let Ok(length) = u16::try_from(bytes.len()) else { unreachable!("a field has {} bytes", bytes.len()) };
    out.put_u16(length);
    out.put_slice(bytes);
}

fn with_length(bytes: usize) -> usize {
    encoded_len_varint(bytes as u64) + bytes
}
