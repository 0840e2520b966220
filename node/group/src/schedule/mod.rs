//! The due times of a job that repeats: an interval, or a cron expression in a time zone.
//!
//! An interval is elapsed time, so no wall clock can change it. A cron time is a time of day, and follows the calendar clock.
//!
//! Summer time follows Vixie cron. A fixed time that the change skips is due right after the change, and one that the change
//! repeats is due once. An expression with a wildcard in its time follows the clock through both.

mod forms;
mod zones;

use broky_proto::error::Refusal;
use broky_proto::limits::DELAY_MS_MAX;
use broky_proto::v1;
use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use thiserror::Error;

pub(crate) use self::forms::{normalize, weekday_warning};
pub use self::zones::{ZoneRules, Zones};
use crate::clock::Clock;

const NS_PER_MS: i64 = 1_000_000;
const EVERY_MS_MIN: u64 = 100;
const TEXT_BYTES_MAX: usize = 256;
/// When the calendar clock is this far behind an earlier reading, one of the two is wrong: an hour.
pub(crate) const CLOCK_BEHIND_MS_MAX: i64 = 3_600_000;

/// A valid schedule.
pub(crate) enum Schedule {
    Every { interval_ms: i64 },
    Cron(String, TimeZone),
}

/// The due time of one run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Due {
    /// When the run is due, on the cluster clock.
    pub(crate) cluster_ns: i64,
    /// The same time for people and programs. It identifies the run.
    pub(crate) unix_ms: i64,
}

/// Why a schedule is rejected. Correct it, and enqueue the job again.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum ScheduleError {
    #[error("a schedule has either an interval, or a cron expression with an optional zone")]
    Kind,
    #[error("the interval of a schedule is 100 ms to 366 days, not {0} ms")]
    Interval(u64),
    #[error("a cron expression or a zone has at most {TEXT_BYTES_MAX} bytes")]
    TooLong,
    #[error("{expression:?} is no cron expression such as \"30 2 * * *\": {cause}")]
    Cron { expression: String, cause: String },
    #[error("{0:?} is no time zone such as \"Europe/Berlin\"")]
    Zone(String),
    #[error("the cron expression has the zone {inner:?}, but the schedule has {outer:?}; give only one")]
    TwoZones { inner: String, outer: String },
    #[error("the cron expression matches no time in the next eight years")]
    Never,
}

impl Schedule {
    pub(crate) fn parse(
        v1::Schedule { every_ms, cron, zone }: &v1::Schedule,
        zones: &Zones,
    ) -> Result<Self, ScheduleError> {
        if cron.is_empty() {
            if !zone.is_empty() {
                return Err(ScheduleError::Kind);
            }
            if !(EVERY_MS_MIN..=DELAY_MS_MAX).contains(every_ms) {
                return Err(ScheduleError::Interval(*every_ms));
            }
            return Ok(Self::Every { interval_ms: every_ms.cast_signed() });
        }
        if *every_ms > 0 {
            return Err(ScheduleError::Kind);
        }
        if cron.len().max(zone.len()) > TEXT_BYTES_MAX {
            return Err(ScheduleError::TooLong);
        }
        let zone = zones.find(zone).ok_or_else(|| ScheduleError::Zone(zone.clone()))?;
        parse_cron(cron, Year::Disallowed).map(|_| Self::Cron(cron.clone(), zone))
    }

    /// The schedule of a stored run. If this node lacks its zone, the schedule continues with the smallest offset from UTC
    /// that explains the run's due time. The group reports that as a problem.
    pub(crate) fn of_run(stored: &v1::Schedule, due: Due, zones: &Zones) -> Result<Self, ScheduleError> {
        let parsed = Self::parse(stored, zones);
        if !matches!(parsed, Err(ScheduleError::Zone(_))) {
            return parsed;
        }
        let cron = parse_cron(&stored.cron, Year::Disallowed)?;
        let due = Timestamp::from_millisecond(due.unix_ms).map_err(|_| ScheduleError::Never)?;
        // All zones differ from UTC by quarters of an hour, and by at most 14 hours.
        let offsets = (0..=14 * 3_600).step_by(900).flat_map(|seconds: i32| [seconds, -seconds]);
        let mut fixed = offsets.flat_map(Offset::from_seconds).map(TimeZone::fixed);
        let zone = fixed.find(|zone| cron.is_time_matching(&due.to_zoned_datetime(zone.clone())).unwrap_or(false));
        Ok(Self::Cron(stored.cron.clone(), zone.unwrap_or(TimeZone::UTC)))
    }

