//! The packets of MQTT 3.1.1 and 5, as a server reads and writes them. Packets are parsed in place.

mod connect;
mod decode;
mod encode;
mod reader;

use serde::{Deserialize, Serialize};

pub use self::connect::{Connect, decode_connect, version_of};
pub use self::decode::decode;
pub use self::encode::refusal;
pub(crate) use self::encode::{Accepted, Header, Reply, put_binary};
pub use self::reader::Properties;
pub(crate) use self::reader::{property, text_of};

/// The first byte of a connection.
pub const CONNECT: u8 = 0x10;
/// The most publishes with QoS 1 or 2 that are in flight, in each direction.
pub(crate) const RECEIVE_MAX: u16 = 256;
/// The most topic aliases that a client may use.
pub(crate) const ALIASES_MAX: u16 = 16;
/// The most filters in one packet. The answer must fit into a frame.
pub(crate) const LISTED_MAX: usize = 16_384;

/// The version of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Version {
    /// MQTT 3.1.1.
    V3,
    /// MQTT 5.
    V5,
    /// MQTT 3.1. Only a front tells it from 3.1.1, so no link carries this value.
    V31,
}

/// The quality of service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named as in the specification")]
pub enum QoS {
    AtMostOnce,
    AtLeastOnce,
    ExactlyOnce,
}

/// Ties the packets of one exchange together. 0 for a publish with QoS 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
pub struct PacketId(pub u16);

/// A reason code of MQTT 5.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reason(pub u8);

/// Why a connection ends. The packet has had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text} (reason code {:#04x})", reason.0)]
pub struct Fault {
    /// The code for the client.
    pub reason: Reason,
    /// The cause, for the log.
    pub text: &'static str,
}

/// The packets that follow a PUBLISH, with their first bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named as in the specification, without PUB")]
pub enum Step {
    Ack = 0x40,
    Rec = 0x50,
    Rel = 0x62,
    Comp = 0x70,
}

/// A packet of a connected client.
#[derive(Debug)]
#[expect(missing_docs, reason = "named as in the specification")]
pub enum Packet<'a> {
    Publish(Publish<'a>),
    Step(Step, PacketId, Reason),
    Subscribe(PacketId, Vec<(&'a str, Options)>),
    Unsubscribe(PacketId, Vec<&'a str>),
    Ping,
    Disconnect { reason: Reason, session_expiry_s: Option<u32> },
}

/// A PUBLISH, or a will.
#[derive(Debug)]
#[expect(missing_docs, reason = "named as in the specification")]
pub struct Publish<'a> {
    pub topic: &'a str,
    pub qos: QoS,
    pub retain: bool,
    pub id: PacketId,
    pub properties: Properties<'a>,
    pub payload: &'a [u8],
}

/// The options of one filter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    pub(crate) qos: QoS,
    pub(crate) no_local: bool,
    pub(crate) retain_as_published: bool,
    pub(crate) retained: Retained,
    pub(crate) identifier: Option<u32>,
    /// For `a/#`: the user may not read `a` itself. No client sends this option.
    pub(crate) skips_parent: bool,
}

/// When a SUBSCRIBE gets the retained values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Retained {
    Always,
    IfNew,
    Never,
}

#[expect(missing_docs, reason = "named as in the specification")]
impl Reason {
    pub const SUCCESS: Self = Self(0);
    pub const NO_SUBSCRIPTION: Self = Self(0x11);
    pub const UNSPECIFIED: Self = Self(0x80);
    pub const MALFORMED: Self = Self(0x81);
    pub const PROTOCOL_ERROR: Self = Self(0x82);
    pub const IMPLEMENTATION_SPECIFIC: Self = Self(0x83);
    pub const UNSUPPORTED_VERSION: Self = Self(0x84);
    pub const BAD_CLIENT_ID: Self = Self(0x85);
    pub const BAD_PASSWORD: Self = Self(0x86);
    pub const NOT_AUTHORIZED: Self = Self(0x87);
    pub const UNAVAILABLE: Self = Self(0x88);
    pub const BUSY: Self = Self(0x89);
    pub const SHUTTING_DOWN: Self = Self(0x8b);
    pub const BAD_AUTHENTICATION_METHOD: Self = Self(0x8c);
    pub const KEEP_ALIVE_TIMEOUT: Self = Self(0x8d);
    pub const TAKEN_OVER: Self = Self(0x8e);
    pub const BAD_FILTER: Self = Self(0x8f);
    pub const BAD_TOPIC: Self = Self(0x90);
    pub const UNKNOWN_PACKET_ID: Self = Self(0x92);
    pub const RECEIVE_MAX_EXCEEDED: Self = Self(0x93);
    pub const BAD_ALIAS: Self = Self(0x94);
    pub const TOO_LARGE: Self = Self(0x95);
    pub const QUOTA_EXCEEDED: Self = Self(0x97);
    pub const ADMINISTRATIVE_ACTION: Self = Self(0x98);
    pub const MAXIMUM_CONNECT_TIME: Self = Self(0xa0);
}

impl Reason {
    pub(crate) fn is_error(self) -> bool {
        self.0 >= 0x80
    }

    /// The fault with this code and this cause.
    #[must_use]
    pub const fn because(self, text: &'static str) -> Fault {
        Fault { reason: self, text }
    }

    /// Fails with this code unless `is_valid`.
    pub(crate) fn unless(self, is_valid: bool, text: &'static str) -> Result<(), Fault> {
        if is_valid { Ok(()) } else { Err(self.because(text)) }
    }
}

impl QoS {
    /// Reads the two lowest bits.
    pub(crate) fn of(bits: u8) -> Result<Self, Fault> {
        match bits & 3 {
            0 => Ok(Self::AtMostOnce),
            1 => Ok(Self::AtLeastOnce),
            2 => Ok(Self::ExactlyOnce),
            _ => Err(Reason::MALFORMED.because("the QoS is 3")),
        }
    }
}
