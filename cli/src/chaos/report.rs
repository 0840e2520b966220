//! The result of a run: as words, as JSON, and as an exit code.

use std::process::ExitStatus;
use std::time::Duration;

use broky_shell::exit::{INTERRUPTED, NOT_IN_TIME, PIPE_CLOSED, UNAVAILABLE, fail};
use broky_shell::say;
use broky_shell::signals::Ending;
use serde::Serialize;

use super::calls;
use super::connections::Summary;
use super::plan::{Kind, Plan};
use super::program::RestartError;
use super::traces::Traces;
use crate::guard::exit_code;
use crate::verify::timeline::{Events, millis, show_time};
use crate::verify::{Outcome, PROMISED_WAIT, Verdict};

/// The exit code of shells after SIGTERM.
const TERMINATED: u8 = 143;

/// The reason why a run has ended.
pub(super) enum End {
    Command(ExitStatus),
    Timeout,
    Signal(Ending),
    NoRestart(RestartError),
    Failure(anyhow::Error),
}

#[derive(Serialize)]
pub(super) struct FaultRecord {
    pub kind: Kind,
    pub node: String,
    /// The command's open connections that the fault has met.
    pub connections: usize,
    /// Whether all copies were in sync again before the run ended.
    pub healed: bool,
}

pub(super) struct Findings {
    pub faults: Vec<FaultRecord>,
    pub cluster: Option<Verdict>,
    pub command: Option<Summary>,
    pub calls: calls::Summary,
    pub traces: Option<Traces>,
}

#[derive(Serialize)]
pub(super) struct Report {
    verdict: String,
    exit_code: u8,
    seed: u64,
    /// The flags that repeat the faults.
    repeat: String,
    faults: Vec<FaultRecord>,
    /// The requested kinds of faults that the command has not met.
    untested: Vec<Kind>,
    /// The result of the numbered load. `None` when the run was aborted.
    cluster: Option<Verdict>,
    /// `None` on a system without the fault proxy.
    command: Option<Summary>,
    calls: calls::Summary,
    /// `None` when the run was aborted, or the cluster did not answer.
    traces: Option<Traces>,
    #[serde(skip)]
    pub has_cluster_failed: bool,
    #[serde(flatten)]
    events: Events,
}

impl Report {
    pub(super) fn new(
        plan: &Plan,
        end: &End,
        Findings { faults, cluster, command, calls, traces }: Findings,
        max_wait: Option<Duration>,
        events: Events,
    ) -> Self {
        let has_only_calls = plan.kinds.iter().all(|kind| kind.hits_calls());
        let count = if has_only_calls { calls.hits.values().sum() } else { faults.len() as u64 };
        let when = match count {
            0 => "before the first fault".to_owned(),
            1 => "after 1 fault".to_owned(),
            count => format!("after {count} faults"),
        };
        let has_load_failed = cluster.as_ref().is_some_and(|verdict| verdict.result == Outcome::Failed);
        let is_inconclusive = cluster.as_ref().is_some_and(|verdict| verdict.result == Outcome::Inconclusive);
        let (exit_code, verdict) = match end {
            End::Command(status) if !status.success() => {
                (exit_code(*status), format!("the command failed ({status}) {when}"))
            }
            End::Command(_) if has_load_failed => {
                (UNAVAILABLE, format!("the command passed {when}, but the cluster failed"))
            }
            End::Command(_)
                if command.zip(max_wait).is_some_and(|(it, limit)| it.longest_silence_ms > millis(limit)) =>
            {
                (NOT_IN_TIME, format!("the command failed {when}: it stayed on a silent connection beyond --max-wait"))
            }
            End::Command(_) if is_inconclusive => {
                (NOT_IN_TIME, format!("the command passed {when}, but the check of the cluster could not finish"))
            }
            End::Command(_) if count == 0 => (NOT_IN_TIME, format!("nothing was tested: the command ended {when}")),
            End::Command(_) if !has_only_calls && command.is_some_and(|it| !it.tested) => (
                NOT_IN_TIME,
                "nothing was tested: the command had no connection to BROKY_SERVER during the faults".to_owned(),
            ),
            End::Command(_) => (0, format!("the command passed {when}")),
            End::Timeout => (NOT_IN_TIME, format!("the command did not end within --timeout, and was stopped {when}")),
            End::Signal(ending) => (code_after(*ending), format!("interrupted {when}")),
            End::NoRestart(error) => (error.code(), format!("the command could not start again {when}: {error}")),
            End::Failure(error) => (UNAVAILABLE, format!("the cluster failed {when}: {error:#}")),
        };
        let is_met = |kind: &Kind| calls.hits.contains_key(kind) || faults.iter().any(|it| it.kind == *kind);
        Self {
            verdict,
            exit_code,
            seed: plan.seed,
            repeat: plan.flags(),
            untested: plan.kinds.iter().copied().filter(|kind| !is_met(kind)).collect(),
            faults,
            cluster,
            command,
            calls,
            traces,
            has_cluster_failed: has_load_failed
                || matches!(end, End::Failure(_))
                || is_inconclusive && matches!(end, End::Command(_)),
            events,
        }
    }

    /// Prints the report. The verdict of a failed run is the returned error.
    pub(super) fn conclude(&self) -> anyhow::Result<()> {
        if let Some(cluster) = &self.cluster {
            say!("broky's own messages, beside those of the command:");
            cluster
                .to_string()
                .lines()
                .for_each(|line| say!("  {}", line.trim_start_matches("verdict: ").trim_start_matches("passed: ")));
        }
        self.command.iter().for_each(|command| self.describe(command));
        self.describe_calls();
        for (hits_calls, words) in [(false, "the run was too short"), (true, "the command made too few fitting calls")]
        {
            let kinds = self.untested.iter().filter(|kind| kind.hits_calls() == hits_calls);
            let kinds: Vec<_> = kinds.map(Kind::to_string).collect();
            if !kinds.is_empty() {
                say!("{words} for these faults: {}", kinds.join(", "));
            }
        }
        say!("to repeat the faults: broky chaos {} -- COMMAND", self.repeat);
        // The error of these codes is never printed.
        if matches!(self.exit_code, 0 | INTERRUPTED | PIPE_CLOSED) {
            say!("broky: {}", self.verdict);
        }
        if self.exit_code == 0 { Ok(()) } else { Err(fail(self.exit_code, &self.verdict)) }
    }

    fn describe_calls(&self) {
        let hits: Vec<_> = self.calls.hits.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        if !hits.is_empty() {
            say!("calls that a fault has hit: {}", hits.join(", "));
        }
        say!("the nodes saw of the command:");
        say!("  {} repeated deliveries of jobs", self.calls.repeated_jobs);
        self.traces.iter().for_each(Traces::describe);
    }

    fn describe(&self, Summary { connections, longest_silence_ms, longest_silence_fault, .. }: &Summary) {
        let met = self.faults.iter().filter(|fault| fault.connections > 0).count();
        say!("the command opened {connections} connections, and {met} of {} faults met open ones", self.faults.len());
        let silence = Duration::from_millis(*longest_silence_ms);
        if !silence.is_zero() {
            let advice =
                if silence > PROMISED_WAIT { "; a shorter deadline or keep-alive would end it sooner" } else { "" };
            say!(
                "  longest silence without a reaction: {}, in fault {longest_silence_fault}{advice}",
                show_time(silence)
            );
        }
    }
}

pub(super) fn code_after(ending: Ending) -> u8 {
    match ending {
        Ending::Interrupt => INTERRUPTED,
        Ending::Terminate => TERMINATED,
    }
}
