//! Reads the packets that follow a CONNECT.

use super::reader::property::*;
use super::reader::{Frame, Reader, frame};
use super::{Fault, LISTED_MAX, Options, Packet, PacketId, Properties, Publish, QoS, Reason, Retained, Step, Version};
use crate::topic::{check_filter, check_topic, split_shared};

/// The packet at the start of `input`, and its length. `None` while it is incomplete.
///
/// # Errors
/// The packet is invalid, or has more than `bytes_max`. Its first five bytes suffice to find the latter.
pub fn decode(input: &[u8], version: Version, bytes_max: usize) -> Result<Option<(Packet<'_>, usize)>, Fault> {
    let Some(Frame { first, mut body, bytes }) = frame(input, bytes_max)? else { return Ok(None) };
    // In MQTT 3.1, a repeated PUBREL, SUBSCRIBE or UNSUBSCRIBE has the flag DUP.
    let first = if version == Version::V31 && matches!(first, 0x6a | 0x8a | 0xaa) { first & !8 } else { first };
    let packet = match first {
        0x30..=0x3f => Packet::Publish(publish(first, &mut body, version)?),
        0x40 => step(Step::Ack, &mut body, version)?,
        0x50 => step(Step::Rec, &mut body, version)?,
        0x62 => step(Step::Rel, &mut body, version)?,
        0x70 => step(Step::Comp, &mut body, version)?,
        0x82 => {
            let id = body.packet_id()?;
            let identifier = body.properties(version, &[SUBSCRIPTION_ID])?.number(SUBSCRIPTION_ID);
            let read =
                |filter, body: &mut Reader<'_>| Ok((filter, options(filter, body.byte()?, identifier, version)?));
            Packet::Subscribe(id, filters(&mut body, read)?)
        }
        0xa2 => {
            let id = body.packet_id()?;
            body.properties(version, &[])?;
            Packet::Unsubscribe(id, filters(&mut body, |filter, _| Ok(filter))?)
        }
        0xc0 => Packet::Ping,
        0xe0 => {
            let (reason, properties) = tail(&mut body, version, &[SESSION_EXPIRY, REASON_STRING, SERVER_REFERENCE])?;
            Packet::Disconnect { reason, session_expiry_s: properties.number(SESSION_EXPIRY) }
        }
        0x10 | 0x20 | 0x90 | 0xb0 | 0xd0 | 0xf0 => {
            return Err(Reason::PROTOCOL_ERROR.because("a connected client may not send this type of packet"));
        }
        _ => return Err(Reason::MALFORMED.because("the type or the flags of a packet are invalid")),
    };
    body.end().map(|()| Some((packet, bytes)))
}

fn publish<'a>(first: u8, body: &mut Reader<'a>, version: Version) -> Result<Publish<'a>, Fault> {
    let qos = QoS::of(first >> 1)?;
    Reason::MALFORMED.unless(qos > QoS::AtMostOnce || first & 8 == 0, "a publish with QoS 0 has the flag DUP")?;
    let topic = body.text()?;
    let id = if qos > QoS::AtMostOnce { body.packet_id()? } else { PacketId(0) };
    let allowed = [FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, ALIAS, SUBSCRIPTION_ID];
    let properties = body.properties(version, &allowed)?;
    Reason::PROTOCOL_ERROR.unless(!properties.has(SUBSCRIPTION_ID), "a publish has a subscription identifier")?;
    if !topic.is_empty() || !properties.has(ALIAS) {
        check_topic(topic)?;
    }
    Ok(Publish { topic, qos, retain: first & 1 == 1, id, properties, payload: std::mem::take(&mut body.0) })
}

fn step<'a>(step: Step, body: &mut Reader<'a>, version: Version) -> Result<Packet<'a>, Fault> {
    Ok(Packet::Step(step, body.packet_id()?, tail(body, version, &[REASON_STRING])?.0))
}

/// The reason and the properties, which a packet may omit.
fn tail<'a>(body: &mut Reader<'a>, version: Version, allowed: &[u8]) -> Result<(Reason, Properties<'a>), Fault> {
    let reason = if version == Version::V5 && !body.0.is_empty() { Reason(body.byte()?) } else { Reason::SUCCESS };
    Ok((reason, if body.0.is_empty() { Properties::default() } else { body.properties(version, allowed)? }))
}

fn filters<'a, T>(
    body: &mut Reader<'a>,
    read: impl Fn(&'a str, &mut Reader<'a>) -> Result<T, Fault>,
) -> Result<Vec<T>, Fault> {
    Reason::PROTOCOL_ERROR.unless(!body.0.is_empty(), "a packet lists no filter")?;
    let mut all = Vec::new();
    while !body.0.is_empty() {
        let filter = body.text()?;
        check_filter(filter)?;
        let entry = read(filter, body)?;
        // One filter beyond the limit is enough to get the packet rejected.
        all.extend((all.len() <= LISTED_MAX).then_some(entry));
    }
    Ok(all)
}

fn options(filter: &str, bits: u8, identifier: Option<u32>, version: Version) -> Result<Options, Fault> {
    let reserved = if version == Version::V5 { 0xc0 } else { 0xfc };
    Reason::MALFORMED.unless(bits & reserved == 0, "a filter has reserved options")?;
    let qos = QoS::of(bits).map_err(|fault| Reason::PROTOCOL_ERROR.because(fault.text))?;
    let retained = match bits >> 4 {
        0 => Retained::Always,
        1 => Retained::IfNew,
        2 => Retained::Never,
        _ => return Err(Reason::PROTOCOL_ERROR.because("the retain handling is 3")),
    };
    let no_local = bits & 4 != 0;
    Reason::PROTOCOL_ERROR.unless(!no_local || split_shared(filter).is_none(), "a shared subscription has No Local")?;
    Ok(Options { qos, no_local, retain_as_published: bits & 8 != 0, retained, identifier, skips_parent: false })
}
