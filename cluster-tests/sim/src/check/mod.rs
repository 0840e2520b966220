//! The history checker. It reads the records of a run, and decides for each invariant whether the run kept it. For each
//! violation, it lists the records that prove it.
//!
//! Each invariant ([`Invariant`]) has its own file: `kept` I1, `order` I2, `authentic` I3, `offsets` I4, `committed`
//! I5, `signalled` I6, `groups` I7, `leaders` I8, `converged` I9, `agreed` I10, `available` I11, `caught_up` I12,
//! `monotonic` I13, `coverage` I14.
//!
//! A history can be larger than the memory, so the checker makes two passes:
//!
//! 1. It reads each record once (`intake`). Rare records, such as faults, sessions and ISR changes, stay in memory
//!    (`facts`). Frequent records, such as deliveries, are reduced to the necessary fields (`compact`). They are
//!    divided into subsets, called *partitions*, which overflow to disk (`spool`).
//! 2. It loads one partition at a time. It first determines the outcome and the offset of each message (`messages`).
//!    Then it judges each vbucket (`vbucket`), by the records of readers (`walk`) and of nodes.
//!
//! **Memory**: besides the rare records, the checker holds:
//! - its write buffers ([`CheckOptions::gathered_bytes_max`])
//! - the messages of a 32nd of the vbuckets, at about 300 bytes each
//! - the deliveries of these messages to a quarter of the readers, at about 100 bytes each
//!
//! A vbucket is never split, so a run with few vbuckets needs more memory than one with many.
//!
//! **Invariant**: the verdict depends on the records only, not on the order of files or on partitions.
//!
//! For each kind of finding, the folder `fixtures/history` has a short history that shows this kind only. These
//! histories prove that the checker can fail a run.
//!
//! Sources:
//! - Jepsen's checker for Kafka (`tests/kafka.clj`): the three outcomes of a push, and the final read of the whole log.
//!   Also the rule that an unread message is not lost.
//! - KIP-101, KIP-903 and KIP-966: which copies still hold all committed messages after restarts and leader changes.

mod agreed;
mod authentic;
mod available;
mod basis;
mod caught_up;
mod committed;
mod compact;
mod control;
mod converged;
mod coverage;
mod error;
mod facts;
mod files;
mod filter;
mod finding;
mod groups;
mod intake;
mod kept;
mod kind;
mod leaders;
mod lives;
mod memberships;
mod messages;
mod monotonic;
mod names;
mod nemesis;
mod offsets;
mod options;
mod order;
mod report;
mod sessions;
mod signalled;
mod spool;
mod survivors;
mod told;
mod vbucket;
mod walk;

pub mod generate;

use std::collections::BTreeMap;

pub use self::available::Interruptions;
pub use self::error::{CheckError, Fault};
pub use self::facts::Counts;
pub use self::files::check_files;
pub use self::finding::{Evidence, Finding, Found, Origin};
pub use self::groups::{GroupFigures, Repeat};
use self::intake::Intake;
pub use self::kind::{Invariant, Kind, Weight};
pub use self::options::CheckOptions;
pub use self::report::{Judgement, Report, Status, Verdict};
use crate::history::Record;

/// Collects the records of one test run, and checks them against the invariants. The verdict does not depend on which
/// [`Source`] is added first.
#[derive(Debug)]
pub struct Checker {
    intake: Intake,
    /// The number of records taken from each source.
    lines: Vec<u64>,
}

/// A source of records: one process, with its records in the order in which it wrote them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source(u16);

impl Checker {
    /// Creates a checker without any records.
    #[must_use]
    pub fn new(options: CheckOptions) -> Self {
        Self { intake: Intake::new(options), lines: Vec::new() }
    }

    /// Adds a source of records, such as a file.
    ///
    /// # Errors
    /// When there are 65,535 sources already.
    pub fn add_source(&mut self, name: impl Into<String>) -> Result<Source, CheckError> {
        let count_max = usize::from(u16::MAX);
        let next = u16::try_from(self.lines.len()).ok().filter(|next| usize::from(*next) < count_max);
        let next = next.ok_or(CheckError::TooManyFiles { count: self.lines.len() + 1, count_max })?;
        self.lines.push(0);
        self.intake.sources.push(name.into());
        Ok(Source(next))
    }

    /// Takes the next record of a source.
    ///
    /// # Errors
    /// When the record is invalid or contradicts earlier records, or when a temporary file cannot be written. After an
    /// error, the checker cannot be used any more.
    pub fn add(&mut self, source: Source, record: &Record<'_>) -> Result<(), CheckError> {
        let mut line = 0;
        if let Some(count) = self.lines.get_mut(usize::from(source.0)) {
            *count += 1;
            line = *count;
        }
        self.intake.add(Origin { source: source.0, line }, record)
    }

    /// Notes that a source ended in an incomplete record.
    pub fn note_cut(&mut self) {
        self.intake.counts.cut_files += 1;
    }

    /// Judges the run. A finding refers to records by source and line number, and does not quote them.
    ///
    /// # Errors
    /// When there is no `run` record, when records contradict one another, or when a temporary file cannot be written
    /// or read.
    pub fn finish(self) -> Result<Report, CheckError> {
        let (facts, mut spools, mut findings) = self.intake.finish()?;
        for partition in 0..facts::MESSAGE_PARTITIONS {
            messages::judge(spools.traces.take(partition)?, &facts, &mut spools, &mut findings)?;
        }
        let coverage = vbucket::judge(&facts, &mut spools, &mut findings)?;
        kept::judge_changes(&facts, &mut findings);
        leaders::judge_control(&facts, &mut findings);
        let converged = converged::judge(&facts, &mut findings);
        coverage.judge(&facts, &mut findings);
        let mut found = findings.into_kinds();
        let judgements = Invariant::ALL.map(|invariant| {
            let own = found.extract_if(.., |kind, _| kind.invariant() == invariant).collect();
            Judgement::new(invariant, basis::of(invariant, &facts, &coverage, converged), own)
        });
        Ok(facts.report(judgements.into(), coverage))
    }
}

/// Checks a slice of records against the invariants, as if one process had written them all.
///
/// # Errors
/// When the checker cannot judge the records.
pub fn check_records(records: &[Record<'_>], options: CheckOptions) -> Result<Report, CheckError> {
    let mut checker = Checker::new(options);
    let source = checker.add_source("records")?;
    records.iter().try_for_each(|record| checker.add(source, record))?;
    let mut report = checker.finish()?;
    let mut texts = BTreeMap::new();
    for evidence in report.evidence() {
        let at = usize::try_from(evidence.origin.line).unwrap_or_default().checked_sub(1);
        let text = at.and_then(|at| records.get(at)).and_then(|record| serde_json::to_string(record).ok());
        texts.insert(evidence.origin, text.unwrap_or_default());
    }
    report.attach(&["records".to_owned()], &texts);
    Ok(report)
}
