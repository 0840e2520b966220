//! The `chaos` program. It injects faults into clusters of real processes, records each run, and checks the records.
//! Example: `chaos --scenario bounce --minutes 2`.
//!
//! | exit code | meaning |
//! |---|---|
//! | 0 | every invariant held, and every planned fault happened |
//! | 1 | a scenario failed; the program prints the command that repeats it |
//! | 2 | the run cannot start, for example because of a wrong option |
//! | 69 | this machine lacks Linux, the Docker engine for `--containers`, or a need of a named scenario |

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a test tool writes to its terminal")]

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use broky_cluster_tests::chaos::{self, Conditions, FOR_CONTAINERS, SCENARIOS, Scenario, VARIANTS};
use broky_cluster_tests::launch::supervisor::{Engine, Host, leash};
use broky_cluster_tests::linux;
use broky_cluster_tests::secure::use_tls;
use clap::Parser;

/// Time limit for the shutdown of a run's tokio runtime. The shutdown stops leftover tasks, such as clients that still
/// retry messages, before the next run starts.
const LEFTOVERS_LIMIT: Duration = Duration::from_secs(10);

/// The exit code when this machine cannot run the scenarios: `EX_UNAVAILABLE` of `sysexits.h`.
const UNAVAILABLE: u8 = 69;

/// Runs fault scenarios on clusters of real processes or containers, and checks the recorded history of each run.
#[derive(Debug, Parser)]
#[command(name = "chaos", max_term_width = 110)]
struct Args {
    /// Run the scenario with this name. The option may be repeated.
    #[arg(long, value_name = "NAME")]
    scenario: Vec<String>,
    /// Run the nodes as containers of docker-compose.yml. The program creates its own Docker project, and removes it
    /// afterwards.
    #[arg(long)]
    containers: bool,
    /// Run every scenario that this machine can run, without the parts of `shipped`.
    #[arg(long)]
    all: bool,
    /// List the scenarios and exit.
    #[arg(long)]
    list: bool,
    /// Duration of the faults in each scenario, in minutes. Fractions are allowed.
    #[arg(long, value_name = "M", default_value_t = 1.0)]
    minutes: f64,
    /// Worker threads of each node. With a list, such as 1,4,16, the nodes take its entries in turn. Containers take the
    /// first entry.
    #[arg(long, env = "BROKY_WORKERS", value_name = "N,..", default_value = "4", value_delimiter = ',')]
    workers: Vec<std::num::NonZeroU16>,
    /// Seed of all random choices.
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Only report measured times, such as the time of a failover; do not fail a scenario because of them. Use this
    /// option on a machine with other load. The cluster must still recover within a minute.
    #[arg(long)]
    untimed: bool,
    /// Push at most this many messages per second. A lower rate needs less CPU time, but fewer messages are in transit
    /// during a fault. Default: the rate of the scenario, usually 5,000.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate_max: Option<u32>,
    /// Use TLS on all connections. Not with --containers.
    #[arg(long, conflicts_with = "containers")]
    tls: bool,
    /// Path of the `broky` binary. Default: `broky` in the folder of this program. With --containers, the binary must
    /// be in target/static; by default, the program builds it there with scripts/build-static --dev.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Folder for logs and histories. Default: /dev/shm, because a busy disk slows down the cluster. If /dev/shm does
    /// not exist, the default is the system's temporary folder.
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Also keep the logs and histories of scenarios that pass.
    #[arg(long)]
    keep: bool,
    /// Write the results of all scenarios to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn main() -> ExitCode {
    if let Err(error) = leash() {
        eprintln!("chaos: {error}");
        return ExitCode::FAILURE;
    }
    let args = Args::parse();
    if args.list {
        named(&args).for_each(|scenario| println!("{:<14} {}", scenario.name, scenario.about));
        return ExitCode::SUCCESS;
    }
    let engine = match check_machine(&args) {
        Ok(engine) => engine,
        Err(lack) => {
            eprintln!("chaos: {lack}");
            return ExitCode::from(UNAVAILABLE);
        }
    };
    match run(&args, engine) {
        Ok(code) => code,
        Err(words) => {
            eprintln!("chaos: {words}");
            ExitCode::from(2)
        }
    }
}

/// Checks that this machine can run the scenarios. Returns its Docker engine if they need one.
fn check_machine(args: &Args) -> Result<Option<Engine>, String> {
    linux::require().map_err(|lack| lack.to_string())?;
    args.containers.then(Engine::find).transpose().map_err(|lack| format!("--containers cannot run: {lack}"))
}

