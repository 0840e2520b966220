//! The faults that the nemesis (the fault injector) recorded, and when they ended.

use std::time::Duration;

use crate::history::{Fault, FaultOutcome, FaultPhase, Nanos};

/// The checker counts faults of one kind as one fault if they begin within this time.
const TOGETHER: Duration = Duration::from_millis(100);

/// The time from one fault to the next fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Period<'a> {
    pub(crate) from: Nanos,
    /// The kind of the fault. `None` for the time before the first fault.
    pub(crate) kind: Option<&'a str>,
    pub(crate) targets: Vec<&'a str>,
}

/// The records of the nemesis, which injects the faults.
#[derive(Default, Debug)]
pub(crate) struct Nemesis {
    faults: Vec<(Nanos, Fault)>,
    healed: Option<Nanos>,
    ended: Option<Nanos>,
}

impl Nemesis {
    pub(crate) fn fault(&mut self, at: Nanos, fault: Fault) {
        self.faults.push((at, fault));
    }

    pub(crate) fn heal(&mut self, at: Nanos) {
        self.healed = self.healed.max(Some(at));
    }

    pub(crate) fn end(&mut self, at: Nanos) {
        self.ended = self.ended.max(Some(at));
    }

    /// When all faults were over. `None` if the history has no `heal` record.
    pub(crate) fn healed(&self) -> Option<Nanos> {
        self.healed
    }

    pub(crate) fn ended(&self) -> Option<Nanos> {
        self.ended
    }

    /// The start time of the first injected fault. `None` if there was no fault.
    pub(crate) fn first_fault(&self) -> Option<Nanos> {
        self.installed().map(|(at, _)| at).min()
    }

    /// Whether the run had at least one fault of this kind.
    pub(crate) fn has_installed(&self, kind: &str) -> bool {
        self.installed().any(|(_, fault)| fault.kind == kind)
    }

    /// Divides the run into periods: from the start to the first fault, and from each fault to the next one.
    pub(crate) fn periods(&self) -> Vec<Period<'_>> {
        let mut installed: Vec<_> = self.installed().collect();
        installed.sort_by_key(|(at, fault)| (*at, &fault.kind, &fault.target));
        let mut periods = vec![Period { from: Nanos(0), kind: None, targets: Vec::new() }];
        for (at, fault) in installed {
            let (kind, target) = (fault.kind.as_str(), fault.target.as_str());
            match periods.last_mut() {
                Some(last) if last.kind == Some(kind) && at.since(last.from) < TOGETHER => last.targets.push(target),
                Some(_) | None => periods.push(Period { from: at, kind: Some(kind), targets: vec![target] }),
            }
        }
        periods
    }

    fn installed(&self) -> impl Iterator<Item = (Nanos, &Fault)> {
        let installed = self
            .faults
            .iter()
            .filter(|(_, fault)| fault.phase == FaultPhase::Start && fault.outcome == FaultOutcome::Installed);
        installed.map(|(at, fault)| (*at, fault))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_of_one_moment_count_as_one() {
        let mut nemesis = Nemesis::default();
        for (at_ms, kind, target) in [(10, "kill", "a"), (11, "kill", "b"), (12, "pause", "c"), (900, "pause", "a")] {
            let (kind, target, outcome) = (kind.to_owned(), target.to_owned(), FaultOutcome::Installed);
            nemesis.fault(Nanos(at_ms * 1_000_000), Fault { kind, target, phase: FaultPhase::Start, outcome });
        }
        let targets: Vec<_> = nemesis.periods().into_iter().map(|period| (period.kind, period.targets)).collect();
        let wanted =
            [(None, vec![]), (Some("kill"), vec!["a", "b"]), (Some("pause"), vec!["c"]), (Some("pause"), vec!["a"])];
        assert_eq!(targets, wanted);
    }
}
