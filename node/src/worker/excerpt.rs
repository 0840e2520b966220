//! Messages in the form that operators see: text of a bounded size.

use broky_proto::v1::Message;
use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// An excerpt of a payload has at most this many bytes of text.
const PAYLOAD_BYTES_SHOWN: usize = 4_096;
/// The same limit for a key, a key_partition, and the name or value of a header.
const NAME_BYTES_SHOWN: usize = 256;
/// A message shows at most this many headers: the first ones by name.
const HEADERS_SHOWN: usize = 16;

/// A message that a search has found.
#[derive(Serialize, Deserialize, Debug)]
pub struct FoundMessage {
    /// When the leader stored the message, in seconds since the Unix epoch.
    pub time: f64,
    /// The message's vbucket.
    pub vbucket: u32,
    /// The message's offset in its vbucket.
    pub offset: u64,
    /// The offset as text, because some JSON parsers round large numbers.
    pub offset_text: String,
    /// The key.
    pub key: Excerpt,
    /// The key_partition. Empty when the key determines the vbucket.
    pub key_partition: Excerpt,
    /// The payload.
    pub payload: Excerpt,
    /// The names and values of the first headers, sorted by name.
    pub headers: Vec<(Excerpt, Excerpt)>,
    /// The number of headers that `headers` omits.
    pub headers_omitted: usize,
    /// Whether the message sets or removes a retained value.
    pub retain: bool,
}

/// The start of a field of a message, as text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct Excerpt {
    /// The text itself, or the bytes in hexadecimal with spaces between them.
    pub text: String,
    /// The length of the whole field.
    pub bytes: usize,
    /// Whether `text` is hexadecimal: the start is not UTF-8, or has control characters other than white space.
    pub is_hex: bool,
    /// Whether `text` omits the end of the field.
    pub is_cut: bool,
}

impl FoundMessage {
    /// Describes an encoded message. `None` when it cannot be decoded.
    pub(super) fn of(encoded: Bytes) -> Option<Self> {
        let message = Message::decode(encoded).ok()?;
        let mut headers: Vec<_> = message.headers.iter().collect();
        headers.sort_unstable();
        let short = |bytes: &[u8]| Excerpt::of(bytes, NAME_BYTES_SHOWN);
        let shown = headers.iter().take(HEADERS_SHOWN).map(|(name, value)| (short(name.as_bytes()), short(value)));
        Some(Self {
            #[expect(clippy::cast_precision_loss, reason = "a float keeps the microseconds")]
            time: message.ts_broker as f64 / 1e9,
            vbucket: message.vbucket,
            offset: message.offset,
            offset_text: message.offset.to_string(),
            key: short(&message.key),
            key_partition: short(&message.key_partition),
            payload: Excerpt::of(&message.payload, PAYLOAD_BYTES_SHOWN),
            headers: shown.collect(),
            headers_omitted: headers.len().saturating_sub(HEADERS_SHOWN),
            retain: message.retain,
        })
    }
}

impl Excerpt {
    pub(super) fn of_key(key: &[u8]) -> Self {
        Self::of(key, NAME_BYTES_SHOWN)
    }

    fn of(field: &[u8], text_bytes_max: usize) -> Self {
        let (bytes, start) = (field.len(), field.get(..text_bytes_max).unwrap_or(field));
        let text = match std::str::from_utf8(start) {
            // The cut has split the last character.
            Err(error) if error.error_len().is_none() && start.len() < bytes => {
                start.utf8_chunks().next().map(|chunk| chunk.valid())
            }
            text => text.ok(),
        };
        if let Some(text) = text.filter(|text| text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace())) {
            return Self { text: text.to_owned(), bytes, is_hex: false, is_cut: text.len() < bytes };
        }
        let shown = field.get(..text_bytes_max / "00 ".len()).unwrap_or(field);
        let digit = |value: u8| char::from_digit(value.into(), 16);
        let pairs = shown.iter().flat_map(|byte| [Some(' '), digit(byte >> 4), digit(byte & 0xf)]);
        Self { text: pairs.skip(1).flatten().collect(), bytes, is_hex: true, is_cut: shown.len() < bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_is_text_or_hexadecimal_within_its_limit() {
        for (field, expected) in [
            (&b""[..], ("", false, false)),
            (b"a\tb\n", ("a\tb\n", false, false)),
            ("12345\u{e4}".as_bytes(), ("12345", false, true)),
            (b"a\xc3", ("61 c3", true, false)),
            (b"\0\x01\x02", ("00 01", true, true)),
        ] {
            let excerpt = Excerpt::of(field, 6);
            assert_eq!((excerpt.text.as_str(), excerpt.is_hex, excerpt.is_cut), expected);
            assert_eq!(excerpt.bytes, field.len());
        }
    }

    #[test]
    fn message_shows_only_its_first_headers() {
        let headers = (10..40).map(|number| (number.to_string(), Bytes::new())).collect();
        let found = FoundMessage::of(Message { headers, ..Message::default() }.encode_to_vec().into()).unwrap();
        assert_eq!((found.headers.len(), found.headers_omitted), (HEADERS_SHOWN, 30 - HEADERS_SHOWN));
        assert_eq!(found.headers[0].0.text, "10");
    }
}
