//! Reads messages from JSON lines.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use broky_proto::error::Refusal;
use broky_proto::limits::BATCH_MESSAGES_MAX;
use broky_proto::v1::{ErrorCode, Message};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// One message. An unknown field is an error, because a misspelt field would silently lose its content.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    key: Option<String>,
    key_base64: Option<String>,
    partition: Option<String>,
    partition_base64: Option<String>,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
    payload_base64: Option<String>,
    headers: Option<BTreeMap<String, String>>,
    headers_base64: Option<BTreeMap<String, String>>,
    retain: Option<bool>,
    ttl_ms: Option<u32>,
    // A delivered message has these fields too, and can be pushed as it is.
    #[serde(rename = "type")]
    _type: Option<IgnoredAny>,
    #[serde(rename = "vbucket")]
    _vbucket: Option<IgnoredAny>,
    #[serde(rename = "offset")]
    _offset: Option<IgnoredAny>,
    #[serde(rename = "time_ms")]
    _time_ms: Option<IgnoredAny>,
}

/// The messages of a body. The error names the first invalid line.
pub(super) fn messages(body: &[u8]) -> Result<Vec<Message>, Refusal> {
    let malformed = |reason: String| Refusal::new(ErrorCode::Malformed, reason);
    if matches!(body, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, b'{', ..] | [b'{', 0, ..]) {
        return Err(malformed("the body is UTF-16 or UTF-32: save it as UTF-8".to_owned()));
    }
    let mut messages = Vec::new();
    for (line, number) in body.split(|byte| *byte == b'\n').zip(1..) {
        // A body that joins several files can have a byte order mark before any line.
        let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii();
        if line.is_empty() {
            continue;
        }
        if messages.len() == BATCH_MESSAGES_MAX {
            let reason = format!("the body has more than {BATCH_MESSAGES_MAX} messages");
            return Err(Refusal::new(ErrorCode::BatchTooLarge, reason));
        }
        messages.push(message(line).map_err(|reason| malformed(format!("line {number}: {reason}")))?);
    }
    if messages.is_empty() {
        return Err(malformed("the body has no message".to_owned()));
    }
    Ok(messages)
}

fn message(line: &[u8]) -> Result<Message, String> {
    let line = str::from_utf8(line).map_err(|_| "the line is not UTF-8")?;
    if !line.starts_with('{') {
        return Err("each line must be one JSON object".to_owned());
    }
    let line: Line<'_> = serde_json::from_str(line).map_err(|error| describe(&error))?;
    let payload = line.payload.map(|raw| match raw.get().starts_with('"') {
        true => serde_json::from_str(raw.get()).map_err(|error| describe(&error)),
        false => Ok(raw.get().to_owned()),
    });
    let texts = line.headers.into_iter().flatten().map(|(name, value)| Ok((name, value.into())));
    let others = line.headers_base64.into_iter().flatten().map(|(name, value)| Ok((name, decode("headers", &value)?)));
    Ok(Message {
        key: either("key", line.key, line.key_base64)?.ok_or("the field `key` is missing")?,
        key_partition: either("partition", line.partition, line.partition_base64)?.unwrap_or_default(),
        payload: either("payload", payload.transpose()?, line.payload_base64)?.unwrap_or_default(),
        headers: texts.chain(others).collect::<Result<_, String>>()?,
        retain: line.retain.unwrap_or_default(),
        ttl_ms: line.ttl_ms.unwrap_or_default(),
        ..Message::default()
    })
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
    use super::*;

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
            (b"[{\"key\":\"a\"}]", "line 1: each line must be one JSON object"),
            (b"{\"key\":\"\xfc\"}", "line 1: the line is not UTF-8"),
            (b"\xff\xfe{\0", "the body is UTF-16"),
            (b"\r\n", "the body has no message"),
        ] {
            let refusal = messages(body).unwrap_err();
            assert!(refusal.code == ErrorCode::Malformed && refusal.reason.starts_with(words), "{refusal}");
        }
    }
}
