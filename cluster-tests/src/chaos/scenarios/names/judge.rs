//! Judges what the producers and workers of the scenario `names` have seen. All times are since the Unix epoch.
//!
//! The offsets order the jobs of a name. So the outcome of each enqueue says whether the job before it was replaced. A job that
//! was neither begun nor replaced is *gone*, and only a cancellation may explain that. A cancellation does not name its job.
//! So the judge pairs cancellations with gone jobs that may have held the name during the call:
//!
//! - A cancellation with the outcome `Cancelled` and without a partner has let its job begin.
//! - A gone job without a partner is lost.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use broky_client::Cancellation;

use super::{INTERVAL, PACED_WORKERS, RATE};
use crate::chaos::{Verdict, Violations};

/// The clocks of the harness and of a coordinator may differ by this time.
const CLOCK_ERROR: Duration = Duration::from_millis(50);
/// A window may exceed the rate by this many jobs. Each worker can begin one job late, and a window has a job at both ends. A
/// slow commit adds one more.
const RATE_SLACK: u32 = PACED_WORKERS + 2;
/// A run is valid with this many cases of each kind.
const CASES_MIN: usize = 10;

#[derive(Default)]
pub(super) struct Record {
    pub(super) names: BTreeMap<String, Name>,
    /// The payloads of the named jobs that workers have begun. Each has the form `NAME PRODUCER CALL`.
    pub(super) begun: HashSet<String>,
    pub(super) ticks: Vec<Tick>,
    /// When the jobs of the queue with a rate have begun, in order.
    pub(super) paced: Vec<Duration>,
    /// Each fault, until all copies were in sync again.
    pub(super) faults: Vec<Span>,
    /// When the last producer had ended.
    pub(super) ended: Duration,
    pub(super) errors: Violations,
    lists: usize,
    doubled: Violations,
}

/// The confirmed calls for one name, except ignored jobs.
#[derive(Default)]
pub(super) struct Name {
    pub(super) jobs: Vec<Added>,
    pub(super) cancels: Vec<Cancel>,
}

pub(super) struct Added {
    pub(super) offset: u64,
    pub(super) payload: String,
    pub(super) has_replaced: bool,
    pub(super) call: Span,
}

pub(super) struct Cancel {
    pub(super) outcome: Cancellation,
    pub(super) call: Span,
}

/// One delivery of a run of the schedule.
pub(super) struct Tick {
    pub(super) due: Duration,
    pub(super) offset: u64,
    pub(super) begun: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) from: Duration,
    pub(super) to: Duration,
}

impl Record {
    /// Checks the payloads of the jobs that wait at one moment.
    pub(super) fn check_list(&mut self, payloads: impl Iterator<Item = String>) {
        self.lists += 1;
        let mut seen = BTreeMap::new();
        for payload in payloads {
            let name = payload.split(' ').next().unwrap_or_default().to_owned();
            if let Some(other) = seen.insert(name, payload.clone()) {
                self.doubled.add(|| format!("{other:?} and {payload:?}"));
            }
        }
    }

    pub(super) fn has_continued(&self) -> bool {
        self.ticks.iter().any(|tick| tick.due > self.ended)
    }

    pub(super) fn judge(&mut self, verdict: &mut Verdict) {
        self.names.values_mut().for_each(|name| name.jobs.sort_by_key(|job| job.offset));
        let jobs = || self.names.values().flat_map(|name| &name.jobs);
        let cancels = self.names.values().flat_map(|name| &name.cancels);
        let cases = [
            ("begun", self.begun.len()),
            ("replaced", jobs().filter(|job| job.has_replaced).count()),
            ("cancelled", cancels.filter(|cancel| cancel.outcome == Cancellation::Cancelled).count()),
            ("lists", self.lists),
            ("runs", self.ticks.len()),
            ("paced", self.paced.len()),
        ];
        let measured = cases.map(|(kind, count)| format!("{count} {kind}")).join(", ");
        verdict.rule("each kind of case occurred", measured, cases.iter().all(|(_, count)| *count >= CASES_MIN));
        verdict.never("call or worker that failed", &self.errors);
        verdict.never("name with two waiting jobs", &self.doubled);
        self.judge_names(verdict);
        self.judge_schedule(verdict);
        verdict.never("window above the rate", &self.bursts());
    }

