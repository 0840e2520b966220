//! The `sim` program. It runs the simulator with many seeds: `sim --seeds 500`. The exit code is 0 only if every run
//! passed.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a test tool writes to its terminal")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use broky_proto::planted::Bug;
use broky_sim::sim::{self, Accident, Coverage, Failure, How, Options, Report};
use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};
use rustix::time::{ClockId, clock_gettime};

/// Number of runs per thread between two checks for a failed run. Several threads wait for one another at each check.
/// A single thread checks after every run.
const SEEDS_PER_JOB: usize = 16;

/// A run with at least this many seeds is long. It must reach each required situation.
const LONG_SEEDS: u64 = 10_000;

/// The table of accidents lists each row with a longer outage.
const OUTAGE_AIM: Duration = Duration::from_secs(5);

/// Simulates a cluster with faults, one run per seed, and checks every rule after every event.
#[derive(Debug, Parser)]
#[command(name = "sim", max_term_width = 110)]
struct Args {
    /// Number of runs. Default: 100, or no limit with --cpu-minutes or --until-nothing-new.
    #[arg(long, value_name = "N")]
    seeds: Option<u64>,
    /// The first seed. Default: 0, or a fresh one with --cpu-minutes or --until-nothing-new.
    #[arg(long, value_name = "S")]
    from: Option<u64>,
    /// End when all threads together have used this much processor time. Fractions are allowed.
    #[arg(long, value_name = "M")]
    cpu_minutes: Option<f64>,
    /// End when the later half of at least 10,000 runs has reached no new situation.
    #[arg(long)]
    until_nothing_new: bool,
    /// The size of the worlds that the seeds stand for.
    #[arg(long, value_enum, default_value_t = Worlds::Mixed)]
    worlds: Worlds,
    /// Print each situation that the runs have reached.
    #[arg(long)]
    situations: bool,
    /// Set an option of every run, for example kill_every_ms=0; may be given more than once.
    #[arg(long, value_name = "NAME=NUMBER")]
    set: Vec<String>,
    /// Simulate every run twice and compare the hashes of their traces.
    #[arg(long)]
    twice: bool,
    /// Continue after a failed run.
    #[arg(long)]
    keep_going: bool,
    /// Print the last N events of every run, also of runs that pass.
    #[arg(long, value_name = "N")]
    trace: Option<usize>,
    /// Print a summary of each run.
    #[arg(long, short)]
    verbose: bool,
    /// The judge that decides whether a run passes.
    #[arg(long, value_enum, default_value_t = Judge::Rules)]
    judge: Judge,
    /// Write the recorded history of each run to this folder, as input for the `check` program. The folder must not
    /// contain a history. With several runs, each run gets a subfolder named after its seed.
    #[arg(long, value_name = "DIR")]
    history: Option<PathBuf>,
    /// Plant this bug in all simulated nodes, to test whether the judge finds it.
    #[arg(long, value_name = "BUG", value_parser = PossibleValuesParser::new(Bug::ALL.map(Bug::name)))]
    plant: Option<String>,
    /// Run no seeds. Count the links, the control traffic and the relayed bytes of clusters with these numbers of nodes.
    #[arg(long, value_name = "NODES,..", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..=1000))]
    census: Vec<u64>,
    /// Run no seeds. Run the rows of the table of accidents whose names begin with NAME, such as 3/memory. With --from,
    /// the rows get other seeds.
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "")]
    #[arg(conflicts_with_all = ["seeds", "cpu_minutes", "until_nothing_new", "worlds", "situations"])]
    #[arg(conflicts_with_all = ["twice", "judge", "history", "census"])]
    accidents: Option<String>,
    /// Number of threads. Default: one per core.
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
}

impl Args {
    fn is_open_ended(&self) -> bool {
        self.cpu_minutes.is_some() || self.until_nothing_new
    }

    fn seed_count(&self) -> u64 {
        self.seeds.unwrap_or(if self.is_open_ended() { u64::MAX } else { 100 })
    }

