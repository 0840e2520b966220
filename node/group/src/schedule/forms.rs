//! Rewrites the cron expressions of other schedulers into the form that a group stores.
//!
//! **Invariant:** a stored form passes unchanged. So setting a stored schedule again changes nothing.
//!
//! Invalid parts pass unchanged, and the parser names their fault.

use broky_proto::v1;
use croner::parser::Year;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::{ScheduleError, TEXT_BYTES_MAX, Zones, parse_cron};

const MONTHS: [&str; 12] = ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
/// From the seconds to the weekday.
const FIELDS: [Field; 6] = [
    Field { first: 0, last: 59, names: &[] },
    Field { first: 0, last: 59, names: &[] },
    Field { first: 0, last: 23, names: &[] },
    Field { first: 1, last: 31, names: &[] },
    Field { first: 1, last: 12, names: &MONTHS },
    Field { first: 0, last: 6, names: &WEEKDAYS },
];

/// The values of one field of an expression.
struct Field {
    first: usize,
    last: usize,
    names: &'static [&'static str],
}

/// Gives a schedule its stored form.
pub(crate) fn normalize(schedule: &mut v1::Schedule, zones: &Zones) -> Result<(), ScheduleError> {
    let v1::Schedule { cron, zone, .. } = schedule;
    if cron.len().max(zone.len()) > TEXT_BYTES_MAX {
        return Err(ScheduleError::TooLong);
    }
    let with_zone = ["CRON_TZ=", "TZ="].into_iter().find_map(|prefix| cron.trim().strip_prefix(prefix));
    if let Some((inner, rest)) = with_zone.and_then(|text| text.split_once(char::is_whitespace)) {
        if !zone.is_empty() && !zone.eq_ignore_ascii_case(inner) {
            return Err(ScheduleError::TwoZones { inner: inner.to_owned(), outer: zone.clone() });
        }
        inner.clone_into(zone);
        *cron = rest.trim().to_owned();
    }
    if let Some(found) = zones.find(zone).filter(|_| !zone.is_empty())
        && let Some(name) = found.iana_name()
    {
        name.clone_into(zone);
    }
    if parse_cron(cron, Year::Disallowed).is_err()
        && let Some(rewritten) = rewrite(cron)
    {
        *cron = rewritten;
    }
    Ok(())
}

/// A text with both clear spellings, when Quartz or cron would run the expression on other days than broky does.
pub(crate) fn weekday_warning(expression: &str) -> Option<String> {
    let fields: Vec<_> = expression.split_whitespace().skip_while(|field| field.contains('=')).collect();
    match *fields {
        [_, _, _, "?", _, weekday, ..] => quartz_warning(weekday),
        [_, _, day, _, weekday] | [_, _, _, day, _, weekday, ..] => crontab_warning(day, weekday),
        _ => None,
    }
}

/// Vixie cron and cronie need both the day and the weekday when one of the two begins with `*`. For a step such as `*/2`,
/// broky needs only one of them. Stored schedules rely on that, so the meaning stays.
fn crontab_warning(day: &str, weekday: &str) -> Option<String> {
    let is_open = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
    let needs_both = is_open(day) || is_open(weekday) || weekday.starts_with('+');
    let cron_needs_both = day.starts_with('*') || weekday.starts_with('*');
    (cron_needs_both && !needs_both && !are_both_daily(day, weekday)).then(|| {
        let days = day.replacen("*/", "1-31/", 1);
        let weekdays = weekday.replacen("*/", "0-6/", 1);
        format!(
            "the day {day:?} with the weekday {weekday:?} is ambiguous: write the weekday \"+{weekday}\" if both must match, \
             as in a crontab, or {days:?} with {weekdays:?} if one is enough, as in a stored schedule"
        )
    })
}

/// Whether both fields match each day of a long month, as `*/1` and `0-6` do.
fn are_both_daily(day: &str, weekday: &str) -> bool {
    let Ok(both) = parse_cron(&format!("0 0 {day} * +{weekday}"), Year::Disallowed) else { return false };
    let mut january = (0..31).flat_map(|days| Timestamp::from_second(days * 86_400));
    january.all(|midnight| both.is_time_matching(&midnight.to_zoned_datetime(TimeZone::UTC)).unwrap_or(false))
}

