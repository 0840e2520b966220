//! Writes JSON in chunks. The commands print messages with it too, and [`super::lines`] reads them.
//!
//! A payload can grow sixfold as JSON. So the writer converts it piece by piece, as the client reads ([`Json::fill`]).
//!
//! **Invariant:** the bytes of a message appear only in JSON strings or as base64. JSON escapes line ends and NUL, so
//! a message cannot forge an event or a line.

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broky_proto::v1::{Gap, Message};
use bytes::Bytes;
use serde::Serialize;
use svix_ksuid::{Ksuid, KsuidLike as _};

use super::answer::CHUNK_BYTES;
use crate::helpers::json_line::{write_json, write_text};

/// A payload is converted in pieces of this size. It is a multiple of three, so that base64 pads only the last piece.
const PIECE_BYTES: usize = 3 << 11;

/// Text that waits for the transport.
#[derive(Default)]
pub(super) struct Json {
    text: Vec<u8>,
    unwritten: Option<Payload>,
}

/// The part of the last message's payload that is not converted yet.
struct Payload {
    rest: Bytes,
    is_text: bool,
    /// The text after the message's object.
    suffix: &'static str,
}

/// A stored message as a line of JSON. `attempt` is the number of its delivery in a group.
#[must_use]
pub fn json_of_message(message: Message, attempt: Option<u32>) -> Vec<u8> {
    let mut json = Json::default();
    json.raw("{");
    if let Some(attempt) = attempt {
        json.field("attempt", &attempt);
    }
    json.message(message, "");
    json.into_line()
}

impl Json {
    pub(super) fn raw(&mut self, text: &str) -> &mut Self {
        debug_assert!(self.unwritten.is_none(), "text within a payload");
        self.text.extend_from_slice(text.as_bytes());
        self
    }

    /// Adds a field to the open object. The object must have begun in this chunk.
    pub(super) fn field(&mut self, name: &str, value: &(impl Serialize + ?Sized)) -> &mut Self {
        self.name(name, "");
        let written = write_json(&mut self.text, value);
        assert!(written.is_ok(), "the field {name} is no JSON: {written:?}");
        self
    }

    /// Adds the fields of a message to the open object, closes it, and appends `suffix`. Call [`Json::fill`] before
    /// anything else is written.
    pub(super) fn message(&mut self, message: Message, suffix: &'static str) {
        self.bytes("key", &message.key);
        if !message.key_partition.is_empty() {
            self.bytes("partition", &message.key_partition);
        }
        self.field("vbucket", &message.vbucket).field("offset", &message.offset.to_string());
        let time_ms = message.ts_broker / 1_000_000;
        self.field("time_ms", &time_ms);
        if message.retain {
            self.field("retain", &true);
        }
        if message.ttl_ms > 0 {
            self.field("ttl_ms", &message.ttl_ms).field("expires_ms", &(time_ms + i64::from(message.ttl_ms)));
        }
        if message.due_ms > 0 {
            self.field("due_ms", &message.due_ms);
        } else if message.delay_ms > 0 {
            self.field("due_ms", &time_ms.saturating_add_unsigned(message.delay_ms));
        }
        if let Ok(uid) = (*message.uid).try_into() {
            self.field("uid", &Ksuid::from_bytes(uid).to_string());
        }
        if message.ts_producer != 0 {
            self.field("ts_producer", &message.ts_producer.to_string());
        }
        if message.priority > 0 {
            self.field("priority", &message.priority);
        }
        if message.announce_expiry {
            self.field("announce_expiry", &true);
        }
        if message.evictable {
            self.field("evictable", &true);
        }
        if !message.headers.is_empty() {
            self.headers(&message.headers);
        }
        let is_text = str::from_utf8(&message.payload).is_ok();
        self.name("payload", if is_text { "" } else { "_base64" });
        self.raw("\"");
        self.unwritten = Some(Payload { rest: message.payload, is_text, suffix });
    }

    /// Adds the field `gaps` to the open object.
    pub(super) fn gaps(&mut self, gaps: &[Gap]) -> &mut Self {
        let gap = |it: &Gap| serde_json::json!({ "vbucket": it.vbucket, "from": it.from.to_string(), "to": it.to.to_string() });
        self.field("gaps", &gaps.iter().map(gap).collect::<Vec<_>>())
    }

    /// Converts more of the last payload. Returns whether the chunk has room for the next object.
    pub(super) fn fill(&mut self) -> bool {
        while self.text.len() < CHUNK_BYTES {
            let Some(mut payload) = self.unwritten.take() else { return true };
            self.piece(&mut payload);
            if payload.rest.is_empty() {
                self.raw("\"}").raw(payload.suffix);
            } else {
                self.unwritten = Some(payload);
            }
        }
        false
    }

    /// Call this when a full chunk is likely. Its growth would copy it several times.
    pub(super) fn reserve_chunk(&mut self) {
        self.text.reserve((CHUNK_BYTES + CHUNK_BYTES / 4).saturating_sub(self.text.len()));
    }

