//! Parses times as people write them: `10m` (ago), `1h30m`, `2026-12-18`, `2026-12-18T10:30:00+01:00`.

use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeZone as _, Utc};

/// The accepted formats that have no time zone. The parser reads them as local time.
const LOCAL_FORMS: [&str; 4] = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M", "%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"];

/// Parses a time. Returns nanoseconds since the Unix epoch, or `None` when the text is no time.
pub fn parse_moment(text: &str) -> Option<i64> {
    // Accept a duration only with a unit, because `--from` treats a plain number as a file name.
    if text.ends_with(|c: char| c.is_ascii_alphabetic())
        && let Ok(ago) = humantime::parse_duration(text)
    {
        let now = Utc::now().timestamp_nanos_opt()?;
        return Some(now.saturating_sub(i64::try_from(ago.as_nanos()).unwrap_or(i64::MAX)).max(0));
    }
    if let Ok(moment) = DateTime::parse_from_rfc3339(text) {
        return moment.timestamp_nanos_opt();
    }
    let day = NaiveDate::parse_from_str(text, "%Y-%m-%d").ok().map(|day| day.and_time(NaiveTime::MIN));
    let local = LOCAL_FORMS.iter().find_map(|form| NaiveDateTime::parse_from_str(text, form).ok()).or(day)?;
    Local.from_local_datetime(&local).earliest()?.timestamp_nanos_opt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_durations_dates_and_times() {
        let now = Utc::now().timestamp_nanos_opt().unwrap();
        let ago = (now - parse_moment("10m").unwrap()) / 1_000_000_000;
        assert!((599..=601).contains(&ago), "{ago}");
        let ago = (now - parse_moment("1h30m").unwrap()) / 1_000_000_000;
        assert!((5399..=5401).contains(&ago), "{ago}");
        assert_eq!(parse_moment("1000000d"), Some(0), "before the epoch");
        let exact = parse_moment("2026-12-18T10:30:00+01:00").unwrap();
        assert_eq!(DateTime::from_timestamp_nanos(exact).to_rfc3339(), "2026-12-18T09:30:00+00:00");
        for good in ["2026-12-18", "2026-12-18T10:30", "2026-12-18 10:30:05", "2026-12-18T10:30:05.25Z"] {
            assert!(parse_moment(good).is_some(), "{good}");
        }
        for other in ["latest", "10", "m", "-5m", "position", "2026-13-01", "1st", "1h30", "0", ""] {
            assert_eq!(parse_moment(other), None, "{other}");
        }
    }
}