/// An expression with seconds, and with `?` as its day of the month, may be from Quartz, whose Sunday is 1. Spring has the same
/// form, and counts as broky does.
fn quartz_warning(field: &str) -> Option<String> {
    let quartz = name_weekdays(field, 1)?;
    let unix = name_weekdays(field, 0)?;
    (quartz != unix).then(|| {
        format!("the weekday {field:?} is ambiguous: write {quartz:?} if it is from Quartz, or {unix:?} if Sunday is 0, as in a stored schedule")
    })
}

/// Replaces the numbers of weekdays by names. `None` when a number is no weekday.
fn name_weekdays(field: &str, sunday: usize) -> Option<String> {
    let mut named = String::new();
    for part in field.split_inclusive(|c: char| !c.is_ascii_digit()) {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        if rest == part || named.ends_with(['/', '#']) {
            named += part;
            continue;
        }
        let number = part.strip_suffix(rest)?.parse::<usize>().ok().filter(|number| *number <= 7)?;
        named += WEEKDAYS.get(number.checked_sub(sunday)? % 7)?;
        named += rest;
    }
    Some(named)
}

/// `None` for a wrong number of fields.
fn rewrite(expression: &str) -> Option<String> {
    let mut texts: Vec<_> = expression.split_whitespace().collect();
    // The seventh field of Quartz is the year.
    if let [_, _, _, _, _, _, "*"] = *texts {
        texts.pop();
    }
    let skipped = FIELDS.len().checked_sub(texts.len()).filter(|skipped| *skipped <= 1)?;
    let fields = texts.iter().zip(FIELDS.iter().skip(skipped)).map(|(text, field)| {
        // A `+` before the weekdays belongs to the whole list.
        let (sign, list) = text.split_at(usize::from(field.names == WEEKDAYS && text.starts_with('+')));
        let items = list.split(',').map(|item| field.rewrite(item).unwrap_or_else(|| item.to_owned()));
        sign.to_owned() + &items.collect::<Vec<_>>().join(",")
    });
    Some(fields.collect::<Vec<_>>().join(" "))
}

impl Field {
    /// Rewrites a step without a range, or a range that wraps around. `None` for any other item of a list.
    fn rewrite(&self, item: &str) -> Option<String> {
        let (range, step) = item.split_once('/').or_else(|| item.contains('-').then_some((item, "1")))?;
        let step = step.parse::<usize>().ok().filter(|step| *step > 0)?;
        let Some((start, end)) = range.split_once('-') else {
            if range.is_empty() || self.value(range)? == self.first {
                return Some(format!("*/{step}"));
            }
            return Some(format!("{}-{}/{step}", self.text(self.value(range)?), self.text(self.last)));
        };
        let start = self.value(start)?;
        let end = self.value(end).filter(|end| *end < start)?;
        let values = (start..=self.last).chain(self.first..=end).step_by(step);
        Some(values.map(|value| self.text(value)).collect::<Vec<_>>().join(","))
    }

    fn value(&self, text: &str) -> Option<usize> {
        let named = self.names.iter().position(|name| name.eq_ignore_ascii_case(text)).map(|at| at + self.first);
        named.or_else(|| text.parse().ok()).filter(|value| (self.first..=self.last).contains(value))
    }

