//! The result of a run: the report of the history checker, and the results of the scenario's own rules.

use serde_json::json;

use super::arena::Done;
use super::{Verdict, audits};
use crate::check::{Report, Verdict as Judged, check_files};
use crate::error::HarnessError;
use crate::percentile::percentile;

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The scenario's own rules with their results, and the measured values.
    pub verdict: Verdict,
    /// The checker's report on the history.
    pub report: Report,
    /// Number of injected faults.
    pub faults: u64,
}

impl Outcome {
    /// Runs the history checker, and adds its result to the results of the scenario's own rules.
    pub(super) fn judge(done: Done) -> Result<Self, HarnessError> {
        let Done { setup, mut verdict, folder, lifetimes, ended, faults } = done;
        let (audits, history) = (audits::add(&lifetimes, ended, &folder)?, folder.path().to_owned());
        let report = check_files(std::slice::from_ref(&history), setup.bounds.clone());
        let report = report.map_err(|error| HarnessError::answer(format!("judge {}", history.display()), error))?;
        verdict.rule("the history's invariants", report.verdict.name(), report.verdict == Judged::Passed);
        let interruptions = &report.interruptions;
        if let Some(limit) = setup.interruption_p99_max {
            verdict.bound("interruption by vbucket", &interruptions.by_vbucket, 99, limit);
        }
        (setup.judge)(&report, &mut verdict);
        verdict.spread("longest interruption by vbucket", &interruptions.by_vbucket);
        for (fault, lengths) in &interruptions.by_fault {
            verdict.spread(format!("interruption, {fault}"), lengths);
        }
        verdict.figure("nodes", setup.host_words());
        verdict.figure("pushes acknowledged", format!("{} of {}", report.counts.acks, report.counts.pushes));
        verdict.figure("gap notices", report.counts.gaps);
        if report.groups.memberships > 0 {
            verdict.figure("consumer group", &report.groups);
        }
        verdict.figure("faults", faults);
        verdict.figure("processes", audits);
        verdict.figure("history", history.display());
        Ok(Self { verdict, report, faults })
    }

    /// The result as text. If the history broke an invariant, the text includes the checker's report.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = self.verdict.text();
        if self.report.verdict != Judged::Passed {
            text.push_str(&self.report.text());
        }
        text
    }

    /// The main measured values as JSON, for scripts. The times for which pushes were interrupted are in milliseconds.
    #[must_use]
    pub fn json(&self) -> serde_json::Value {
        let (counts, interruptions) = (&self.report.counts, &self.report.interruptions);
        let spread = |lengths: &[_]| {
            let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(lengths, percent).as_secs_f64() * 1e3);
            json!({"p50": p50, "p99": p99, "max": max, "count": lengths.len()})
        };
        let by_fault = interruptions.by_fault.iter().map(|(fault, lengths)| (fault.clone(), spread(lengths)));
        json!({
            "scenario": self.verdict.scenario,
            "passed": self.verdict.is_passed(),
            "history": self.report.verdict.name(),
            "faults": self.faults,
            "pushes": counts.pushes,
            "acked": counts.acks,
            "deliveries": counts.deliveries,
            "gaps": counts.gaps,
            "interruption_ms": spread(&interruptions.by_vbucket),
            "interruption_after_ms": by_fault.collect::<serde_json::Map<_, _>>(),
        })
    }
}
