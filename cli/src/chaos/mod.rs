//! `broky chaos`: runs the user's command against a local cluster, and meanwhile breaks one node at a time.
//!
//! The command judges its own results, and its exit code is passed on. The numbered load of `broky verify` runs beside
//! it. That load shows whether the cluster itself has kept its promises. The command reaches the nodes through the fault
//! proxy, so that faults can aim at its [`connections`]. Other faults aim at its [`calls`].

mod calls;
mod connections;
mod flood;
mod injector;
mod plan;
mod program;
mod report;
mod silence;
mod traces;

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use broky_flags::chaos::ChaosArgs;
use broky_proto::request::INBOX_PREFIX;
use broky_proxy::Proxy;
use broky_shell::connect::Reach;
use broky_shell::exit::{CONFIG, IO_ERROR, OrExit as _, fail};
use broky_shell::runtime::block_on_with;
use broky_shell::signals::Signals;
use broky_shell::{open_files, say};
use clap::ValueEnum as _;
use tokio::runtime::Builder;

use self::calls::Calls;
use self::connections::Connections;
use self::injector::Injector;
use self::plan::{Kind, Plan};
use self::program::Program;
use self::report::{End, Findings, Report, code_after};
use self::traces::Traces;
use crate::local::{Nodes, Setup, default_workers, watch};
use crate::verify::{Load, Timeline, Verdict};

/// Random seeds lie below this number, so that they are easy to type.
const SEEDS: u64 = 1_000_000;
/// How long the numbered load waits without progress, at its start and at its end.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Ends with the exit code of the command.
pub(crate) fn run(args: &ChaosArgs) -> anyhow::Result<()> {
    let plan = plan(args)?;
    // A wrong path must fail before the run, and the report of an earlier run must not stay.
    let json = args.json.as_ref().map(|path| File::create(path).with_context(|| format!("--json {}", path.display())));
    let json = json.transpose().or_exit(IO_ERROR)?;
    // The proxy needs other threads than this one, which blocks while it starts or lists processes.
    let report = block_on_with(Builder::new_multi_thread().worker_threads(2), supervise(args, &plan))?;
    let text = serde_json::to_string(&report)?;
    let outcome = report.conclude();
    json.map(|mut file| writeln!(file, "{text}")).transpose().context("cannot write --json").or_exit(IO_ERROR)?;
    outcome
}

fn plan(args: &ChaosArgs) -> anyhow::Result<Plan> {
    let mut kinds = Kind::value_variants().to_vec();
    kinds.retain(|kind| {
        if args.faults.is_empty() { !matches!(kind, Kind::Gap | Kind::Crash) } else { args.faults.contains(kind) }
    });
    let needs_proxy = |kind: &Kind| *kind == Kind::Cut || kind.is_aimed();
    if let Some(kind) = kinds.iter().copied().find(needs_proxy)
        && let Err(error) = Proxy::check_system()
    {
        if !args.faults.is_empty() {
            return Err(fail(CONFIG, format!("this system has no fault proxy: {error}; remove {kind} from --faults")));
        }
        say!("broky: this run has no cuts, and no faults of connections: {error}");
        kinds.retain(|kind| !needs_proxy(kind));
    }
    let seed = args.seed.unwrap_or_else(|| RandomState::new().hash_one(()) % SEEDS);
    Ok(Plan { seed, kinds, nodes: args.nodes.into(), hold: args.hold })
}

async fn supervise(args: &ChaosArgs, plan: &Plan) -> anyhow::Result<Report> {
    let mut signals = Signals::of_command()?;
    let timeline = Timeline::new();
    let mark = format!("BROKY_CHAOS_{}_{}", std::process::id(), RandomState::new().hash_one(()));
    let calls = Calls::new(plan, &timeline);
    let judged = calls.clone();
    let setup = Setup {
        nodes: plan.nodes,
        workers: args.workers.unwrap_or_else(default_workers),
        has_proxy: Proxy::check_system().is_ok(),
        mark: Some(mark.clone()),
        judge: Some(Arc::new(move |event| judged.judge(event))),
    };
    timeline.say(format_args!("starting a cluster on this machine: {}", plan.flags()));
    let (mut nodes, mut load) = tokio::select! {
        started = start(&setup, &timeline) => started?,
        ending = signals.next() => return Err(fail(code_after(ending), "interrupted")),
    };
    timeline.say(format_args!("starting the command, with BROKY_SERVER={}", nodes.servers().join(",")));
    let connections = Connections::new(nodes.proxy(), plan.nodes);
    let (mut program, mut ended) = Program::start(&args.command, &nodes, &mark)?;
    // The proxy holds two files for each connection. The command has already inherited the user's limit.
    open_files::raise_limit();
    let mut injector = Injector {
        plan,
        nodes: &mut nodes,
        command: &mut program,
        connections: &connections,
        calls: &calls,
        calm_after: args.calm_after,
        client: load.client(),
        timeline: &timeline,
        records: Vec::new(),
    };
    let mut end = tokio::select! {
        biased;
        ending = signals.next() => End::Signal(ending),
        Some(status) = ended.recv() => End::Command(status?),
        () = tokio::time::sleep(args.timeout) => End::Timeout,
        Err(error) = injector.run() => error.downcast().map_or_else(End::Failure, End::NoRestart),
        never = connections.keep_sampling() => match never {},
    };
    calls.calm();
    let faults = injector.finish();
    program.stop().await;
    timeline.say("the command has ended");
    let (cluster, traces) = match end {
        End::Signal(_) | End::NoRestart(_) | End::Failure(_) => (None, None),
        End::Command(_) | End::Timeout => tokio::select! {
            (verdict, traces) = examine(&mut load, &nodes) => (Some(verdict), traces),
            ending = signals.next() => {
                end = End::Signal(ending);
                (Some(load.give_up("interrupted")), None)
            }
        },
    };
    let cluster = cluster.map(|verdict| verdict.with_wait_limit(args.max_wait));
    let command = setup.has_proxy.then(|| connections.summary());
    let findings = Findings { faults, cluster, command, calls: calls.summary(), traces };
    let report = Report::new(plan, &end, findings, args.max_wait, timeline.events());
    if report.has_cluster_failed {
        timeline.show(nodes.keep_logs());
    }
    Ok(report)
}

/// Ends broky's own load, and then looks for the traces of the command.
async fn examine(load: &mut Load, nodes: &Nodes) -> (Verdict, Option<Traces>) {
    let verdict = load.finish().await;
    // The last fault may have left a node down.
    for node in nodes.iter() {
        if watch::fetch(&node.admin).await.is_ok() {
            return (verdict, Traces::read(load.client(), &node.admin).await);
        }
    }
    (verdict, None)
}

async fn start(setup: &Setup, timeline: &Timeline) -> anyhow::Result<(Nodes, Load)> {
    let nodes = Nodes::start(setup).await?;
    timeline.say("the cluster is ready; broky measures the waits with messages of its own");
    let reach = Reach { servers: &nodes.servers(), timeout: LOAD_TIMEOUT, is_quiet: true };
    // The pattern `*` matches no inbox, so the command's subscriptions and groups do not get this load.
    let load = Load::start(reach, INBOX_PREFIX, timeline).await?;
    Ok((nodes, load))
}
