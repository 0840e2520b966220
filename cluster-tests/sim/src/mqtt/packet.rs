//! The packets of MQTT 3.1.1 and 5, as a client writes and reads them. This codec shares no code with the broker's.

use bytes::{Buf, BufMut};

/// The packets that follow a PUBLISH, with their first bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Ack = 0x40,
    Rec = 0x50,
    Rel = 0x62,
    Comp = 0x70,
}

#[derive(Clone, Default, Debug)]
pub(super) struct Publish {
    pub(super) topic: String,
    /// The payload is this text, and then `padding_bytes` spaces.
    pub(super) text: String,
    pub(super) padding_bytes: usize,
    pub(super) qos: u8,
    pub(super) retain: bool,
    pub(super) is_repeat: bool,
    /// Only a sent packet of MQTT 5 has it.
    pub(super) expiry_s: Option<u32>,
    pub(super) id: u16,
}

#[derive(Debug)]
pub(super) struct Connect {
    pub(super) client_id: String,
    pub(super) clean_start: bool,
    pub(super) keep_alive_s: u16,
    pub(super) session_expiry_s: u32,
    pub(super) receive_max: u16,
    pub(super) will: Option<Publish>,
    pub(super) will_delay_s: u32,
    pub(super) user_name: Option<String>,
}

#[derive(Debug)]
pub(super) enum Sent {
    Connect(Connect),
    Publish(Publish),
    Step(Step, u16),
    /// Each filter has its QoS.
    Subscribe(u16, Vec<(String, u8)>),
    Unsubscribe(u16, Vec<String>),
    Ping,
    Disconnect,
}

#[derive(Debug)]
pub(super) enum Received {
    Accepted {
        is_present: bool,
    },
    Publish(Publish),
    Step {
        step: Step,
        id: u16,
        is_error: bool,
    },
    /// A SUBACK or an UNSUBACK.
    Changed {
        is_error: bool,
    },
    Pong,
    /// A DISCONNECT or a refusing CONNACK, with its reason code.
    Ended(u8),
}

impl Sent {
    pub(super) fn encode(&self, is_v5: bool) -> Vec<u8> {
        let no_properties = is_v5.then_some(0);
        let mut body = Vec::new();
        let first = match self {
            Self::Connect(connect) => {
                connect.encode(is_v5, &mut body);
                0x10
            }
            Self::Publish(publish) => {
                put_text(&publish.topic, &mut body);
                if publish.qos > 0 {
                    body.put_u16(publish.id);
                }
                if let Some(seconds) = publish.expiry_s {
                    body.extend([5, 0x02]);
                    body.put_u32(seconds);
                } else {
                    body.extend(no_properties);
                }
                body.put_slice(publish.text.as_bytes());
                body.put_bytes(b' ', publish.padding_bytes);
                0x30 | u8::from(publish.is_repeat) << 3 | publish.qos << 1 | u8::from(publish.retain)
            }
            Self::Step(step, id) => {
                body.put_u16(*id);
                *step as u8
            }
            Self::Subscribe(id, filters) => {
                body.put_u16(*id);
                body.extend(no_properties);
                for (filter, qos) in filters {
                    put_text(filter, &mut body);
                    body.push(*qos);
                }
                0x82
            }
            Self::Unsubscribe(id, filters) => {
                body.put_u16(*id);
                body.extend(no_properties);
                filters.iter().for_each(|filter| put_text(filter, &mut body));
                0xa2
            }
            Self::Ping => 0xc0,
            Self::Disconnect => 0xe0,
        };
        let mut packet = vec![first];
        prost::encode_length_delimiter(body.len(), &mut packet).unwrap();
        packet.extend(body);
        packet
    }
}

impl Connect {
    fn encode(&self, is_v5: bool, body: &mut Vec<u8>) {
        put_text("MQTT", body);
        body.push(4 + u8::from(is_v5));
        let of_will = self.will.as_ref().map_or(0, |will| 4 | will.qos << 3);
        body.push(u8::from(self.clean_start) << 1 | of_will | u8::from(self.user_name.is_some()) << 7);
        body.put_u16(self.keep_alive_s);
        if is_v5 {
            body.extend([8, 0x11]);
            body.put_u32(self.session_expiry_s);
            body.push(0x21);
            body.put_u16(self.receive_max);
        }
        put_text(&self.client_id, body);
        if let Some(will) = &self.will {
            if is_v5 {
                body.extend([5, 0x18]);
                body.put_u32(self.will_delay_s);
            }
            put_text(&will.topic, body);
            put_text(&will.text, body);
        }
        self.user_name.iter().for_each(|name| put_text(name, body));
    }
}

impl Received {
    /// Removes the first packet from `input`, if it is complete. The error has the bytes of an invalid packet.
    pub(super) fn take(input: &mut Vec<u8>, is_v5: bool) -> Option<Result<Self, Vec<u8>>> {
        let (first, mut rest) = input.split_first()?;
        let length = prost::decode_length_delimiter(&mut rest).ok()?;
        let packet = Self::decode(*first, rest.get(..length)?, is_v5);
        let end = input.len() - rest.len() + length;
        let bytes = input.drain(..end);
        Some(packet.ok_or_else(|| bytes.collect()))
    }

    fn decode(first: u8, mut body: &[u8], is_v5: bool) -> Option<Self> {
        let is_error = |code: &u8| *code >= 0x80;
        Some(match (first, body) {
            (0x20, [flags @ 0..=1, 0, ..]) => Self::Accepted { is_present: *flags == 1 },
            (0x20, [0, reason, ..]) => Self::Ended(*reason),
            (0xe0, [reason, ..]) if is_v5 => Self::Ended(*reason),
            (0xd0, []) => Self::Pong,
            (0x90 | 0xb0, [_, _, rest @ ..]) => {
                Self::Changed { is_error: after_properties(rest, is_v5)?.iter().any(is_error) }
            }
            (0x30..=0x35 | 0x3a..=0x3d, _) => {
                let qos = first >> 1 & 3;
                let length = body.try_get_u16().ok()?;
                let topic = String::from_utf8(body.split_off(..length.into())?.to_vec()).ok()?;
                let id = if qos > 0 { body.try_get_u16().ok().filter(|id| *id > 0)? } else { 0 };
                let payload = after_properties(body, is_v5)?;
                let text = String::from_utf8(payload.trim_ascii_end().to_vec()).ok()?;
                let padding_bytes = payload.len() - text.len();
                let [retain, is_repeat] = [1, 8].map(|bit| first & bit != 0);
                Self::Publish(Publish { topic, text, padding_bytes, qos, retain, is_repeat, expiry_s: None, id })
            }
            _ => Self::Step {
                step: [Step::Ack, Step::Rec, Step::Rel, Step::Comp].into_iter().find(|step| *step as u8 == first)?,
                id: body.try_get_u16().ok()?,
                is_error: body.first().is_some_and(is_error),
            },
        })
    }
}

fn after_properties(mut body: &[u8], is_v5: bool) -> Option<&[u8]> {
    let length = if is_v5 { prost::decode_length_delimiter(&mut body).ok()? } else { 0 };
    body.get(length..)
}

fn put_text(text: &str, body: &mut Vec<u8>) {
    body.put_u16(text.len().try_into().unwrap());
    body.put_slice(text.as_bytes());
}