    fn judge_names(&self, verdict: &mut Verdict) {
        let mut disobeyed = Violations::default();
        let mut lost = Violations::default();
        for (text, name) in &self.names {
            let (gone, lives): (Vec<_>, Vec<_>) = name.gone(&self.begun).unzip();
            let calls = |is_wanted: fn(Cancellation) -> bool| -> Vec<_> {
                name.cancels.iter().filter(|it| is_wanted(it.outcome)).map(|it| it.call).collect()
            };
            let cancelled = calls(|outcome| outcome == Cancellation::Cancelled);
            for call in unpaired(&cancelled, &lives).into_iter().filter_map(|at| cancelled.get(at)) {
                disobeyed.add(|| format!("name {text}, cancelled in {call:?}"));
            }
            let effective = calls(|outcome| outcome != Cancellation::Missing);
            for job in unpaired(&lives, &effective).into_iter().filter_map(|at| gone.get(at)) {
                lost.add(|| format!("{:?} at offset {}, enqueued in {:?}", job.payload, job.offset, job.call));
            }
        }
        let added: HashSet<_> = self.names.values().flat_map(|name| &name.jobs).map(|job| &job.payload).collect();
        let mut ignored = Violations::default();
        for payload in self.begun.iter().filter(|payload| !added.contains(payload)) {
            ignored.add(|| format!("{payload:?}"));
        }
        verdict.never("cancelled job that began", &disobeyed);
        verdict.never("confirmed job that never ran", &lost);
        verdict.never("ignored job that ran", &ignored);
    }

    /// A run stands for all due times until its latest delivery. After a failover, a worker can get a run again that it has
    /// finished, and then does not begin it. So a fault also explains a missing due time.
    fn judge_schedule(&self, verdict: &mut Verdict) {
        let mut doubled = Violations::default();
        let mut runs = BTreeMap::new();
        for tick in &self.ticks {
            let (offset, begun) = runs.entry(tick.due).or_insert((tick.offset, tick.begun));
            *begun = tick.begun.max(*begun);
            if *offset != tick.offset {
                doubled.add(|| format!("the offsets {offset} and {} are due at {:?}", tick.offset, tick.due));
            }
        }
        let mut missing = Violations::default();
        for ((due, (_, begun)), next) in runs.iter().zip(runs.keys().skip(1)) {
            let skipped = Span { from: *due, to: *next - INTERVAL };
            let is_explained = skipped.to == *due
                || skipped.to <= *begun + CLOCK_ERROR
                || self.faults.iter().any(|fault| fault.overlaps(skipped));
            if !is_explained || !(*next - *due).as_nanos().is_multiple_of(INTERVAL.as_nanos()) {
                missing.add(|| format!("the run of {due:?} began at {begun:?}, and the next is due at {next:?}"));
            }
        }
        verdict.never("due time with two jobs", &doubled);
        verdict.never("due time that is missing without a stall", &missing);
        verdict.rule("the schedule continued", format!("{} due times", runs.len()), self.has_continued());
    }

    /// Checks the windows of all lengths: a bucket that drains at the rate must never overflow.
    fn bursts(&self) -> Violations {
        let interval = Duration::from_secs(1) / RATE;
        let mut bursts = Violations::default();
        let mut empty_at = Duration::ZERO;
        for begun in &self.paced {
            empty_at = empty_at.max(*begun) + interval;
            if empty_at > *begun + interval * RATE_SLACK {
                bursts.add(|| format!("the job at {begun:?} is {:?} ahead", empty_at - *begun));
                empty_at = *begun;
            }
        }
        bursts
    }
}

impl Name {
    /// The gone jobs, each with the time in which it may have held the name. The jobs must be sorted.
    fn gone(&self, begun: &HashSet<String>) -> impl Iterator<Item = (&Added, Span)> {
        let successors = self.jobs.iter().skip(1).map(Some).chain([None]);
        let gone = self.jobs.iter().zip(successors);
        gone.filter(|(job, next)| !begun.contains(&job.payload) && !next.is_some_and(|next| next.has_replaced))
            .map(|(job, next)| (job, Span { from: job.call.from, to: next.map_or(Duration::MAX, |next| next.call.to) }))
    }
}

impl Span {
    fn overlaps(self, other: Self) -> bool {
        self.from <= other.to && other.from <= self.to
    }
}

/// Pairs as many of `wanted` as possible with overlapping `offered` spans. Returns the indexes of the others.
fn unpaired(wanted: &[Span], offered: &[Span]) -> Vec<usize> {
    let mut partners = BTreeMap::new();
    (0..wanted.len()).filter(|at| !pair(*at, (wanted, offered), &mut partners, &mut HashSet::new())).collect()
}

