//! The delays, priorities and conditions of the messages of `broky push`, and the lines of `--json`.

use broky_client::{AsMessage, MessageRef};
use broky_node::JsonMessage;
use serde::de::IgnoredAny;

/// A borrowed message with encoded terms.
pub(super) struct WithTerms<'a>(pub MessageRef<'a>, pub &'a [u8]);

impl AsMessage for WithTerms<'_> {
    fn as_message(&self) -> MessageRef<'_> {
        self.0
    }

    fn terms(&self) -> &[u8] {
        self.1
    }
}

/// Reads a line of JSON, which may be an element of an array. `None` for a line without a message.
pub(super) fn message_of_line(line: &[u8]) -> Result<Option<JsonMessage>, String> {
    let line = line.trim_ascii();
    let line = line.strip_prefix(b"[").unwrap_or(line);
    let line = line.strip_suffix(b"]").or(line.strip_suffix(b",")).unwrap_or(line).trim_ascii();
    if line.is_empty() { Ok(None) } else { broky_node::message_of_json(line) }
}

/// The filter of `jq` that makes JSON lines of the input, when a line shows that it has another layout.
pub(super) fn filter_for_layout(line: &[u8]) -> Option<&'static str> {
    let is_array = || serde_json::from_slice::<Vec<IgnoredAny>>(line).is_ok_and(|all| all.len() > 1);
    if line.ends_with(br#""jobs":["#) {
        Some(".jobs[]")
    } else {
        (line.trim_ascii() == b"{" || line.starts_with(b"[") && is_array()).then_some("arrays[], objects")
    }
}
