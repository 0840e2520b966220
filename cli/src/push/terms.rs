//! The flags of `broky push` for delays, priorities and conditions, and the lines of `--json`.

use std::time::Duration;

use broky_client::{AsMessage, Message, MessageRef};
use broky_proto::v1;
use broky_shell::units::parse_time;
use serde::de::IgnoredAny;

use crate::sub::time::parse_moment;

#[derive(Debug, clap::Args)]
pub(crate) struct TermFlags {
    /// Groups hold each message back for this time, such as `30m`. Subscriptions get it at once.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    delay: Option<Duration>,
    /// The same until a time, such as `2027-01-18T10:30`.
    #[arg(long, value_name = "TIME", value_parser = parse_due, conflicts_with = "delay")]
    due: Option<u64>,
    /// Groups deliver higher priorities first: 0 to 9. Default: 0.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=9))]
    priority: Option<u32>,
    /// Store the value only if its key has none.
    #[arg(long, requires = "retain")]
    if_absent: bool,
    /// Store the value only if the present one has this offset.
    #[arg(long, value_name = "OFFSET", requires = "retain", conflicts_with = "if_absent")]
    if_offset: Option<u64>,
    /// When the value expires, subscribers get an empty message with its key.
    #[arg(long, requires_all = ["retain", "ttl"])]
    announce_expiry: bool,
    /// When the room for values is short, the cluster may remove this one, oldest first.
    #[arg(long, requires = "retain")]
    evictable: bool,
}

/// A borrowed message with encoded terms.
pub(super) struct WithTerms<'a>(pub MessageRef<'a>, pub &'a [u8]);

impl TermFlags {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self { delay, due, priority, if_absent, if_offset, announce_expiry, evictable } = *self;
        let delay_ms = delay.unwrap_or_default().as_micros().div_ceil(1_000).try_into().unwrap_or(u64::MAX);
        v1::Message {
            delay_ms,
            due_ms: due.unwrap_or(0),
            priority: priority.unwrap_or(0),
            if_absent,
            if_offset,
            announce_expiry,
            evictable,
            ..v1::Message::default()
        }
        .encode_terms()
    }
}

impl AsMessage for WithTerms<'_> {
    fn as_message(&self) -> MessageRef<'_> {
        self.0
    }

    fn terms(&self) -> &[u8] {
        self.1
    }
}

/// Reads a line of JSON, which may be an element of an array. `None` for a line without a message.
pub(super) fn message_of_line(line: &[u8]) -> Option<Result<Message, String>> {
    let line = line.trim_ascii();
    let line = line.strip_prefix(b"[").unwrap_or(line);
    let line = line.strip_suffix(b"]").or(line.strip_suffix(b",")).unwrap_or(line).trim_ascii();
    (!line.is_empty()).then(|| broky_node::message_of_json(line).map(Message::from))
}

/// Returns Unix milliseconds.
pub(crate) fn parse_due(text: &str) -> Result<u64, &'static str> {
    let unix_ns = parse_moment(text).filter(|_| parse_time(text).is_err());
    unix_ns
        .map(|it| it.max(1).unsigned_abs().div_ceil(1_000_000))
        .ok_or("this is no time such as 2027-01-18T10:30; for a duration, use --delay")
}

/// Whether a line shows that the input is indented JSON, or an array in one line.
pub(super) fn is_other_layout(line: &[u8]) -> bool {
    line.trim_ascii() == b"{"
        || line.starts_with(b"[") && serde_json::from_slice::<Vec<IgnoredAny>>(line).is_ok_and(|all| all.len() > 1)
}
