//! The rules of a scenario, the measured values, and whether every rule held.

use std::fmt::Write as _;
use std::time::Duration;

use crate::percentile::{percentile, show, spread};

/// Maximum number of violations of one rule that the report describes.
const EXAMPLES_MAX: usize = 5;

/// A count of the violations of one rule, with a few examples.
#[derive(Clone, Default, Debug)]
pub struct Violations {
    /// Number of violations.
    pub count: u64,
    /// Descriptions of the first violations.
    pub examples: Vec<String>,
}

impl Violations {
    /// Counts a violation. Calls `words` for the description only while the list of examples has room.
    pub fn add(&mut self, words: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(words());
        }
    }
}

/// The rules of a scenario with their results, and the measured values.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// Name of the scenario.
    pub scenario: String,
    /// Whether the run fails when it exceeds a time limit. If not, [`Verdict::bound`] adds no rule.
    is_timed: bool,
    rules: Vec<Rule>,
    figures: Vec<(String, String)>,
    notes: Vec<String>,
}

#[derive(Clone, Debug)]
struct Rule {
    what: String,
    measured: String,
    is_kept: bool,
}

impl Verdict {
    /// Creates a verdict without rules. If `is_timed` is `false`, the verdict ignores time limits.
    #[must_use]
    pub fn new(scenario: impl Into<String>, is_timed: bool) -> Self {
        Self { scenario: scenario.into(), is_timed, rules: Vec::new(), figures: Vec::new(), notes: Vec::new() }
    }

    /// Adds a rule with the measured value. `is_kept` is the result: whether the rule held.
    pub fn rule(&mut self, what: impl Into<String>, measured: impl ToString, is_kept: bool) {
        self.rules.push(Rule { what: what.into(), measured: measured.to_string(), is_kept });
    }

    /// Adds the rule that an event must never happen. `what` names the event in the report. The rule fails if
    /// `violations` counts at least one such event.
    pub fn never(&mut self, what: &str, violations: &Violations) {
        self.rule(format!("no {what}"), violations.count, violations.count == 0);
        self.notes.extend(violations.examples.iter().map(|words| format!("{what}: {words}")));
    }

    /// Records in this verdict whether the given percentile of `durations` is at most `limit`. This rule fails when
    /// `durations` is empty. Does nothing if the verdict ignores time limits.
    pub fn bound(&mut self, what: &str, durations: &[Duration], percent: usize, limit: Duration) {
        if self.is_timed {
            let value = percentile(durations, percent);
            let measured = format!("{} of {}", show(value), durations.len());
            let is_kept = value <= limit && !durations.is_empty();
            self.rule(format!("{what}: p{percent} <= {}", show(limit)), measured, is_kept);
        }
    }

    /// Adds a measured value for information only: no rule checks it.
    pub fn figure(&mut self, what: impl Into<String>, measured: impl ToString) {
        self.figures.push((what.into(), measured.to_string()));
    }

    /// Records the median, the 99th percentile and the maximum of `durations`. They are for information only, and
    /// cannot fail the run.
    pub fn spread(&mut self, what: impl Into<String>, durations: &[Duration]) {
        self.figure(what, spread(durations));
    }

    /// Whether there is at least one rule, and all rules held.
    #[must_use]
    pub fn is_passed(&self) -> bool {
        !self.rules.is_empty() && self.rules.iter().all(|rule| rule.is_kept)
    }

    /// The rules and the measured values as text.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}: {}", self.scenario, if self.is_passed() { "passed" } else { "FAILED" });
        for Rule { what, measured, is_kept } in &self.rules {
            let _ = writeln!(text, "  {} {what:58} {measured}", if *is_kept { "ok  " } else { "FAIL" });
        }
        for (what, measured) in &self.figures {
            let _ = writeln!(text, "       {what:58} {measured}");
        }
        for words in &self.notes {
            let _ = writeln!(text, "       note: {words}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_without_a_rule_is_not_passed() {
        let mut verdict = Verdict::new("nothing", true);
        assert!(!verdict.is_passed());
        verdict.rule("one is one", 1, true);
        assert!(verdict.is_passed());
        verdict.never("fault", &Violations { count: 1, examples: vec!["this".to_owned()] });
        assert!(!verdict.is_passed());
    }

    #[test]
    fn bound_over_nothing_is_broken() {
        let mut verdict = Verdict::new("nothing", true);
        verdict.bound("of nothing", &[], 50, Duration::from_secs(1));
        assert!(!verdict.is_passed());
    }
}