    /// The first due time of a schedule that begins now.
    pub(crate) fn first(&self, clock: Clock) -> Result<Due, ScheduleError> {
        let now = Due::at(clock.calendar_ns / NS_PER_MS, clock);
        self.next(now, now.cluster_ns, clock)
    }

    /// The due time after a run that has begun at `begun_ns` on the cluster clock. That run stands for all due times until
    /// then, so missed runs collapse into one.
    pub(crate) fn next(&self, previous: Due, begun_ns: i64, clock: Clock) -> Result<Due, ScheduleError> {
        let late_ms = begun_ns.saturating_sub(previous.cluster_ns).max(0) / NS_PER_MS;
        match self {
            Self::Every { interval_ms } => {
                let step_ms = (late_ms / interval_ms + 1).saturating_mul(*interval_ms);
                Ok(Due {
                    cluster_ns: previous.cluster_ns.saturating_add(step_ms.saturating_mul(NS_PER_MS)),
                    unix_ms: previous.unix_ms.saturating_add(step_ms),
                })
            }
            Self::Cron(cron, zone) => {
                let begun_ms = clock.calendar_ns.saturating_sub(clock.cluster_ns.saturating_sub(begun_ns)) / NS_PER_MS;
                // A wall clock that lags a little must not repeat the previous due time.
                let is_plausible = previous.unix_ms.saturating_sub(begun_ms) <= CLOCK_BEHIND_MS_MAX;
                let after_ms = if is_plausible { begun_ms.max(previous.unix_ms) } else { begun_ms };
                let after = Timestamp::from_second(after_ms.div_euclid(1_000)).map_err(|_| ScheduleError::Never)?;
                let after = after.to_zoned_datetime(zone.clone());
                let next = bounded(cron, after.year())?.find_next_occurrence(&after, false);
                Ok(Due::at(next.map_err(|_| ScheduleError::Never)?.timestamp().as_millisecond(), clock))
            }
        }
    }
}

impl From<ScheduleError> for Refusal {
    fn from(error: ScheduleError) -> Self {
        Self::new(v1::ErrorCode::Malformed, error.to_string())
    }
}

impl Due {
    /// The moment at which the calendar clock shows `unix_ms`.
    pub(crate) fn at(unix_ms: i64, clock: Clock) -> Self {
        Self { cluster_ns: clock.cluster_ns_of(unix_ms.saturating_mul(NS_PER_MS)), unix_ms }
    }
}

/// An expression that matches only in the next nine years, which have a 29 February. Without that bound, the search for a time that
/// never comes would stall the worker.
fn bounded(expression: &str, year: i16) -> Result<Cron, ScheduleError> {
    let years = format!("{}-{}", year - 1, year + 8);
    match expression.split_whitespace().count() {
        5 => parse_cron(&format!("0 {expression} {years}"), Year::Required),
        6 => parse_cron(&format!("{expression} {years}"), Year::Required),
        // A word such as `@daily`.
        _ => parse_cron(expression, Year::Disallowed),
    }
}

