//! Reads the first packet of a connection.

use super::reader::property::*;
use super::reader::{Frame, Reader, frame};
use super::{CONNECT, Fault, PacketId, Properties, Publish, QoS, Reason, Version};
use crate::topic::check_topic;

const CLIENT_ID_BYTES_MAX: usize = 256;
/// The will, the password, and all other fields have 64 KiB each. An unknown client can make a node buffer this much.
const CONNECT_BYTES_MAX: usize = 192 << 10;

/// A valid CONNECT. It has no `Debug`, because it holds a token.
#[expect(missing_docs, reason = "named as in the specification")]
pub struct Connect<'a> {
    pub version: Version,
    /// Whether the client is a bridge of mosquitto, by the highest bit of its level.
    pub is_bridge: bool,
    pub client_id: &'a str,
    pub clean_start: bool,
    pub keep_alive_s: u16,
    pub properties: Properties<'a>,
    pub will: Option<Publish<'a>>,
    pub user_name: Option<&'a str>,
    pub password: Option<&'a [u8]>,
}

/// The CONNECT at the start of `input`, and its length. `None` while it is incomplete.
///
/// # Errors
/// The packet is invalid. The error has the version for the [`refusal`](super::refusal).
pub fn decode_connect(input: &[u8]) -> Result<Option<(Connect<'_>, usize)>, (Version, Fault)> {
    let read = || {
        let is_connect = input.first().is_none_or(|first| *first == CONNECT);
        Reason::PROTOCOL_ERROR.unless(is_connect, "the first packet is no CONNECT")?;
        let Some(Frame { body, bytes, .. }) = frame(input, CONNECT_BYTES_MAX)? else { return Ok(None) };
        Ok(Some((connect(body)?, bytes)))
    };
    read().map_err(|fault| (version_of(input), fault))
}

/// The version in which to refuse a connection with these first bytes.
#[must_use]
pub fn version_of(input: &[u8]) -> Version {
    if input.windows(5).take(8).any(|window| window == b"MQTT\x05") { Version::V5 } else { Version::V3 }
}

fn connect(mut body: Reader<'_>) -> Result<Connect<'_>, Fault> {
    let name = body.text()?;
    let level = body.byte()?;
    let version = match (name, level) {
        ("MQIsdp", 3 | 0x83) => Version::V31,
        ("MQTT", 4 | 0x84) => Version::V3,
        ("MQTT", 5) => Version::V5,
        ("MQTT" | "MQIsdp", _) => return Err(Reason::UNSUPPORTED_VERSION.because("the version is not 3.1, 3.1.1 or 5")),
        _ => return Err(Reason::MALFORMED.because("the name of the protocol is not MQTT")),
    };
    let flags = body.byte()?;
    let [reserved, clean_start, has_will, has_password, has_name] = [0, 1, 2, 6, 7].map(|bit| flags >> bit & 1 == 1);
    let is_valid =
        !reserved && (has_will || flags & 0x38 == 0) && (has_name || !has_password || version == Version::V5);
    Reason::MALFORMED.unless(is_valid, "the flags of the CONNECT contradict each other")?;
    let keep_alive_s = body.short()?;
    let allowed =
        [SESSION_EXPIRY, RECEIVE_MAX, PACKET_MAX, ALIAS_MAX, WANTS_INBOX, WANTS_PROBLEMS, AUTH_METHOD, AUTH_DATA];
    let properties = body.properties(version, &allowed)?;
    let client_id = body.text()?;
    let will = has_will.then(|| will(&mut body, version, flags)).transpose()?;
    let user_name = has_name.then(|| body.text()).transpose()?;
    let password = has_password.then(|| body.binary()).transpose()?;
    body.end()?;
    Reason::BAD_AUTHENTICATION_METHOD.unless(!properties.has(AUTH_METHOD), "broky has no enhanced authentication")?;
    Reason::PROTOCOL_ERROR.unless(!properties.has(AUTH_DATA), "authentication data has no method")?;
    Reason::BAD_CLIENT_ID.unless(client_id.len() <= CLIENT_ID_BYTES_MAX, "the client id has more than 256 bytes")?;
    let has_id = !client_id.is_empty() || clean_start || version == Version::V5;
    Reason::BAD_CLIENT_ID.unless(has_id, "a persistent session has no client id")?;
    let is_bridge = level & 0x80 != 0;
    Ok(Connect { version, is_bridge, client_id, clean_start, keep_alive_s, properties, will, user_name, password })
}

fn will<'a>(body: &mut Reader<'a>, version: Version, flags: u8) -> Result<Publish<'a>, Fault> {
    let qos = QoS::of(flags >> 3)?;
    let properties =
        body.properties(version, &[WILL_DELAY, FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION])?;
    let topic = body.text()?;
    check_topic(topic)?;
    Ok(Publish { topic, qos, retain: flags & 0x20 != 0, id: PacketId(0), properties, payload: body.binary()? })
}