fn run(args: &Args, engine: Option<Engine>) -> Result<ExitCode, String> {
    let scenarios = chosen(args)?;
    let host = match engine {
        Some(engine) => Host::Containers { engine, binary: static_binary(args)? },
        None => Host::Processes { binary: binary(args)? },
    };
    let conditions = conditions(args, host)?;
    let mut possible = Vec::new();
    for scenario in scenarios {
        match chaos::require(scenario, &conditions) {
            Ok(()) => possible.push(scenario),
            Err(lack) if args.all => println!("{}: skipped: {lack}", scenario.name),
            Err(lack) => {
                eprintln!("chaos: {} cannot run: {lack}", scenario.name);
                return Ok(ExitCode::from(UNAVAILABLE));
            }
        }
    }
    if args.tls {
        use_tls(&conditions.directory.join("tls")).map_err(|error| error.to_string())?;
    }
    let mut outcomes = Vec::new();
    let mut failed = Vec::new();
    for scenario in possible {
        eprintln!("{}: {}", scenario.name, scenario.about);
        match alone(chaos::run(scenario, &conditions))? {
            Ok(outcome) => {
                println!("{}", outcome.text());
                if !outcome.verdict.is_passed() {
                    failed.push(scenario);
                } else if !args.keep {
                    // Free the space: a minute of history takes half a gigabyte.
                    let _ = std::fs::remove_dir_all(conditions.directory.join(scenario.name));
                }
                outcomes.push(outcome.json());
            }
            Err(error) => {
                println!("{}: {error}", scenario.name);
                failed.push(scenario);
                outcomes
                    .push(serde_json::json!({"scenario": scenario.name, "passed": false, "error": error.to_string()}));
            }
        }
    }
    for scenario in &failed {
        println!("{} failed; repeat it with: {}", scenario.name, command_for(scenario, args));
    }
    if let Some(file) = &args.json {
        std::fs::write(file, serde_json::Value::from(outcomes).to_string()).map_err(|error| error.to_string())?;
    }
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The shell command that runs one scenario with the conditions of this run, including those from defaults and variables.
fn command_for(scenario: &Scenario, args: &Args) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let workers: Vec<_> = args.workers.iter().map(ToString::to_string).collect();
    let mut words = vec![
        quoted(&std::env::args_os().next().map_or("chaos".into(), PathBuf::from)),
        format!("--scenario {} --seed {}", scenario.name, args.seed),
        format!("--minutes {} --workers {}", args.minutes, workers.join(",")),
    ];
    let switches = [("--containers", args.containers), ("--untimed", args.untimed), ("--tls", args.tls)];
    words.extend(switches.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| (*flag).to_owned()));
    words.extend(args.rate_max.map(|rate| format!("--rate-max {rate}")));
    words.extend(args.binary.as_deref().map(|binary| format!("--binary {}", quoted(binary))));
    words.join(" ")
}

/// The scenarios that the command-line options select.
fn chosen(args: &Args) -> Result<Vec<&'static Scenario>, String> {
    if args.all {
        return Ok(known(args).iter().collect());
    }
    if args.scenario.is_empty() {
        return Err("give --scenario NAME, --all or --list".to_owned());
    }
    let find = |name: &String| {
        let found = named(args).find(|scenario| scenario.name == name);
        found.ok_or_else(|| format!("there is no scenario {name:?} for this host; --list prints the names"))
    };
    args.scenario.iter().map(find).collect()
}

/// Runs `work` on a new tokio runtime. Then it stops the runtime with all its tasks.
///
/// After a failed run, some clients still retry their messages. The nodes of the next run may use the same ports, and
/// would receive these messages. So the clients must stop before the next run starts.
fn alone<T>(work: impl Future<Output = T>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    // Each node has a parent-death signal, so the kernel kills the node when the thread that started it ends.
    // `block_on` runs `work` on the main thread, which lives until the program ends.
    let done = runtime.block_on(work);
    runtime.shutdown_timeout(LEFTOVERS_LIMIT);
    Ok(done)
}

/// The available scenarios: those for containers with `--containers`, otherwise those for local processes.
fn known(args: &Args) -> &'static [Scenario] {
    if args.containers { FOR_CONTAINERS } else { SCENARIOS }
}

/// The scenarios that `--scenario` accepts.
fn named(args: &Args) -> impl Iterator<Item = &'static Scenario> + use<> {
    known(args).iter().chain(if args.containers { &[] } else { VARIANTS })
}

/// The path of the `broky` binary: the value of `--binary`, or the file `broky` in the folder of this program.
fn binary(args: &Args) -> Result<PathBuf, String> {
    let beside = || std::env::current_exe().ok()?.parent().map(|folder| folder.join("broky"));
    let binary = args.binary.clone().or_else(beside).filter(|binary| binary.is_file());
    binary.ok_or_else(|| "no broky binary; build it, or give --binary PATH".to_owned())
}

fn static_binary(args: &Args) -> Result<PathBuf, String> {
    if let Some(binary) = &args.binary {
        return Ok(binary.clone());
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("/"));
    let built = Command::new(root.join("scripts/build-static")).arg("--dev").stderr(Stdio::inherit()).output();
    let built = built.map_err(|error| format!("scripts/build-static: {error}"))?;
    if !built.status.success() {
        return Err("scripts/build-static failed".to_owned());
    }
    Ok(root.join(String::from_utf8_lossy(&built.stdout).trim()))
}

fn conditions(args: &Args, host: Host) -> Result<Conditions, String> {
    let folder = format!("broky-chaos-{}", std::process::id());
    let faults_for = Duration::try_from_secs_f64(args.minutes * 60.0).map_err(|error| format!("--minutes: {error}"))?;
    Ok(Conditions {
        host,
        directory: args.directory.clone().unwrap_or_else(|| {
            let memory = PathBuf::from("/dev/shm");
            let parent = if memory.is_dir() { memory } else { std::env::temp_dir() };
            parent.join(folder)
        }),
        workers: args.workers.iter().map(|workers| workers.get()).collect(),
        faults_for,
        seed: args.seed,
        is_timed: !args.untimed,
        rate_per_second_max: args.rate_max,
    })
}
