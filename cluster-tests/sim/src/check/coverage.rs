//! Invariant I14: the run had its planned faults and enough traffic. Otherwise the run is invalid: it neither passes
//! nor fails, because it proves nothing.
//!
//! While the checker judges the other invariants, it collects these figures:
//! - acknowledgements, in total and during faults
//! - whether any leader changed
//! - the share of the expected messages that final readers got (they read the whole log after the faults)
//! - interruptions of pushes
//! - repeated deliveries of consumer groups
//!
//! The report always lists the interruptions and the repeated deliveries.

use super::available::Interruptions;
use super::facts::Facts;
use super::finding::{Finding, Findings};
use super::groups::GroupFigures;
use super::kind::Kind;
use super::vbucket::Log;
use crate::history::Nanos;

/// After the faults, a final reader reads the whole log. The run is invalid if it gets less than this percentage of the
/// acknowledged messages that it is expected to get.
const READ_PERCENT_MIN: u64 = 99;

#[derive(Default, Debug)]
pub(super) struct Coverage {
    acked: u64,
    acked_in_faults: u64,
    /// Number of acknowledged messages that a final reader, which reads the whole log after the faults, should get.
    expected: u64,
    /// Number of the expected messages that a final reader got. A final reader reads the whole log after the faults.
    read: u64,
    has_leader_change: bool,
    pub(super) interruptions: Interruptions,
    pub(super) groups: GroupFigures,
}

impl Coverage {
    pub(super) fn new(facts: &Facts) -> Self {
        Self { groups: GroupFigures::new(facts), ..Self::default() }
    }

    pub(super) fn ack(&mut self, at: Nanos, facts: &Facts) {
        self.acked += 1;
        let until = facts.nemesis.healed().unwrap_or(facts.end);
        let is_in_faults = facts.nemesis.first_fault().is_some_and(|first| first <= at && at <= until);
        self.acked_in_faults += u64::from(is_in_faults);
    }

    pub(super) fn expect(&mut self, is_read: bool) {
        self.expected += 1;
        self.read += u64::from(is_read);
    }

    pub(super) fn count_epochs(&mut self, log: &Log<'_>) {
        for (_, entries) in log.clusters() {
            let places = entries.iter().filter_map(|entry| entry.place);
            let mut epochs = places.filter_map(|place| place.acked.or(place.seen.map(|seen| seen.epoch_max)));
            let first = epochs.next();
            self.has_leader_change |= epochs.any(|epoch| Some(epoch) != first);
        }
    }

    pub(super) fn judge(&self, facts: &Facts, findings: &mut Findings) {
        let mut invalid = |what: String| {
            findings.add(Kind::InvalidRun, facts.end, || Finding::new(Kind::InvalidRun, facts.end, what));
        };
        for kind in facts.run.faults.iter().filter(|kind| !facts.nemesis.has_installed(kind)) {
            invalid(format!("fault {kind:?} was planned and never installed"));
        }
        if self.acked == 0 {
            invalid("nothing was acked".to_owned());
        }
        let min = facts.run.min_acked_during_faults;
        if !facts.run.faults.is_empty() && self.acked_in_faults < min {
            invalid(format!("{} pushes were acked during faults, of at least {min}", self.acked_in_faults));
        }
        if facts.run.expect.leader_change && !self.has_leader_change && !facts.control.has_leader_change() {
            invalid("no vbucket changed its leader".to_owned());
        }
        if self.read * 100 < self.expected * READ_PERCENT_MIN {
            let (read, expected) = (self.read, self.expected);
            invalid(format!(
                "a final reader got {read} of {expected} acked messages, of at least {READ_PERCENT_MIN} %"
            ));
        }
    }

    /// The number of acknowledgements, and the number of messages that a final reader got, as text. A final reader
    /// reads the whole log after the faults.
    pub(super) fn figures(&self) -> Vec<String> {
        vec![
            format!("{} pushes acked, {} of them during faults", self.acked, self.acked_in_faults),
            format!("a final reader got {} of the {} that it can have got", self.read, self.expected),
        ]
    }
}
