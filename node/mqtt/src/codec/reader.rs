//! Reads the data types and the properties of MQTT.

use super::{Fault, PacketId, Reason, Version};

const TRUNCATED: Fault = Reason::MALFORMED.because("a field reaches beyond the end of its packet");

/// The identifiers of properties.
pub(crate) mod property {
    pub(crate) const FORMAT: u8 = 0x01;
    pub(crate) const MESSAGE_EXPIRY: u8 = 0x02;
    pub(crate) const CONTENT_TYPE: u8 = 0x03;
    pub(crate) const RESPONSE_TOPIC: u8 = 0x08;
    pub(crate) const CORRELATION: u8 = 0x09;
    pub(crate) const SUBSCRIPTION_ID: u8 = 0x0b;
    pub(crate) const SESSION_EXPIRY: u8 = 0x11;
    pub(crate) const ASSIGNED_ID: u8 = 0x12;
    pub(crate) const AUTH_METHOD: u8 = 0x15;
    pub(crate) const AUTH_DATA: u8 = 0x16;
    pub(crate) const WANTS_PROBLEMS: u8 = 0x17;
    pub(crate) const WILL_DELAY: u8 = 0x18;
    pub(crate) const WANTS_INBOX: u8 = 0x19;
    pub(crate) const INBOX: u8 = 0x1a;
    pub(crate) const SERVER_REFERENCE: u8 = 0x1c;
    pub(crate) const REASON_STRING: u8 = 0x1f;
    pub(crate) const RECEIVE_MAX: u8 = 0x21;
    pub(crate) const ALIAS_MAX: u8 = 0x22;
    pub(crate) const ALIAS: u8 = 0x23;
    pub(crate) const USER: u8 = 0x26;
    pub(crate) const PACKET_MAX: u8 = 0x27;
}

/// The unread rest of a packet.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

/// The valid properties of a packet.
#[derive(Default, Debug)]
pub struct Properties<'a> {
    numbers: Vec<(u8, u32)>,
    texts: Vec<(u8, &'a [u8])>,
    pub(crate) of_user: Vec<(&'a str, &'a str)>,
}

/// A complete packet.
pub(super) struct Frame<'a> {
    pub(super) first: u8,
    pub(super) body: Reader<'a>,
    pub(super) bytes: usize,
}

/// The first packet of `input`. `None` while it is incomplete.
pub(super) fn frame(input: &[u8], bytes_max: usize) -> Result<Option<Frame<'_>>, Fault> {
    let mut reader = Reader(input);
    let mut read = || {
        let first = reader.byte()?;
        let length = reader.varint()? as usize;
        let bytes = input.len() - reader.0.len() + length;
        Reason::TOO_LARGE.unless(bytes <= bytes_max, "a packet is larger than --message-max")?;
        Ok(Frame { first, body: Reader(reader.take(length)?), bytes })
    };
    match read() {
        Err(TRUNCATED) => Ok(None),
        read => read.map(Some),
    }
}

/// `None` unless these bytes are a valid string (1.5.4-1, 1.5.4-2).
pub(crate) fn text_of(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| text.len() <= u16::MAX.into() && !text.contains('\0'))
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], Fault> {
        self.0.split_off(..count).ok_or(TRUNCATED)
    }

    pub(super) fn byte(&mut self) -> Result<u8, Fault> {
        self.0.split_off_first().copied().ok_or(TRUNCATED)
    }

    pub(super) fn short(&mut self) -> Result<u16, Fault> {
        Ok(u16::from_be_bytes([self.byte()?, self.byte()?]))
    }

    fn varint(&mut self) -> Result<u32, Fault> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                Reason::MALFORMED.unless(byte > 0 || shift == 0, "a length has needless bytes")?;
                return Ok(value);
            }
        }
        Err(Reason::MALFORMED.because("a length has more than four bytes"))
    }

    pub(super) fn binary(&mut self) -> Result<&'a [u8], Fault> {
        let length = self.short()?;
        self.take(length.into())
    }

    pub(super) fn text(&mut self) -> Result<&'a str, Fault> {
        text_of(self.binary()?).ok_or(Reason::MALFORMED.because("a string is not UTF-8, or contains U+0000"))
    }

    pub(super) fn packet_id(&mut self) -> Result<PacketId, Fault> {
        let id = self.short()?;
        Reason::PROTOCOL_ERROR.unless(id > 0, "the packet id is 0").map(|()| PacketId(id))
    }

    pub(super) fn end(&self) -> Result<(), Fault> {
        Reason::MALFORMED.unless(self.0.is_empty(), "bytes follow the last field of a packet")
    }

    /// Reads the properties, if the version has any. User properties are always allowed.
    pub(super) fn properties(&mut self, version: Version, allowed: &[u8]) -> Result<Properties<'a>, Fault> {
        let mut properties = Properties::default();
        let length = if version == Version::V5 { self.varint()? } else { 0 };
        let mut reader = Self(self.take(length as usize)?);
        while let Ok(id) = reader.byte() {
            if id == property::USER {
                properties.of_user.push((reader.text()?, reader.text()?));
                continue;
            }
            Reason::MALFORMED.unless(allowed.contains(&id), "a property does not belong to its packet")?;
            Reason::PROTOCOL_ERROR.unless(!properties.has(id), "a property is repeated")?;
            reader.property(id, &mut properties)?;
        }
        Ok(properties)
    }

    fn property(&mut self, id: u8, properties: &mut Properties<'a>) -> Result<(), Fault> {
        use property::*;
        let number = match id {
            FORMAT | WANTS_PROBLEMS | WANTS_INBOX => self.byte()?.into(),
            RECEIVE_MAX | ALIAS_MAX | ALIAS => self.short()?.into(),
            MESSAGE_EXPIRY | SESSION_EXPIRY | WILL_DELAY | PACKET_MAX => {
                u32::from(self.short()?) << 16 | u32::from(self.short()?)
            }
            SUBSCRIPTION_ID => self.varint()?,
            CORRELATION | AUTH_DATA => return self.binary().map(|bytes| properties.texts.push((id, bytes))),
            _ => {
                let text = self.text()?;
                let is_valid = id != RESPONSE_TOPIC || !text.is_empty() && !text.contains(['+', '#']);
                properties.texts.push((id, text.as_bytes()));
                return Reason::PROTOCOL_ERROR.unless(is_valid, "the response topic is empty, or has a wildcard");
            }
        };
        let is_valid = match id {
            FORMAT | WANTS_PROBLEMS | WANTS_INBOX => number <= 1,
            RECEIVE_MAX | PACKET_MAX | SUBSCRIPTION_ID => number > 0,
            _ => true,
        };
        properties.numbers.push((id, number));
        Reason::PROTOCOL_ERROR.unless(is_valid, "the value of a property is out of range")
    }
}

impl<'a> Properties<'a> {
    pub(crate) fn number(&self, id: u8) -> Option<u32> {
        self.numbers.iter().find(|(own, _)| *own == id).map(|(_, number)| *number)
    }

    pub(crate) fn bytes(&self, id: u8) -> Option<&'a [u8]> {
        self.texts.iter().find(|(own, _)| *own == id).map(|(_, bytes)| *bytes)
    }

    pub(crate) fn has(&self, id: u8) -> bool {
        self.number(id).is_some() || self.bytes(id).is_some()
    }
}
