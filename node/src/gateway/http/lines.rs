//! Reads messages from JSON lines, or from a JSON array. It accepts each form in which broky prints a message.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use broky_proto::error::Refusal;
use broky_proto::limits::{BATCH_MESSAGES_MAX, ELEMENTS_MAX};
use broky_proto::v1::{ErrorCode, Message};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use svix_ksuid::{Ksuid, KsuidLike as _};

use crate::helpers::json_lists::{List, Pairs, TOO_MANY};
use crate::memory::account::{Account, Purpose};
use crate::worker::{QUICK_ELEMENTS_MAX, Session};

/// An upper bound for the memory of a header while the node decodes it.
pub(super) const BYTES_PER_HEADER: usize = 240;
/// The events of a subscription that neither have a message nor report a loss.
const QUIET_EVENTS: [&str; 5] = ["ready", "latest", "expired", "position", "heartbeat"];

/// A message from a line of JSON.
#[derive(PartialEq, Debug)]
pub struct JsonMessage {
    /// It has the line's `ttl_ms`, so it is the same in each retry.
    pub message: Message,
    /// The name of a job. A push ignores it.
    pub(super) name: Option<String>,
    /// The time until the line's `expires_ms`, if it has one.
    left_ms: Option<u32>,
}

impl JsonMessage {
    /// The time to live for a push now, with which a copy ends with its original. An expired message gets the shortest one.
    #[must_use]
    pub fn ttl_ms(&self) -> u32 {
        match (self.left_ms, self.message.ttl_ms) {
            (None, ttl_ms) => ttl_ms,
            (Some(left_ms), 0) => left_ms.max(1),
            (Some(left_ms), ttl_ms) => left_ms.clamp(1, ttl_ms),
        }
    }

    /// Whether the line's `expires_ms` has passed.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.left_ms == Some(0)
    }
}

/// A line of a subscription's stream.
#[derive(Deserialize)]
struct Event<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
}

/// One message. An unknown field is an error, because a misspelt field would silently lose its content.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(alias = "key_partition")]
    partition: Option<String>,
    partition_base64: Option<String>,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
    payload_base64: Option<String>,
    headers: Option<Pairs>,
    headers_base64: Option<Pairs>,
    retain: Option<bool>,
    ttl_ms: Option<u32>,
    expires_ms: Option<u64>,
    delay_ms: Option<u64>,
    due_ms: Option<u64>,
    /// The rest of the delay of a listed job.
    due_in_ms: Option<u64>,
    priority: Option<u32>,
    /// A number, or its digits as a string.
    #[serde(borrow)]
    if_offset: Option<&'a RawValue>,
    if_absent: Option<bool>,
    announce_expiry: Option<bool>,
    evictable: Option<bool>,
    uid: Option<String>,
    /// Tools that read numbers as floats change `ts_producer`, so `ts_producer_text` wins.
    #[serde(borrow)]
    ts_producer: Option<&'a RawValue>,
    #[serde(borrow)]
    ts_producer_text: Option<&'a RawValue>,
    /// The fields whose text is base64, in files that `broky sub` has written up to version 0.7.0.
    base64: Option<List<String>>,
    schedule: Option<IgnoredAny>,
    #[serde(borrow)]
    state: Option<&'a RawValue>,
    #[serde(borrow)]
    name: Option<&'a RawValue>,
    // A delivered message has these fields too, and can be pushed as it is.
    #[serde(rename = "type")]
    _type: Option<IgnoredAny>,
    #[serde(rename = "vbucket")]
    _vbucket: Option<IgnoredAny>,
    #[serde(rename = "offset")]
    _offset: Option<IgnoredAny>,
    #[serde(rename = "time_ms")]
    _time_ms: Option<IgnoredAny>,
    #[serde(rename = "crc32")]
    _crc32: Option<IgnoredAny>,
    #[serde(rename = "epoch")]
    _epoch: Option<IgnoredAny>,
    #[serde(rename = "ts_broker")]
    _ts_broker: Option<IgnoredAny>,
    #[serde(rename = "offset_text")]
    _offset_text: Option<IgnoredAny>,
    #[serde(rename = "ts_broker_text")]
    _ts_broker_text: Option<IgnoredAny>,
    #[serde(rename = "attempt")]
    _attempt: Option<IgnoredAny>,
    #[serde(rename = "id")]
    _id: Option<IgnoredAny>,
    #[serde(rename = "window_left_ms")]
    _window_left_ms: Option<IgnoredAny>,
    #[serde(rename = "failed_by")]
    _failed_by: Option<IgnoredAny>,
    #[serde(rename = "failed_at_ms")]
    _failed_at_ms: Option<IgnoredAny>,
    #[serde(rename = "error")]
    _error: Option<IgnoredAny>,
    #[serde(rename = "member")]
    _member: Option<IgnoredAny>,

    #[serde(rename = "receipt")]
    _receipt: Option<IgnoredAny>,
}

