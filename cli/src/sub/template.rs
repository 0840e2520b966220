//! `sub --format '%k %p\\n'`: prints each message with a template. Placeholders such as `%k` stand for message fields.

use std::io::{self, Write};

use broky_client::MessageView;
use broky_flags::placeholders::{Part, Template};
use jiff::Timestamp;

pub(super) fn write_template(
    out: &mut impl Write,
    template: &Template,
    message: &MessageView<'_>,
    attempt: u32,
) -> io::Result<()> {
    for part in &template.0 {
        match part {
            Part::Text(text) => out.write_all(text.as_bytes())?,
            Part::Key => out.write_all(message.key())?,
            Part::Payload => out.write_all(message.payload())?,
            // Without a key_partition, the key takes its place.
            Part::Partition if message.key_partition().is_empty() => out.write_all(message.key())?,
            Part::Partition => out.write_all(message.key_partition())?,
            Part::Headers => write_headers(out, message)?,
            Part::Time => write!(out, "{}", show_moment(message.ts_broker()))?,
            Part::VBucket => write!(out, "{}", message.vbucket())?,
            Part::Attempt => write!(out, "{attempt}")?,
            Part::Offset => write!(out, "{}", message.offset())?,
        }
    }
    Ok(())
}

/// Writes the headers as `name=value`, separated by commas and sorted by name.
fn write_headers(out: &mut impl Write, message: &MessageView<'_>) -> io::Result<()> {
    let mut headers: Vec<_> = message.headers().into_iter().collect();
    headers.sort_unstable();
    for (at, (name, value)) in headers.iter().enumerate() {
        let separator = if at > 0 { "," } else { "" };
        write!(out, "{separator}{name}=")?;
        out.write_all(value)?;
    }
    Ok(())
}

/// Formats a time in UTC, with nanoseconds: `2026-12-18T09:30:00.123456789Z`.
#[expect(clippy::expect_used, reason = "nanoseconds in an `i64` reach 292 years from 1970")]
fn show_moment(unix_ns: i64) -> String {
    let moment = Timestamp::from_nanosecond(unix_ns.into()).expect("the year has four digits");
    format!("{moment:.9}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_shown_in_utc_with_nanoseconds() {
        assert_eq!(show_moment(60_000_000_000), "1970-01-01T00:01:00.000000000Z");
    }
}
