//! Runs seeds of the control plane's simulation. `scripts/control-sim` builds it optimized, and so that a seed repeats exactly.

#![expect(clippy::print_stdout, reason = "test tools write to their terminal")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use broky_control_sim::{Report, cases, run_seed};
use broky_proto::planted::Bug;
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};

/// A run of this many random seeds fails unless it reaches each of [`REQUIRED`].
const LONG_SEEDS: u64 = 500;
/// The beginnings of situations.
const REQUIRED: [&str; 16] = [
    "re-founding: nodes=2",
    "re-founding: nodes=3 folders=true",
    "re-founding: nodes=5 folders=false survivors=2",
    "split: 2 sides, 2 decide",
    "log: a split has ended",
    "a saved file is Recent, after hours: true",
    "a saved file is Foreign",
    "the clock continues after a stop: OneWrong",
    "log: no majority of the wall clocks",
    "a founding may fork: the founder's map lacks a node",
    "a namesake ends a process",
    "disturbance 1 after: founding",
    "log: the cluster continues in another generation",
    "log: the data directory lacks entries",
    "log: an operator says that the machine",
    "log: all nodes have a new feature level",
];

/// Runs the real control plane under seeded accidents in virtual time.
#[derive(Parser)]
struct Args {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Run seeds for this many minutes of CPU time instead.
    #[arg(long, conflicts_with = "seeds")]
    cpu_minutes: Option<f64>,
    /// Run a scripted accident instead of random ones.
    #[arg(long, value_parser = parse_case)]
    case: Option<cases::Case>,
    /// Switch on a deliberate bug. The run then ends at its first failure, and succeeds only if there is one.
    #[arg(long, value_parser = parse_bug)]
    plant: Option<Bug>,
    /// Print the accidents and the logs of all processes. `BROKY_LOG` selects more lines.
    #[arg(long)]
    verbose: bool,
    /// Print how often each situation was reached.
    #[arg(long)]
    situations: bool,
}

#[derive(Default)]
struct Totals {
    seeds: u64,
    failures: u64,
    refoundings: u64,
    situations: BTreeMap<String, u64>,
    /// The number of seeds up to the latest new situation.
    latest_news: u64,
    digest: u32,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(Err(error)) = args.plant.map(Bug::plant) {
        println!("{error}");
        return ExitCode::FAILURE;
    }
    let mut totals = Totals::default();
    for seed in args.from.. {
        match args.cpu_minutes {
            Some(minutes) if cpu_time().as_secs_f64() >= minutes * 60.0 => break,
            None if totals.seeds >= args.seeds => break,
            Some(_) | None => {}
        }
        let report = args.case.map_or_else(|| run_seed(seed, args.verbose), |case| case.run(seed, args.verbose));
        if let Some(violation) = &report.violation {
            println!("FAILED seed {seed}: {violation}");
        }
        totals.add(report);
        if args.plant.is_some() && totals.failures > 0 {
            break;
        }
    }
    for (situation, count) in totals.situations.iter().filter(|_| args.situations) {
        println!("{count:>8} {situation}");
    }
    let is_long = totals.seeds >= LONG_SEEDS && args.case.is_none() && args.plant.is_none();
    for required in REQUIRED.into_iter().filter(|_| is_long) {
        if !totals.situations.keys().any(|situation| situation.starts_with(required)) {
            println!("FAILED: no seed has reached the situation {required:?}");
            totals.failures += 1;
        }
    }
    let Totals { seeds, failures, refoundings, situations, latest_news, digest } = totals;
    println!(
        "{seeds} seeds, {failures} failed, {refoundings} re-foundings in {:.1} CPU seconds; {} situations, the latest after {latest_news} \
         seeds; digest {digest:08x}",
        cpu_time().as_secs_f64(),
        situations.len()
    );
    if (failures > 0) == args.plant.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Totals {
    fn add(&mut self, report: Report) {
        self.seeds += 1;
        self.failures += u64::from(report.violation.is_some());
        self.refoundings += report.refoundings;
        self.digest ^= report.digest;
        for (situation, count) in report.situations {
            if !self.situations.contains_key(&situation) {
                self.latest_news = self.seeds;
            }
            *self.situations.entry(situation).or_default() += count;
        }
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

fn parse_bug(name: &str) -> Result<Bug, String> {
    let names = || Bug::OF_CONTROL.map(Bug::name).join(", ");
    Bug::OF_CONTROL.into_iter().find(|bug| bug.name() == name).ok_or_else(|| format!("the bugs are: {}", names()))
}

fn parse_case(name: &str) -> Result<cases::Case, String> {
    let names = || cases::ALL.iter().map(|case| case.name).collect::<Vec<_>>().join(", ");
    cases::ALL.iter().find(|case| case.name == name).copied().ok_or_else(|| format!("the cases are: {}", names()))
}