fn parse_cron(expression: &str, year: Year) -> Result<Cron, ScheduleError> {
    let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).year(year).build();
    parser
        .parse(expression)
        .map_err(|error| ScheduleError::Cron { expression: expression.to_owned(), cause: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;

    struct Berlin;

    impl ZoneRules for Berlin {
        fn find(&self, name: &str) -> Option<TimeZone> {
            TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").ok().filter(|_| name == "Europe/Berlin")
        }
    }

    fn cron(cron: &str, zone: &str) -> Result<Schedule, ScheduleError> {
        Schedule::parse(
            &v1::Schedule { every_ms: 0, cron: cron.into(), zone: zone.into() },
            &Zones::new(std::sync::Arc::new(Berlin)),
        )
    }

    fn clock_at(utc: &str, cluster_ns: i64) -> Clock {
        let calendar_ns = format!("{utc}:00Z").parse::<Timestamp>().unwrap().as_second() * SECOND_NS;
        Clock { calendar_ns, cluster_ns, ..Clock::default() }
    }

    fn utc(due: Due) -> String {
        Timestamp::from_millisecond(due.unix_ms).unwrap().to_string().replace(":00Z", "")
    }

    /// The first three due times, when each run begins on time.
    fn runs(expression: &str, from: &str) -> Vec<String> {
        let schedule = cron(expression, "Europe/Berlin").unwrap();
        let next = |due: &Due| schedule.next(*due, due.cluster_ns, clock_at(&utc(*due), due.cluster_ns)).ok();
        std::iter::successors(schedule.first(clock_at(from, 0)).ok(), next).take(3).map(utc).collect()
    }

    #[test]
    fn stored_schedule_continues_without_its_zone() {
        let stored = v1::Schedule { every_ms: 0, cron: "30 2 * * *".into(), zone: "Europe/Berlin".into() };
        let clock = clock_at("2027-01-01T00:00", 0);
        let due = cron(&stored.cron, &stored.zone).unwrap().first(clock).unwrap();
        let next = Schedule::of_run(&stored, due, &Zones::default()).unwrap().next(due, due.cluster_ns, clock);
        assert_eq!(utc(next.unwrap()), "2027-01-02T01:30");
    }

    #[test]
    fn time_that_summer_time_skips_is_due_right_after_the_change() {
        assert_eq!(
            runs("30 2 * * *", "2027-03-27T00:00"),
            ["2027-03-27T01:30", "2027-03-28T01:00", "2027-03-29T00:30"]
        );
    }

    #[test]
    fn time_that_summer_time_repeats_is_due_once() {
        assert_eq!(
            runs("30 2 * * *", "2027-10-30T00:00"),
            ["2027-10-30T00:30", "2027-10-31T00:30", "2027-11-01T01:30"]
        );
    }

    #[test]
    fn hourly_schedule_runs_in_both_of_the_repeated_hours() {
        assert_eq!(
            runs("30 * * * *", "2027-10-31T00:00"),
            ["2027-10-31T00:30", "2027-10-31T01:30", "2027-10-31T02:30"]
        );
    }

    #[test]
    fn step_of_the_wall_clock_neither_repeats_a_run_nor_stops_the_schedule() {
        let schedule = cron("0 2 * * *", "").unwrap();
        let due = schedule.first(clock_at("2027-05-01T00:00", 0)).unwrap();
        for (wall, expected) in [
            ("2027-05-01T01:55", "2027-05-02T02:00"),
            ("2028-05-01T02:00", "2028-05-02T02:00"),
            ("2026-05-01T02:00", "2026-05-02T02:00"),
        ] {
            let next = schedule.next(due, due.cluster_ns, clock_at(wall, due.cluster_ns)).unwrap();
            assert_eq!(utc(next), expected);
            assert!((86_400..=86_700).contains(&((next.cluster_ns - due.cluster_ns) / SECOND_NS)), "{wall}");
        }
    }

    #[test]
    fn late_run_of_an_interval_stands_for_the_missed_ones() {
        let schedule = Schedule::Every { interval_ms: 1_000 };
        let due = Due { cluster_ns: SECOND_NS, unix_ms: 5_000 };
        let next = schedule.next(due, 11 * SECOND_NS + 7, clock_at("1999-01-01T00:00", 0));
        assert_eq!(next, Ok(Due { cluster_ns: 12 * SECOND_NS, unix_ms: 16_000 }));
    }

    #[test]
    fn invalid_schedules_name_their_fault() {
        assert!(matches!(cron("61 * * * *", ""), Err(ScheduleError::Cron { .. })));
        assert!(matches!(cron("* * * * *", "Europe/Bonn"), Err(ScheduleError::Zone(_))));
        assert!(matches!(cron("", ""), Err(ScheduleError::Interval(0))));
        assert!(matches!(cron("", "UTC"), Err(ScheduleError::Kind)));
        assert!(matches!(cron(&"1,".repeat(200), ""), Err(ScheduleError::TooLong)));
        assert_eq!(cron("0 0 30 2 *", "").unwrap().first(Clock::default()), Err(ScheduleError::Never));
        let in_each_gap = cron("* * 2 * 3 0L", "Europe/Berlin").unwrap();
        assert_eq!(in_each_gap.first(clock_at("2027-01-01T00:00", 0)), Err(ScheduleError::Never));
        assert_eq!(runs("@daily", "2027-01-01T00:00")[0], "2027-01-01T23:00");
    }
}
