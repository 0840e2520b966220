//! The result of a run: as words, as JSON, and as an exit code.

use std::fmt;
use std::time::Duration;

use broky_shell::exit::{FAILED, NOT_IN_TIME, fail};
use broky_shell::printable::printable;
use serde::Serialize;

use super::timeline::show_time;

/// After the failure of one node, a client library continues within this time.
pub(crate) const PROMISED_WAIT: Duration = Duration::from_secs(5);

/// The result of a run. `Display` writes whole lines.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Verdict {
    pub(crate) result: Outcome,
    /// Why the check is incomplete.
    incomplete: Option<String>,
    /// Whether a wait has exceeded `--max-wait`.
    waited_too_long: bool,
    #[serde(flatten)]
    counts: Counts,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    Passed,
    Failed,
    /// The check has found no fault, but is incomplete.
    Inconclusive,
}

/// Each acknowledged message is `kept`, `evicted`, `lost` or `unchecked`.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub(crate) struct Counts {
    pub(crate) pushed: u64,
    pub(super) acknowledged: u64,
    /// Messages that the live subscriber has received.
    pub(crate) delivered: u64,
    pub(super) kept: u64,
    pub(super) evicted: u64,
    pub(super) unchecked: u64,
    pub(crate) lost: u64,
    /// The part of `lost` that a reader has missed without a gap.
    pub(super) lost_silently: u64,
    /// Whether the cluster has reported any loss, even of other messages.
    pub(super) loss_reported: bool,
    pub(crate) repeated: u64,
    pub(crate) out_of_order: u64,
    pub(crate) damaged: u64,
    pub(super) longest_push_wait_ms: u64,
    pub(super) longest_delivery_wait_ms: u64,
}

impl Verdict {
    pub(super) fn new(counts: Counts, obstacle: Option<String>) -> Self {
        let has_faults = !counts.faults().is_empty();
        let incomplete = obstacle
            .or_else(|| (counts.unchecked > 0).then(|| "messages expired before they could be read again".to_owned()))
            .or_else(|| (counts.kept == 0 && !has_faults).then(|| "no message could be read again".to_owned()));
        let result = match (has_faults, &incomplete) {
            (true, _) => Outcome::Failed,
            (false, Some(_)) => Outcome::Inconclusive,
            (false, None) => Outcome::Passed,
        };
        Self { result, incomplete, waited_too_long: false, counts }
    }

    pub(crate) fn with_wait_limit(self, limit: Option<Duration>) -> Self {
        let waited_too_long = limit.is_some_and(|limit| self.longest_wait() > limit);
        Self { result: if waited_too_long { Outcome::Failed } else { self.result }, waited_too_long, ..self }
    }

    fn longest_wait(&self) -> Duration {
        Duration::from_millis(self.counts.longest_push_wait_ms.max(self.counts.longest_delivery_wait_ms))
    }

    /// An error with an exit code, unless the run has passed.
    pub(crate) fn outcome(&self) -> anyhow::Result<()> {
        match self.result {
            Outcome::Passed => Ok(()),
            Outcome::Failed => Err(fail(FAILED, "the cluster has failed the check")),
            Outcome::Inconclusive => Err(fail(NOT_IN_TIME, "the check is incomplete")),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { pushed, acknowledged, delivered, kept, evicted, unchecked, .. } = self.counts;
        writeln!(f, "{pushed} messages pushed, {acknowledged} acknowledged, {delivered} delivered, {kept} read again")?;
        if evicted > 0 {
            writeln!(f, "{evicted} were evicted as old history, with a notice; that is no failure")?;
        }
        let push = show_time(Duration::from_millis(self.counts.longest_push_wait_ms));
        let delivery = show_time(Duration::from_millis(self.counts.longest_delivery_wait_ms));
        writeln!(f, "longest wait: {push} for an acknowledgement, {delivery} for a delivery")?;
        if self.longest_wait() > PROMISED_WAIT {
            writeln!(f, "that exceeds the {} that broky promises when one node fails", show_time(PROMISED_WAIT))?;
        }
        let mut faults = self.counts.faults();
        faults.extend(self.waited_too_long.then(|| "a wait exceeded --max-wait".to_owned()));
        if let Some(reason) = &self.incomplete {
            writeln!(f, "the check is incomplete, with {unchecked} messages unchecked: {}", printable(reason))?;
        }
        match self.result {
            Outcome::Passed => writeln!(f, "verdict: passed: nothing lost, nothing repeated, order kept"),
            Outcome::Failed => writeln!(f, "verdict: FAILED: {}", faults.join("; ")),
            Outcome::Inconclusive => writeln!(f, "verdict: INCONCLUSIVE: acknowledged messages may or may not be kept"),
        }
    }
}

impl Counts {
    /// The broken promises, in words.
    pub(crate) fn faults(&self) -> Vec<String> {
        let loss = match (self.lost, self.lost_silently) {
            (0, _) => self.loss_reported.then(|| "the cluster reported a loss of messages".to_owned()),
            (lost, 0) => Some(format!("at least {lost} acknowledged messages were lost, and the cluster reported it")),
            (lost, silent) => {
                Some(format!("at least {lost} acknowledged messages were lost, {silent} WITHOUT a report"))
            }
        };
        let others = [(self.repeated, "repeated"), (self.out_of_order, "out of order"), (self.damaged, "damaged")];
        let others = others.into_iter().filter(|(count, _)| *count > 0);
        loss.into_iter().chain(others.map(|(count, fault)| format!("{count} messages were {fault}"))).collect()
    }
}