    /// The number of bytes in the chunk.
    pub(super) fn len(&self) -> usize {
        self.text.len()
    }

    /// Takes the chunk, together with its memory.
    pub(super) fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.text).into()
    }

    /// Converts the rest of the payload, and ends the line.
    pub(super) fn into_line(self) -> Vec<u8> {
        let mut line = self.into_whole();
        line.push(b'\n');
        line
    }

    /// Converts the rest of the payload.
    pub(super) fn into_text(self) -> String {
        String::from_utf8(self.into_whole()).unwrap_or_else(|error| unreachable!("JSON is not UTF-8: {error}"))
    }

    fn into_whole(mut self) -> Vec<u8> {
        let mut whole = Vec::new();
        while !self.fill() {
            whole.append(&mut self.text);
        }
        whole.append(&mut self.text);
        whole
    }

    /// Adds the headers in the order of their names. Sorting them all at once is far faster than inserting each.
    fn headers(&mut self, headers: &HashMap<String, Bytes>) {
        let all = || headers.iter().map(|(name, value)| (name.as_str(), str::from_utf8(value).map_err(|_| value)));
        let texts: BTreeMap<_, _> = all().filter_map(|(name, value)| Some((name, value.ok()?))).collect();
        let others = all().filter_map(|(name, value)| Some((name, STANDARD.encode(value.err()?))));
        let others: BTreeMap<_, _> = others.collect();
        if !texts.is_empty() {
            self.field("headers", &texts);
        }
        if !others.is_empty() {
            self.field("headers_base64", &others);
        }
    }

    fn name(&mut self, name: &str, ending: &str) {
        let begin = if self.text.ends_with(b"{") { "\"" } else { ",\"" };
        self.raw(begin).raw(name).raw(ending).raw("\":");
    }

    fn bytes(&mut self, name: &str, bytes: &[u8]) {
        match str::from_utf8(bytes) {
            Ok(text) => self.field(name, text),
            Err(_) => self.field(&format!("{name}_base64"), &STANDARD.encode(bytes)),
        };
    }

    fn piece(&mut self, payload: &mut Payload) {
        let piece = payload.rest.slice(..payload.rest.len().min(PIECE_BYTES));
        if !payload.is_text {
            self.raw(&STANDARD.encode(&piece));
            payload.rest = payload.rest.slice(piece.len()..);
            return;
        }
        // A piece can end within a character, which then begins the next piece.
        let text =
            str::from_utf8(&piece).unwrap_or_else(|_| piece.utf8_chunks().next().map_or("", |chunk| chunk.valid()));
        let quote = self.text.len();
        self.text.reserve(text.len() + text.len() / 4);
        let written = write_text(&mut self.text, text);
        assert!(written.is_ok(), "a text is no JSON: {written:?}");
        self.text.pop();
        self.text.remove(quote);
        payload.rest = payload.rest.slice(text.len()..);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The chunks of one message.
    fn chunks(message: Message) -> Vec<Bytes> {
        let (mut json, mut chunks) = (Json::default(), Vec::new());
        json.raw("{").message(message, "\n");
        while !json.fill() {
            chunks.push(json.take());
        }
        chunks.push(json.take());
        chunks
    }

    fn parsed(message: Message) -> Value {
        let line = chunks(message).concat();
        assert_eq!(line.iter().position(|byte| *byte < b' '), Some(line.len() - 1), "one line");
        serde_json::from_slice(&line).unwrap()
    }

    #[test]
    fn bytes_that_are_not_text_become_base64() {
        let headers = [("a\r\n".to_owned(), Bytes::from("b\0")), ("c".to_owned(), Bytes::from_static(b"\xff"))].into();
        let (key, payload) = (Bytes::from_static(b"\xfe"), Bytes::from_static(b"\xff\n"));
        let message =
            Message { key, key_partition: "p\n".into(), payload, headers, offset: u64::MAX, ..Message::default() };
        let expected = json!({
            "key_base64": "/g==", "partition": "p\n", "vbucket": 0, "offset": "18446744073709551615", "time_ms": 0,
            "headers": {"a\r\n": "b\0"}, "headers_base64": {"c": "/w=="}, "payload_base64": "/wo=",
        });
        assert_eq!(parsed(message), expected);
    }

    #[test]
    fn long_payloads_survive_their_division() {
        for text in [String::new(), format!("x{}", "\u{1f4a1}\"\n".repeat(20_000)), "€".repeat(PIECE_BYTES)] {
            assert_eq!(parsed(Message { payload: text.clone().into(), ..Message::default() })["payload"], text);
        }
        let bytes: Vec<_> = (0..=255).cycle().take(100_001).collect();
        let message = parsed(Message { payload: bytes.clone().into(), ..Message::default() });
        assert_eq!(STANDARD.decode(message["payload_base64"].as_str().unwrap()).unwrap(), bytes);
    }

    #[test]
    fn chunk_stays_small_for_a_large_payload() {
        let chunks = chunks(Message { payload: vec![0; 1 << 20].into(), ..Message::default() });
        assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES + 6 * PIECE_BYTES));
    }
}
