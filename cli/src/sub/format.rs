//! Writes a message in the format of `sub --format`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broky_client::MessageView;
use serde::Serialize;
use svix_ksuid::{Ksuid, KsuidLike as _};

use super::args::Format;
use super::template::write_template;

pub(super) fn write_message(
    out: &mut impl Write,
    format: &Format,
    message: &MessageView<'_>,
    attempt: Option<u32>,
) -> io::Result<()> {
    match format {
        Format::Payload => out.write_all(message.payload()),
        Format::Lines => {
            out.write_all(message.payload())?;
            out.write_all(b"\n")
        }
        Format::Json => {
            broky_node::write_json(&mut *out, &Json::new(message, attempt))?;
            out.write_all(b"\n")
        }
        Format::Template(template) => write_template(out, template, message, attempt.unwrap_or(1)),
    }
}

/// The fields of a message for `--format json`. A field that is not valid UTF-8 is encoded in base64. The list `base64`
/// names these encoded fields.
#[derive(Serialize)]
pub(crate) struct Json<'a> {
    key: Cow<'a, str>,
    key_partition: Cow<'a, str>,
    payload: Cow<'a, str>,
    headers: BTreeMap<String, String>,
    uid: Option<String>,
    ts_producer: i64,
    /// The value of `ts_producer` as a string, because many programs read JSON numbers as floats and lose the last
    /// digits.
    ts_producer_text: String,
    retain: bool,
    ttl_ms: u32,
    crc32: u32,
    ts_broker: i64,
    ts_broker_text: String,
    epoch: u64,
    vbucket: u16,
    offset: u64,
    /// Only for an offset that a float would round, because nodes of 0.5.0 reject this field in a push.
    #[serde(skip_serializing_if = "Option::is_none")]
    offset_text: Option<String>,
    base64: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    announce_expiry: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    evictable: Option<bool>,
}

impl<'a> Json<'a> {
    pub(crate) fn new(message: &MessageView<'a>, attempt: Option<u32>) -> Self {
        let mut base64 = Vec::new();
        let mut text = |name: &str, bytes: &'a [u8]| match std::str::from_utf8(bytes) {
            Ok(text) => Cow::Borrowed(text),
            Err(_) => {
                base64.push(name.to_owned());
                Cow::Owned(STANDARD.encode(bytes))
            }
        };
        let (key, key_partition) = (text("key", message.key()), text("key_partition", message.key_partition()));
        let payload = text("payload", message.payload());
        let headers = message.headers().into_iter().map(|(name, value)| {
            let value = String::from_utf8(value.to_vec()).unwrap_or_else(|_| {
                base64.push(format!("headers.{name}"));
                STANDARD.encode(&value)
            });
            (name, value)
        });
        Self {
            key,
            key_partition,
            payload,
            headers: headers.collect(),
            uid: message.uid().map(|uid| Ksuid::from_bytes(uid).to_string()),
            ts_producer: message.ts_producer(),
            ts_producer_text: message.ts_producer().to_string(),
            retain: message.retain(),
            ttl_ms: message.ttl_ms(),
            crc32: message.crc32(),
            ts_broker: message.ts_broker(),
            ts_broker_text: message.ts_broker().to_string(),
            epoch: message.epoch().0,
            vbucket: message.vbucket().0,
            offset: message.offset().0,
            offset_text: (message.offset().0 >= 1 << f64::MANTISSA_DIGITS).then(|| message.offset().0.to_string()),
            base64,
            attempt,
            priority: Some(message.priority()).filter(|it| *it > 0),
            announce_expiry: message.announces_expiry().then_some(true),
            evictable: message.is_evictable().then_some(true),
        }
    }
}