/// Passes each message of a body to `take`. The error names the first invalid line.
pub(super) fn messages(account: &Arc<Account>, body: &[u8], mut take: impl FnMut(JsonMessage)) -> Result<(), Refusal> {
    let malformed = |reason: String| Refusal::new(ErrorCode::Malformed, reason);
    // An error of serde has only a text. A client's words can follow in that text, but never begin it.
    let invalid = |too_many, place: &str, reason: String| {
        let code = if reason.starts_with(TOO_MANY) { too_many } else { ErrorCode::Malformed };
        Refusal::new(code, format!("{place}: {reason}"))
    };
    if matches!(body, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, b'{', ..] | [b'{', 0, ..]) {
        return Err(malformed("the body is UTF-16 or UTF-32: save it as UTF-8".to_owned()));
    }
    let mut count = 0;

    let (noun, texts): (_, Box<dyn Iterator<Item = &[u8]>>) = if is_array(body) {
        let List::<&RawValue>(elements) = serde_json::from_slice(trim(body))
            .map_err(|error| invalid(ErrorCode::BatchTooLarge, "the body is no JSON array", error.to_string()))?;
        ("element", Box::new(elements.into_iter().map(|raw| raw.get().as_bytes())))
    } else {
        ("line", Box::new(body.split(|byte| *byte == b'\n')))
    };
    for (line, number) in texts.zip(1..) {
        // A body that joins several files can have a byte order mark before any line.
        let line = trim(line);
        if line.is_empty() {
            continue;
        }
        if count == BATCH_MESSAGES_MAX {
            let reason = format!("the body has more than {BATCH_MESSAGES_MAX} messages");
            return Err(Refusal::new(ErrorCode::BatchTooLarge, reason));
        }
        let named = |reason| invalid(ErrorCode::MessageTooLarge, &format!("{noun} {number}"), reason);
        let _reservation = account.take(Purpose::Decoding, header_bytes(line))?;
        if let Some(message) = message_of_json(line).map_err(named)? {
            take(message);
            count += 1;
        }
    }
    if count == 0 && !is_array(body) {
        return Err(malformed("the body has no message".to_owned()));
    }
    Ok(())
}

/// Waits until the node may parse a body. Each of its fields and headers has a colon.
pub(super) async fn turn_for(session: &Session, body: Bytes) -> Bytes {
    let is_costly = memchr::memchr_iter(b':', &body).nth(4 * QUICK_ELEMENTS_MAX).is_some();
    if is_costly { session.turn_for(body).await } else { body }
}

/// An upper bound for the memory that the headers of a long line take when decoded. Each header has a colon.
fn header_bytes(line: &[u8]) -> usize {
    const SHORT_BYTES_MAX: usize = 64 << 10;
    if line.len() <= SHORT_BYTES_MAX {
        return 0;
    }
    // A field's name may have escapes.
    let names_headers = [&b"\"headers"[..], b"\\u00"].iter().any(|text| memchr::memmem::find(line, text).is_some());
    if names_headers { memchr::memchr_iter(b':', line).count().min(2 * ELEMENTS_MAX) * BYTES_PER_HEADER } else { 0 }
}

pub(super) fn is_array(body: &[u8]) -> bool {
    trim(body).starts_with(b"[")
}

fn trim(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).trim_ascii()
}

/// Reads one message from a JSON object. `None` for an event of a subscription, such as a heartbeat.
///
/// # Errors
/// A text for people.
pub fn message_of_json(line: &[u8]) -> Result<Option<JsonMessage>, String> {
    parse(line).map(Some).or_else(|reason| match serde_json::from_slice(line) {
        Ok(Event { kind }) if QUIET_EVENTS.contains(&kind) && line.starts_with(b"{") => Ok(None),
        Ok(Event { kind: kind @ ("gap" | "end") }) => {
            Err(format!("the event `{kind}` shows that messages are missing"))
        }
        Ok(_) | Err(_) => Err(reason),
    })
}

