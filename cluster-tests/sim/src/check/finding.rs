//! Findings: violations of invariants, with the records that prove them.
//!
//! A faulty broker can violate an invariant a million times, so the checker keeps a bounded number of findings of each
//! kind. It keeps the earliest findings, because they are the best start for debugging. The selection does not depend
//! on the order of files, or on the order in which the checker discovers findings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::kind::Kind;
use crate::history::Nanos;

/// Where a record was read: its source and its line number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Origin {
    /// Index of the source: the file, or another list of records.
    pub source: u16,
    /// The line number of the record in its source, from 1 on.
    pub line: u64,
}

/// A record that proves a finding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Evidence {
    /// A label that says what the record shows, for example `acked` or `delivered`.
    pub role: &'static str,
    /// The source and line number of the record.
    pub origin: Origin,
    /// The name of the source, usually a file. Empty until the report is complete.
    pub source: String,
    /// The original text of the record. Empty if the text is not available.
    pub record: String,
}

/// One violation of an invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The kind of violation.
    pub kind: Kind,
    /// The moment at which the violation became visible.
    pub at: Nanos,
    /// The details, as text.
    pub what: String,
    /// The records that prove the violation.
    pub evidence: Vec<Evidence>,
    /// The control plane's decisions about the vbucket around the time of the violation, as text. Empty if none were
    /// recorded.
    pub isr_history: Vec<String>,
}

impl Finding {
    pub(crate) fn new(kind: Kind, at: Nanos, what: impl Into<String>) -> Self {
        Self { kind, at, what: what.into(), evidence: Vec::new(), isr_history: Vec::new() }
    }

    pub(crate) fn with(mut self, role: &'static str, origin: Origin) -> Self {
        self.evidence.push(Evidence { role, origin, source: String::new(), record: String::new() });
        self
    }

    pub(crate) fn maybe_with(self, role: &'static str, origin: Option<Origin>) -> Self {
        match origin {
            Some(origin) => self.with(role, origin),
            None => self,
        }
    }

    pub(crate) fn near(mut self, isr_history: Vec<String>) -> Self {
        self.isr_history = isr_history;
        self
    }
}

/// All findings of one kind.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Found {
    /// The number of findings, including the later ones that `kept` omits.
    pub count: u64,
    /// The earliest findings, in order of time. The checker drops later findings to save memory.
    pub kept: Vec<Finding>,
}

/// All findings, by kind.
#[derive(Debug)]
pub(crate) struct Findings {
    kept_max: usize,
    by_kind: BTreeMap<Kind, Found>,
}

impl Findings {
    pub(crate) fn new(kept_max: usize) -> Self {
        Self { kept_max, by_kind: BTreeMap::new() }
    }

    /// Counts a violation that occurred at the time `at`. `words` builds its description.
    ///
    /// The report describes only the earliest `kept_max` violations of each kind. If that many earlier ones are known,
    /// `words` is not called.
    pub(crate) fn add(&mut self, kind: Kind, at: Nanos, words: impl FnOnce() -> Finding) {
        let found = self.by_kind.entry(kind).or_default();
        found.count += 1;
        let is_full = found.kept.len() >= self.kept_max;
        if is_full && found.kept.last().is_none_or(|last| last.at < at) {
            return;
        }
        let finding = words();
        let place = found.kept.partition_point(|kept| (kept.at, &kept.what) <= (finding.at, &finding.what));
        found.kept.insert(place, finding);
        found.kept.truncate(self.kept_max);
    }

    #[cfg(test)]
    pub(crate) fn count(&self, kind: Kind) -> u64 {
        self.by_kind.get(&kind).map_or(0, |found| found.count)
    }

    pub(crate) fn into_kinds(self) -> BTreeMap<Kind, Found> {
        self.by_kind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_findings_are_kept_in_any_order_of_arrival() {
        let orders = [[1, 2, 3, 4, 5], [5, 4, 3, 2, 1], [3, 1, 5, 2, 4]];
        let kept = orders.map(|order| {
            let mut findings = Findings::new(3);
            for at in order {
                findings.add(Kind::Lost, Nanos(at), || Finding::new(Kind::Lost, Nanos(at), format!("{at}")));
            }
            findings.into_kinds().remove(&Kind::Lost).unwrap()
        });
        for found in &kept {
            assert_eq!(found.count, 5);
            assert_eq!(found.kept.iter().map(|finding| finding.at.0).collect::<Vec<_>>(), [1, 2, 3]);
        }
    }
}