    /// A fresh seed is the time in microseconds. No run simulates a seed per microsecond, so a later run repeats none.
    fn first_seed(&self) -> u64 {
        let micros = || u64::try_from(SystemTime::UNIX_EPOCH.elapsed().ok()?.as_micros()).ok();
        self.from.or_else(|| micros().filter(|_| self.is_open_ended())).unwrap_or(0)
    }

    fn options(&self, seed: u64) -> Result<Options, String> {
        let mut options = match self.worlds {
            Worlds::Mixed => Options::mixed(seed),
            Worlds::Small => Options::small(seed),
            Worlds::Large => Options::of(seed),
            Worlds::Unequal => Options::small(seed).with_hoard(),
            Worlds::Blocked => Options::small(seed).with_blocks(),
        };
        self.set.iter().try_for_each(|assignment| options.set(assignment)).map(|()| options)
    }
}

/// The worlds that seeds stand for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Worlds {
    /// A large world for each seed that ends in 9, and small worlds for the others.
    Mixed,
    /// One or two vbuckets, a light load, frequent accidents, and a few features.
    Small,
    /// Up to 16 vbuckets and 7 shards, a heavy load, and many features.
    Large,
    /// Small worlds with one small node, and values that outgrow it.
    Unequal,
    /// Small worlds with firewall rules and wrong MTUs.
    Blocked,
}

/// A judge, which decides whether a run passes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Judge {
    /// The simulator's own rules, which inspect every node after every event.
    Rules,
    /// The history checker, which only reads the recorded history. A run continues when one of the simulator's own
    /// rules is broken.
    Checker,
    /// The simulator's own rules. If the run broke none of these rules, the history checker also judges the run.
    Both,
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    if !args.census.is_empty() {
        return print_census(&args.census);
    }
    if args.judge != Judge::Rules || args.history.is_some() {
        // The checker cannot judge these features, so turn them off by default. The user's own `--set`
        // comes later in the list, and overrides this default.
        args.set.splice(
            ..0,
            [
                "groups=0",
                "ttl_ms=0",
                "shop_every_ms=0",
                "desk_every_ms=0",
                "crew_every_ms=0",
                "teams_every_ms=0",
                "hoard_every_ms=0",
                "stop_every_ms=0",
                "mqtt_clients=0",
            ]
            .map(str::to_owned),
        );
    }
    let args = args;
    std::panic::set_hook(Box::new(|panic| {
        // Print the seed with each panic. Normally the simulator catches the panic, and the run's report names the
        // seed. If the panic ends the process instead, only this line shows which seed to repeat.
        let seed = sim::current_seed().map(|seed| format!("seed {seed}: ")).unwrap_or_default();
        eprintln!("{seed}{panic}");
    }));
    if let Err(words) = args.options(0) {
        eprintln!("sim: {words}");
        return ExitCode::from(2);
    }
    let planted = Bug::ALL.into_iter().find(|bug| args.plant.as_deref() == Some(bug.name()));
    if let Some(Err(error)) = planted.map(Bug::plant) {
        eprintln!("sim: {error}");
        return ExitCode::from(2);
    }
    let jobs = args.jobs.or_else(|| std::thread::available_parallelism().ok().map(usize::from)).unwrap_or(1).max(1);
    match &args.accidents {
        Some(name) => run_accidents(name, jobs, &args),
        None => run_seeds(jobs, &args),
    }
}