    fn text(&self, value: usize) -> String {
        self.names.get(value - self.first).map_or_else(|| value.to_string(), |name| (*name).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(cron: &str, zone: &str) -> Result<[String; 2], ScheduleError> {
        let mut schedule = v1::Schedule { every_ms: 0, cron: cron.into(), zone: zone.into() };
        normalize(&mut schedule, &Zones::default())?;
        parse_cron(&schedule.cron, Year::Disallowed).map(|_| [schedule.cron, schedule.zone])
    }

    #[test]
    fn forms_of_other_schedulers_become_strict_ones() {
        for (given, expected) in [
            ("0/15 /2 * * *", "*/15 */2 * * *"),
            ("1,5/10 * 1/2 feb/3 *", "1,5-59/10 * */2 FEB-DEC/3 *"),
            ("0 22-4/2 * NOV-FEB fri-mon", "0 22,0,2,4 * NOV,DEC,JAN,FEB FRI,SAT,SUN,MON"),
            ("0 0 * * 6-0", "0 0 * * SAT,SUN"),
            ("0 0 */2 * +6-0", "0 0 */2 * +SAT,SUN"),
            ("0 0/5 * * * ? *", "0 */5 * * * ?"),
        ] {
            assert_eq!(stored(given, "").unwrap(), [expected, ""]);
        }
    }

    #[test]
    fn strict_forms_stay_unchanged() {
        for given in [" 0  2 * * fri-sun", "@daily", "0 0 0 ? * 6L", "0-59/15 * * * *"] {
            assert_eq!(stored(given, "UTC").unwrap(), [given, "UTC"]);
        }
    }

    #[test]
    fn invalid_forms_stay_invalid() {
        for given in ["0/0 * * * *", "61/5 * * * *", "70-5 * * * *", "0 0 0 * * ? 2030", "TZ=UTC", "- / é * *"] {
            assert!(matches!(stored(given, ""), Err(ScheduleError::Cron { .. })), "{given}");
        }
    }

    #[test]
    fn zone_moves_out_of_the_expression() {
        assert_eq!(stored("CRON_TZ=utc  0 2 * * *", "").unwrap(), ["0 2 * * *", "UTC"]);
        assert!(matches!(stored("TZ=UTC @daily", "Asia/Tokyo"), Err(ScheduleError::TwoZones { .. })));
    }

    #[test]
    fn ambiguous_weekday_gets_both_meanings() {
        for (field, quartz, unix) in [("6L", "FRIL", "SATL"), ("2-6/2,7#3", "MON-FRI/2,SAT#3", "TUE-SAT/2,SUN#3")] {
            let warning = weekday_warning(&format!("TZ=UTC 0 15 10 ? * {field}")).unwrap();
            assert!(warning.contains(&format!("write {quartz:?} if it is from Quartz, or {unix:?}")), "{warning}");
            assert!(stored(&format!("0 15 10 ? * {quartz}"), "").is_ok());
        }
        for clear in ["0 0 * * 6L", "0 0 0 * * 1-5", "0 0 0 ? * 0-4", "0 0 0 ? * FRI#3", "0 0 0 ? * *"] {
            assert_eq!(weekday_warning(clear), None);
        }
    }

    #[test]
    fn warning_appears_exactly_when_cron_runs_on_other_days() {
        let days_of = |expression: &str| -> Vec<bool> {
            let cron = parse_cron(&stored(expression, "").unwrap()[0], Year::Disallowed).unwrap();
            let midnight = |days: i64| Timestamp::from_second(days * 86_400).unwrap().to_zoned_datetime(TimeZone::UTC);
            (0..90).map(|days| cron.is_time_matching(&midnight(days)).unwrap()).collect()
        };
        for day in ["*", "*,1", "1,*", "*/1", "*/2", "*/9,2", "1/2", "1-7", "1-31", "L"] {
            for weekday in ["*", "*/1", "*/7", "MON", "0-6", "FRI-MON", "SUN#1"] {
                let cron_needs_both = day.starts_with('*') || weekday.starts_with('*');
                let pairs = days_of(&format!("0 0 {day} * *")).into_iter().zip(days_of(&format!("0 0 * * {weekday}")));
                let in_cron: Vec<_> = pairs.map(|(a, b)| if cron_needs_both { a && b } else { a || b }).collect();
                let line = format!("0 0 {day} * {weekday}");
                let differs = days_of(&line) != in_cron;
                for form in [line.clone(), format!("TZ=UTC {line}"), format!("0 {line}"), format!("0 {line} *")] {
                    assert_eq!(weekday_warning(&form).is_some(), differs, "{form}");
                }
                let advised = format!("0 0 {day} * +{weekday}");
                assert_eq!(weekday_warning(&advised), None);
                assert!(!differs || days_of(&advised) == in_cron, "{advised}");
                if let Some(warning) = weekday_warning(&line) {
                    let quoted: Vec<_> = warning.split('"').collect();
                    let either = format!("0 0 {} * {}", quoted[7], quoted[9]);
                    assert_eq!((weekday_warning(&either), days_of(&either)), (None, days_of(&line)), "{either}");
                }
            }
        }
    }
}
