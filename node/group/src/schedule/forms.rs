//! Rewrites the cron expressions of other schedulers into the form that a group stores.
//!
//! **Invariant:** broky 0.5 can read each stored form, and a schedule that it accepts stays unchanged. So any coordinator can
//! continue a schedule, and setting a stored schedule again changes nothing.
//!
//! Invalid parts pass unchanged, and the parser names their fault.

use broky_proto::v1;
use croner::parser::Year;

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

/// A warning about numbered weekdays in an expression that may be from Quartz, whose Sunday is 1. Such an expression has seconds,
/// and `?` as its day of the month. Spring has the same form and counts as broky does, so the expression is no error.
#[must_use]
pub fn weekday_warning(expression: &str) -> Option<String> {
    let fields: Vec<_> = expression.split_whitespace().skip_while(|field| field.contains('=')).collect();
    let [_, _, _, "?", _, field, ..] = *fields else { return None };
    let quartz = name_weekdays(field, 1)?;
    let unix = name_weekdays(field, 0)?;
    (quartz != unix).then(|| {
        format!("the weekday {field:?} is ambiguous: it runs as {unix:?}; write {quartz:?} if it is from Quartz")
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
        let items = text.split(',').map(|item| field.rewrite(item).unwrap_or_else(|| item.to_owned()));
        items.collect::<Vec<_>>().join(",")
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
            assert!(warning.contains(&format!("runs as {unix:?}; write {quartz:?}")), "{warning}");
            assert!(stored(&format!("0 15 10 ? * {quartz}"), "").is_ok());
        }
        for clear in ["0 0 * * 6L", "0 0 0 * * 1-5", "0 0 0 ? * 0-4", "0 0 0 ? * FRI#3", "0 0 0 ? * *"] {
            assert_eq!(weekday_warning(clear), None);
        }
    }
}
