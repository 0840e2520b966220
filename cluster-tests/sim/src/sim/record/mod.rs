//! Records the history of a simulated run ([`crate::history`]): the actions of clients and nodes, the starts and ends
//! of processes, and the faults. The format is the same as in tests with real processes.
//!
//! The records of clients only contain the data that clients get ([`clients`]). The nodes themselves record nothing.
//! After each event, the recorder compares the nodes' logs and roles with the previous state ([`nodes`]). Hence
//! recording does not change a run, and costs nothing when it is off.
//!
//! The simulator writes all records to one file, so records with the same virtual time keep their order.

mod clients;
mod nodes;

use std::cmp::Reverse;
use std::hash::Hasher as _;
use std::path::Path;
use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_shard::Budget;
use rustc_hash::FxHasher;

use self::clients::Clients;
use self::nodes::Nodes;
pub(super) use self::nodes::metas;
use super::options::Options;
use super::world::{Failure, World};
use crate::check::{CheckOptions, Verdict, check_records};
use crate::history::{
    End, Event, Expectations, Fault, FaultOutcome, FaultPhase, Hash64, Heal, HistoryError, HistoryWriter, Nanos,
    Record, Run,
};

/// The name of the only cluster in a run.
const CLUSTER: &str = "sim";
/// The name of the history's file.
const FILE: &str = "sim.jsonl";
/// Maximum memory that a message needs in addition to its payload, in bytes.
const MESSAGE_OVERHEAD: u64 = 512;
/// Maximum time that a new cluster needs to place its replicas, in seconds. Producers already push during that time, so
/// `may_evict` adds it to the duration of the run.
const PLACED_SECONDS: u64 = 30;

/// The history so far, and the last recorded state of each client and node.
pub(super) struct Recorder {
    records: Vec<Record<'static>>,
    clients: Clients,
    nodes: Nodes,
}

impl Recorder {
    pub(super) fn new(options: &Options, start: Timestamp) -> Self {
        let mut recorder = Self { records: Vec::new(), clients: Clients::default(), nodes: Nodes::default() };
        recorder.add(start, Event::Run(head(options)));
        recorder
    }

    fn add(&mut self, now: Timestamp, event: Event<'static>) {
        self.records.push(Record { t_ns: Nanos(now.0), event });
    }
}

/// Builds the header of the history. A header can require that certain faults occurred, and that a minimum number of
/// pushes were acknowledged during faults. This header requires neither: the simulator injects faults at random times,
/// so a short run may have none.
fn head(options: &Options) -> Run {
    let expect = Expectations {
        unrecorded_messages: false,
        leader_change: false,
        total_loss: options.total_every_ms + options.kill_every_ms + options.churn_every_ms + options.power_every_ms
            > 0,
        evictions: may_evict(options),
    };
    Run {
        run: format!("sim-{}", options.seed),
        scenario: "sim".to_owned(),
        seed: options.seed,
        options: options.to_string(),
        vbuckets: u32::try_from(options.vbuckets).unwrap(),
        replicas: Some(u8::try_from(options.replicas).unwrap()),
        faults: Vec::new(),
        expect,
        min_acked_during_faults: 0,
    }
}

/// Whether nodes may evict messages before readers get them. True if all messages of the run together could fill more
/// than half of a node's memory budget.
fn may_evict(options: &Options) -> bool {
    let turns = (options.seconds + PLACED_SECONDS) * 1_000 / options.push_every_ms.max(1);
    let messages = turns * options.producers * options.batch_max;
    messages * (options.payload_bytes + MESSAGE_OVERHEAD) > Budget::SHARD_BYTES_MIN as u64 / 2
}

/// Whether producers push more than the connections to readers can carry. Then it is no violation when a reader falls
/// behind.
fn is_slow_to_read(options: &Options) -> bool {
    let frames_per_second = options.window * 1_000_000 / (2 * options.delay_mean_us).max(1);
    let pushed_per_second = 1_000 * options.producers * options.batch_max / options.push_every_ms.max(1);
    frames_per_second < pushed_per_second
}

impl World {
    fn record(&mut self, event: impl FnOnce() -> Event<'static>) {
        let now = self.now();
        if let Some(recorder) = &mut self.output.recorder {
            recorder.add(now, event());
        }
    }

    pub(super) fn record_fault(&mut self, kind: &'static str, target: impl FnOnce() -> String, phase: FaultPhase) {
        self.record(|| {
            let outcome = FaultOutcome::Installed;
            Event::Fault(Fault { kind: kind.to_owned(), target: target(), phase, outcome })
        });
    }

    /// Records the end of all faults.
    pub(super) fn record_heal(&mut self) {
        self.record(|| Event::Heal(Heal {}));
    }

    /// Records the final hashes of all logs, the final positions of all readers, and the end of the run.
    pub(super) fn record_end(&mut self) {
        if self.output.recorder.is_some() {
            self.record_last_hashes();
            self.record_last_positions();
            self.record(|| Event::End(End {}));
        }
    }

    pub(super) fn take_history(&mut self) -> Vec<Record<'static>> {
        self.output.recorder.take().map(|recorder| recorder.records).unwrap_or_default()
    }
}

fn hash_of(bytes: &[u8]) -> Hash64 {
    let mut hasher = FxHasher::default();
    hasher.write(bytes);
    Hash64(hasher.finish())
}

/// Judges a history with the checker. Returns the most severe finding, or `None` if the run passes.
#[must_use]
pub fn judge(history: &[Record<'_>]) -> Option<Failure> {
    // Behind a narrow link, a reader or a follower can need more than the default time for the messages that it has missed.
    let within = Duration::from_secs(120);
    let options =
        CheckOptions { findings_max: 1, caught_up_within: within, copies_within: within, ..CheckOptions::default() };
    let report = match check_records(history, options) {
        Ok(report) => report,
        Err(error) => return Some(Failure { rule: "history", words: error.to_string() }),
    };
    if report.verdict == Verdict::Passed {
        return None;
    }
    let kinds = report.kinds();
    // Report the most severe kind of finding. Among equally severe kinds, take the one with the lowest invariant
    // number. A run with only warnings passes, and does not reach this line.
    let kind = kinds.iter().min_by_key(|kind| Reverse(kind.weight()))?;
    let first = report.found(*kind).and_then(|found| found.kept.first());
    let all = kinds.iter().map(|kind| format!("{kind} {}", report.count(*kind))).collect::<Vec<_>>().join(", ");
    Some(Failure { rule: kind.name(), words: format!("{}; in all {all}", first.map_or("", |it| &it.what)) })
}

/// Writes a history to a folder, as input for the `check` program. The folder must not contain a history.
///
/// # Errors
/// When the history cannot be written.
pub fn write(history: &[Record<'_>], folder: &Path) -> Result<(), HistoryError> {
    std::fs::create_dir_all(folder).map_err(|error| HistoryError::Io { path: folder.to_owned(), error })?;
    let [head, records @ ..] = history else { return Ok(()) };
    let mut writer = HistoryWriter::create(folder.join(FILE), head.t_ns, head.event.clone())?;
    records.iter().try_for_each(|record| writer.write(record))?;
    writer.flush()
}