/// One step of Kuhn's matching: finds a partner for `at`, and another one for the span that loses it.
fn pair(
    at: usize,
    (wanted, offered): (&[Span], &[Span]),
    partners: &mut BTreeMap<usize, usize>,
    visited: &mut HashSet<usize>,
) -> bool {
    let fitting = offered.iter().enumerate().filter(|(_, span)| wanted.get(at).is_some_and(|it| it.overlaps(**span)));
    for (offer, _) in fitting {
        if visited.insert(offer)
            && partners.get(&offer).copied().is_none_or(|rival| pair(rival, (wanted, offered), partners, visited))
        {
            partners.insert(offer, at);
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn call(at_ms: u64) -> Span {
        Span { from: ms(at_ms), to: ms(at_ms + 1) }
    }

    /// In each 100 ms, a job is replaced, its replacement is cancelled, and a third job runs.
    fn clean() -> Record {
        let mut record = Record { ended: ms(1_000), ..Record::default() };
        let mut name = Name::default();
        for round in 0..20 {
            for (step, has_replaced) in [(0, false), (10, true), (50, false)] {
                let offset = round * 100 + step;
                name.jobs.push(Added { offset, payload: format!("n {offset}"), has_replaced, call: call(offset) });
            }
            name.cancels.push(Cancel { outcome: Cancellation::Cancelled, call: call(round * 100 + 20) });
            record.begun.insert(format!("n {}", round * 100 + 50));
            record.ticks.push(Tick { due: ms(round * 200), offset: round, begun: ms(round * 200 + 5) });
            record.paced.push(ms(round * 50));
            record.check_list(["n 1".to_owned(), "m 1".to_owned()].into_iter());
        }
        record.names.insert("n".to_owned(), name);
        record
    }

    /// Asserts that a change of the clean record breaks exactly these rules.
    #[track_caller]
    fn assert_breaks(rules: &[&str], change: impl FnOnce(&mut Record)) {
        let mut record = clean();
        change(&mut record);
        let mut verdict = Verdict::new("names", false);
        record.judge(&mut verdict);
        let text = verdict.text();
        let broken: Vec<_> = text.lines().filter(|line| line.starts_with("  FAIL")).collect();
        assert!(
            broken.len() == rules.len() && broken.iter().zip(rules).all(|(line, rule)| line.contains(rule)),
            "{text}"
        );
    }

    fn cancels(record: &mut Record) -> &mut Vec<Cancel> {
        &mut record.names.get_mut("n").unwrap().cancels
    }

    #[test]
    fn record_without_a_fault_passes_unless_it_is_too_short() {
        assert_breaks(&[], |_| ());
        assert_breaks(&["each kind of case"], |record| record.paced.clear());
    }

    #[test]
    fn two_waiting_jobs_of_a_name_are_found() {
        assert_breaks(&["two waiting"], |record| record.check_list(["n 1".to_owned(), "n 2".to_owned()].into_iter()));
    }

    #[test]
    fn cancelled_job_may_begin_only_after_another_outcome() {
        assert_breaks(&["cancelled job that began"], |record| _ = record.begun.insert("n 310".to_owned()));
        assert_breaks(&[], |record| {
            record.begun.insert("n 310".to_owned());
            cancels(record)[3].outcome = Cancellation::Running;
        });
    }

    #[test]
    fn lost_job_is_found_also_beside_a_cancelled_one_that_began() {
        assert_breaks(&["never ran"], |record| _ = record.begun.remove("n 350"));
        assert_breaks(&["never ran"], |record| cancels(record)[3].outcome = Cancellation::Missing);
        assert_breaks(&["cancelled job that began", "never ran"], |record| {
            record.begun.insert("n 310".to_owned());
            record.begun.remove("n 350");
        });
    }

    #[test]
    fn ignored_job_that_ran_is_found() {
        assert_breaks(&["ignored job"], |record| _ = record.begun.insert("n 7".to_owned()));
    }

    #[test]
    fn due_time_may_have_two_deliveries_but_not_two_jobs() {
        assert_breaks(&[], |record| record.ticks.push(Tick { due: ms(200), offset: 1, begun: ms(300) }));
        assert_breaks(&["two jobs"], |record| record.ticks.push(Tick { due: ms(200), offset: 99, begun: ms(300) }));
    }

    #[test]
    fn missing_due_time_needs_a_late_run_or_a_fault() {
        assert_breaks(&["missing"], |record| _ = record.ticks.remove(5));
        assert_breaks(&["missing"], |record| record.ticks[19].due -= ms(30));
        assert_breaks(&[], |record| record.ticks[4].begun = record.ticks.remove(5).begun);
        assert_breaks(&[], |record| {
            record.ticks.remove(5);
            record.faults.push(call(900));
        });
        assert_breaks(&["continued"], |record| record.ended = ms(4_000));
    }

    #[test]
    fn burst_and_slightly_high_rate_are_found() {
        assert_breaks(&["rate"], |record| record.paced.extend([ms(5_000); 8]));
        assert_breaks(&["rate"], |record| record.paced = (0..200).map(|number| ms(number * 45)).collect());
        assert_breaks(&[], |record| record.paced.extend([ms(5_000); 7]));
    }

    #[test]
    fn pairing_moves_an_earlier_span_to_its_other_partner() {
        assert_eq!(unpaired(&[Span { from: ms(0), to: ms(20) }, call(0), call(0)], &[call(0), call(10)]), [2]);
    }
}