fn parse(line: &[u8]) -> Result<JsonMessage, String> {
    let line = str::from_utf8(line).map_err(|_| "the line is not UTF-8")?;
    if !line.starts_with('{') {
        return Err("each line must be one JSON object".to_owned());
    }
    let line: Line<'_> = serde_json::from_str(line).map_err(|error| describe(&error))?;
    if line.schedule.is_some() {
        return Err("a push cannot keep a `schedule`: enqueue the job, or remove the field to push one run".to_owned());
    }
    if line.state.is_some_and(|state| state.get() == r#""done""#) {
        return Err("the job is done, and its message is gone".to_owned());
    }
    let payload = line.payload.map(text_of);
    if [&line.headers, &line.headers_base64].into_iter().flatten().map(|it| it.0.len()).sum::<usize>() > ELEMENTS_MAX {
        return Err(TOO_MANY.to_owned());
    }
    let texts = line.headers.into_iter().flat_map(|it| it.0).map(|(name, value)| Ok((name, value.into())));
    let others =
        line.headers_base64.into_iter().flat_map(|it| it.0).map(|(name, value)| Ok((name, decode("headers", &value)?)));
    let uid = line.uid.map(|text| text.parse::<Ksuid>().map_err(|_| "`uid` is no KSUID")).transpose()?;
    let mut message = Message {
        key: either("key", line.key, line.key_base64)?.ok_or("the field `key` is missing")?,
        key_partition: either("partition", line.partition, line.partition_base64)?.unwrap_or_default(),
        payload: either("payload", payload.transpose()?, line.payload_base64)?.unwrap_or_default(),
        headers: texts.chain(others).collect::<Result<_, String>>()?,
        retain: line.retain.unwrap_or_default(),
        ttl_ms: line.ttl_ms.unwrap_or_default(),
        delay_ms: line.delay_ms.or(line.due_in_ms.filter(|_| line.due_ms.is_none())).unwrap_or_default(),
        due_ms: line.due_ms.unwrap_or_default(),
        priority: line.priority.unwrap_or_default(),
        if_offset: number("if_offset", line.if_offset)?,
        if_absent: line.if_absent.unwrap_or_default(),
        announce_expiry: line.announce_expiry.unwrap_or_default(),
        evictable: line.evictable.unwrap_or_default(),
        uid: uid.map(|uid| Bytes::copy_from_slice(uid.bytes())).unwrap_or_default(),
        ts_producer: number("ts_producer", line.ts_producer_text.or(line.ts_producer))?.unwrap_or_default(),
        ..Message::default()
    };
    for name in line.base64.iter().flat_map(|it| &it.0) {
        let field = match name.as_str() {
            "key" => Some(&mut message.key),
            "key_partition" => Some(&mut message.key_partition),
            "payload" => Some(&mut message.payload),
            other => other.strip_prefix("headers.").and_then(|header| message.headers.get_mut(header)),
        };
        let field = field.ok_or_else(|| format!("`base64` lists {name:?}, which is no field of the message"))?;
        *field = decode(name, &String::from_utf8_lossy(field))?;
    }
    let name = line.name.map(text_of).transpose()?;
    Ok(JsonMessage { message, name, left_ms: line.expires_ms.filter(|end_ms| *end_ms > 0).map(ms_until) })
}

/// The content of a string, or the JSON text of another value.
fn text_of(raw: &RawValue) -> Result<String, String> {
    match raw.get().starts_with('"') {
        true => serde_json::from_str(raw.get()).map_err(|error| describe(&error)),
        false => Ok(raw.get().to_owned()),
    }
}

fn ms_until(unix_ms: u64) -> u32 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u128::from(unix_ms).saturating_sub(now.as_millis()).try_into().unwrap_or(u32::MAX)
}

fn number<T: std::str::FromStr>(name: &str, raw: Option<&RawValue>) -> Result<Option<T>, String> {
    raw.map(|raw| raw.get().trim_matches('"').parse().map_err(|_| format!("`{name}` must be a whole number")))
        .transpose()
}

