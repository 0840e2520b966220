//! Writes JSON that every reader of lines takes for one line.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

/// JSON allows these characters in a string, but Python's `splitlines` and other readers end a line at them.
const LINE_ENDS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

struct OneLine;

/// Does the same as `serde_json::to_writer`, and also escapes the line ends of Unicode.
///
/// # Errors
/// When `out` fails, or the value has no form in JSON.
pub(crate) fn write_json(out: impl Write, value: &(impl Serialize + ?Sized)) -> serde_json::Result<()> {
    value.serialize(&mut Serializer::with_formatter(out, OneLine))
}

/// Like [`write_json`], for a long text.
///
/// # Errors
/// When `out` fails.
pub(crate) fn write_text(out: impl Write, text: &str) -> serde_json::Result<()> {
    if text.is_ascii() { serde_json::to_writer(out, text) } else { write_json(out, text) }
}

impl Formatter for OneLine {
    fn write_string_fragment<W: Write + ?Sized>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        if text.is_ascii() {
            return out.write_all(text.as_bytes());
        }
        text.split_inclusive(LINE_ENDS).try_for_each(|line| {
            match line.strip_suffix(LINE_ENDS).zip(line.chars().last()) {
                Some((before, end)) => write!(out, "{before}\\u{:04x}", u32::from(end)),
                None => out.write_all(line.as_bytes()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn line_ends_of_unicode_are_escaped() {
        let mut out = Vec::new();
        super::write_json(&mut out, "Å\u{85}\u{2028}\n\u{2029}é").unwrap();
        assert_eq!(out, r#""Å\u0085\u2028\n\u2029é""#.as_bytes());
    }
}
