//! Parses times as people write them: `10m` (ago), `1h30m`, `2026-12-18`, `2026-12-18T10:30:00+01:00`.

use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

/// Parses a time. Returns nanoseconds since the Unix epoch, or `None` when the text is no time.
///
/// A date or time without an offset or a zone is local time.
pub fn parse_moment(text: &str) -> Option<i64> {
    // A plain number is more likely a mistaken offset than a duration, or a date such as 20261218.
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    if text.ends_with(|c: char| c.is_ascii_alphabetic())
        && let Ok(ago) = humantime::parse_duration(text)
    {
        let now = i64::try_from(Timestamp::now().as_nanosecond()).ok()?;
        return Some(now.saturating_sub(i64::try_from(ago.as_nanos()).unwrap_or(i64::MAX)).max(0));
    }
    let pieces = Pieces::parse(text).ok()?;
    let zone = match pieces.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => pieces.to_time_zone().ok()?.unwrap_or_else(TimeZone::system),
    };
    let civil = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    zone.to_timestamp(civil).ok()?.as_nanosecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_durations_dates_and_times() {
        let now = i64::try_from(Timestamp::now().as_nanosecond()).unwrap();
        let ago = (now - parse_moment("10m").unwrap()) / 1_000_000_000;
        assert!((599..=601).contains(&ago), "{ago}");
        let ago = (now - parse_moment("1h30m").unwrap()) / 1_000_000_000;
        assert!((5399..=5401).contains(&ago), "{ago}");
        assert_eq!(parse_moment("1000000d"), Some(0), "before the epoch");
        for exact in ["1970-01-02T01:00:01+01:00", "1970-01-02 00:00:01Z"] {
            assert_eq!(parse_moment(exact), Some(86_401_000_000_000), "{exact}");
        }
        for good in ["2026-12-18", "2026-12-18T10:30", "2026-12-18 10:30:05", "2026-12-18T10:30:05.25Z"] {
            assert!(parse_moment(good).is_some(), "{good}");
        }
        for other in ["latest", "10", "20261218", "m", "-5m", "position", "2026-13-01", "1st", "1h30", "0", ""] {
            assert_eq!(parse_moment(other), None, "{other}");
        }
    }
}