/// The bytes of a field that can be text or base64.
fn either(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("give only one of `{name}` and `{name}_base64`")),
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(base64)) => decode(name, &base64).map(Some),
    }
}

fn decode(name: &str, base64: &str) -> Result<Bytes, String> {
    let bytes = STANDARD_NO_PAD.decode(base64.trim_end_matches('='));
    bytes.map(Bytes::from).map_err(|error| format!("`{name}_base64` is not base64: {error}"))
}

/// The text of an error without its line number, which is always 1.
fn describe(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column ", " at column ")
}

#[cfg(test)]
mod tests {
    use broky_proto::limits::ELEMENTS_MAX;

    use super::*;

    fn messages(body: &[u8]) -> Result<Vec<Message>, Refusal> {
        let mut all = Vec::new();
        super::messages(&Account::new(0, 0, Arc::default()), body, |line| all.push(line.message)).map(|()| all)
    }

    #[test]
    fn long_list_is_refused_before_its_end_is_read() {
        assert!(TOO_MANY.contains(&ELEMENTS_MAX.to_string()));
        for (start, element, code) in [
            ("[", "0,", ErrorCode::BatchTooLarge),
            (r#"{"headers":{"#, r#""":"","#, ErrorCode::MessageTooLarge),
            (r#"{"base64":["#, r#""","#, ErrorCode::MessageTooLarge),
        ] {
            let cut = format!("{start}{}", element.repeat(ELEMENTS_MAX + 1));
            assert_eq!(messages(cut.as_bytes()).unwrap_err().code, code, "{start}");
        }
    }

    #[test]
    fn words_of_a_client_do_not_choose_the_code() {
        let line = format!(r#"{{"key":"k","{TOO_MANY}":1}}"#);
        assert_eq!(messages(line.as_bytes()).unwrap_err().code, ErrorCode::Malformed);
    }

    fn payloads(body: &str) -> Vec<Bytes> {
        messages(body.as_bytes()).unwrap().into_iter().map(|message| message.payload).collect()
    }

    #[test]
    fn files_from_windows_give_the_same_messages() {
        let clean = messages(b"{\"key\":\"a\"}\n{\"key\":\"b\"}\n").unwrap();
        assert_eq!(messages("\u{feff}{\"key\":\"a\"}\r\n\r\n \n\u{feff}{\"key\":\"b\"}".as_bytes()).unwrap(), clean);
    }

    #[test]
    fn payload_that_is_no_string_keeps_its_text() {
        let body = r#"{"key":"k","payload":{"b":1.50,"a":12345678901234567890123}}
            {"key":"k","payload":"a\n\u00fc"}
            {"key":"k","payload_base64":"/w"}"#;
        let expected: [&[u8]; 3] = [br#"{"b":1.50,"a":12345678901234567890123}"#, "a\nü".as_bytes(), b"\xff"];
        assert_eq!(payloads(body), expected);
    }

    #[test]
    fn delivered_message_can_be_pushed_again() {
        let line = r#"{"type":"message","key":"k","vbucket":1,"offset":"2","time_ms":3,"payload":"x"}"#;
        assert_eq!(payloads(line), ["x"]);
    }

    #[test]
    fn invalid_line_is_named() {
        for (body, words) in [
            (&b"{\"key\":\"a\"}\n\n{\"key\""[..], "line 3: EOF"),
            (b"{\"key\":\"a\",\"paylod\":1}", "line 1: unknown field `paylod`"),
            (b"{\"payload\":1}", "line 1: the field `key` is missing"),
            (b"{\"key\":\"a\",\"key_base64\":\"YQ==\"}", "line 1: give only one"),
            (b"{\"key_base64\":\"?\"}", "line 1: `key_base64` is not base64"),
            (b"{\"key\":\"a\"}{\"key\":\"b\"}", "line 1: trailing characters at column 12"),
            (br#"[{"key":"a"},7]"#, "element 2"),
            (b"{\"key\":\"\xfc\"}", "line 1: the line is not UTF-8"),
            (b"\xff\xfe{\0", "the body is UTF-16"),
            (b"\r\n", "the body has no message"),
        ] {
            let refusal = messages(body).unwrap_err();
            assert!(refusal.code == ErrorCode::Malformed && refusal.reason.starts_with(words), "{refusal}");
        }
    }
}