/// Runs seeds until one of the limits in `args` is reached, and prints the totals.
fn run_seeds(jobs: usize, args: &Args) -> ExitCode {
    let begun = Instant::now();
    let mut total = Total::default();
    let first = args.first_seed();
    if args.is_open_ended() {
        println!("seeds from {first}");
    }
    let worlds = args.worlds.to_possible_value().filter(|_| args.worlds != Worlds::Mixed);
    let worlds = worlds.map(|worlds| format!(" --worlds {}", worlds.get_name())).unwrap_or_default();
    let mut seeds = first..first.saturating_add(args.seed_count());
    while !seeds.is_empty() && !total.is_enough(args) {
        let batch: Vec<u64> = seeds.by_ref().take(if jobs == 1 { 1 } else { jobs * SEEDS_PER_JOB }).collect();
        for report in run_all(&batch, jobs, |seed| Some(run(&args.options(*seed).ok()?, args))).into_iter().flatten() {
            total.add(&report);
            if args.verbose {
                println!(
                    "{}: {} events, hash {:016x}, {}",
                    report.options, report.events, report.hash, report.coverage
                );
            }
            if report.failure.is_some() || args.trace.is_some() {
                print_report(&report, args, &format!("--seeds 1 --from {}{worlds}", report.options.seed));
            }
        }
    }
    total.report(begun.elapsed());
    if args.situations {
        total.coverage.situations.lines().iter().for_each(|line| println!("{line}"));
    }
    // Changed options can rule out a situation, and large worlds reach some only rarely.
    let is_long =
        total.runs >= LONG_SEEDS && args.set.is_empty() && matches!(args.worlds, Worlds::Mixed | Worlds::Small);
    let missing = if is_long { total.coverage.situations.missing() } else { Vec::new() };
    missing.iter().for_each(|words| println!("FAILED coverage: no run has reached the situation {words:?}"));
    if total.failed == 0 && missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the rows of the table of accidents whose names begin with `name`, and prints their outages.
fn run_accidents(name: &str, jobs: usize, args: &Args) -> ExitCode {
    let rows: Vec<Accident> = Accident::all().into_iter().filter(|row| row.to_string().starts_with(name)).collect();
    if rows.is_empty() {
        eprintln!("sim: no accident begins with {name:?}; a name looks like 3/memory/silent,silent/in-turn");
        return ExitCode::from(2);
    }
    let variant = args.first_seed();
    let run = |row: &Accident| {
        let mut options = row.options(variant);
        args.set.iter().try_for_each(|assignment| options.set(assignment)).ok()?;
        let (report, outage) = row.run(&options, How { words: args.trace.unwrap_or_default(), ..How::default() });
        Some((row.to_string(), report, outage))
    };
    let begun = Instant::now();
    let mut total = Total::default();
    let mut outages = Vec::new();
    for batch in rows.chunks(if jobs == 1 { 1 } else { jobs * SEEDS_PER_JOB }) {
        for (row, report, outage) in run_all(batch, jobs, run).into_iter().flatten() {
            total.add(&report);
            if args.verbose || outage > OUTAGE_AIM {
                println!("{row}: outage {outage:.1?}, {} new lineages", report.coverage.lineages);
            }
            if report.failure.is_some() || args.trace.is_some() {
                print_report(&report, args, &format!("--accidents {row} --from {variant}"));
            }
            outages.push((outage, row));
        }
        if total.failed > 0 && !args.keep_going {
            break;
        }
    }
    total.report(begun.elapsed());
    outages.sort_unstable();
    if let (Some((median, _)), Some((longest, row))) = (outages.get(outages.len() / 2), outages.last()) {
        println!("outage after the last needed node is back: median {median:.1?}, at most {longest:.1?} in {row}");
    }
    if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs `work` for each item, on `jobs` threads. Returns the results in the order of the items.
fn run_all<I: Sync, T: Send>(items: &[I], jobs: usize, work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    // Runs differ much in length, so each thread takes the next item when it is free.
    let next = AtomicUsize::new(0);
    let mut results: Vec<(usize, T)> = std::thread::scope(|scope| {
        let work_off = || {
            let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            indices.map_while(|at| Some((at, work(items.get(at)?)))).collect::<Vec<_>>()
        };
        let threads: Vec<_> = (0..jobs).map(|_| scope.spawn(work_off)).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

fn run(options: &Options, args: &Args) -> Report {
    let how = How {
        words: args.trace.unwrap_or_default(),
        is_recorded: args.judge != Judge::Rules || args.history.is_some(),
        is_ruled: args.judge != Judge::Checker,
    };
    let mut report = sim::run(options, how);
    if let Some(folder) = &args.history {
        let folder = if args.seed_count() > 1 { folder.join(options.seed.to_string()) } else { folder.clone() };
        if let Err(error) = sim::write(&report.history, &folder) {
            report.failure.get_or_insert(Failure { rule: "history", words: error.to_string() });
        }
    }
    if args.judge != Judge::Rules && report.failure.is_none() {
        report.failure = sim::judge(&report.history);
    }
    // Drop the large history to save memory, because the reports of many runs are kept until they are printed.
    report.history = Vec::new();
    if args.twice && report.failure.is_none() {
        let again = sim::run(options, How::default());
        if again.hash != report.hash {
            let words = format!("trace {:016x}, and when done again {:016x}", report.hash, again.hash);
            report.failure = Some(sim::Failure { rule: "one seed is one run", words });
        }
    }
    report
}

/// `selection` has the arguments that select this run.
fn print_report(report: &Report, args: &Args, selection: &str) {
    report.last.iter().for_each(|line| println!("  {line}"));
    println!("{}", report.options);
    if let Some(failure) = &report.failure {
        println!("FAILED {}: {}", failure.rule, failure.words);
    }
    let set: String = args.set.iter().map(|assignment| format!(" --set {assignment}")).collect();
    let judge = args.judge.to_possible_value().filter(|_| args.judge != Judge::Rules);
    let judge = judge.map(|judge| format!(" --judge {}", judge.get_name())).unwrap_or_default();
    let plant = args.plant.iter().map(|bug| format!(" --plant {bug}")).collect::<String>();
    println!("again: cargo run --profile sim -p broky-sim --bin sim -- {selection}{judge}{plant}{set}");
}

/// Totals over all runs.
#[derive(Default)]
struct Total {
    runs: u64,
    failed: u64,
    events: u64,
    passed: Duration,
    rest_max: Duration,
    coverage: Coverage,
    /// The number of runs up to the last one that has reached a new situation.
    last_new: u64,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.failed += u64::from(report.failure.is_some());
        self.events += report.events;
        self.passed += report.passed;
        self.rest_max = self.rest_max.max(report.rest);
        let known = self.coverage.situations;
        self.coverage.add(&report.coverage);
        if self.coverage.situations != known {
            self.last_new = self.runs;
        }
    }

    /// Whether a failure, the processor time, or the lack of new situations ends the search.
    fn is_enough(&self, args: &Args) -> bool {
        self.failed > 0 && !args.keep_going
            || args.cpu_minutes.is_some_and(|minutes| cpu_time().as_secs_f64() >= minutes * 60.0)
            || args.until_nothing_new && self.runs >= LONG_SEEDS.max(self.last_new * 2)
    }

    fn report(&self, took: Duration) {
        let per_second = u128::from(self.events) * 1000 / took.as_millis().max(1);
        let hours = self.passed.as_secs() / 3600;
        let minutes = self.passed.as_secs() / 60 % 60;
        println!(
            "{} runs, {} failed, {} events ({per_second}/s), {hours} h {minutes} min simulated in {took:.1?}",
            self.runs, self.failed, self.events
        );
        println!("{}; at rest at most {:.1?} after the last fault", self.coverage, self.rest_max);
        let situations = self.coverage.situations.count();
        println!("{situations} situations, the last new one in run {}; {:.1?} of CPU time", self.last_new, cpu_time());
    }
}

/// The processor time that all threads of this process have used.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Prints one line of counts for each size of a cluster.
fn print_census(sizes: &[u64]) -> ExitCode {
    for nodes in sizes {
        match sim::census(*nodes) {
            Ok(census) => println!("{nodes} nodes: {census:.2?}"),
            Err(failure) => {
                eprintln!("sim: {nodes} nodes: {}: {}", failure.rule, failure.words);
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}
