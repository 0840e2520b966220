//! `broky serve`: checks the settings, runs a node, and stops it on a signal.

mod directory;
pub(crate) mod logging;

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use broky_flags::serve::ServeArgs;
use broky_net::port::{MORE_FILES, clients_max, files_max};
use broky_net::tls::{NodeFiles, NodeTls};
use broky_node::platform::host_name;
use broky_node::{Access, End, Harness, LimitSource, MemoryLimit, Node, NodeConfig, StartError};
use broky_proto::id::VBucketCount;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_ring::member::{Copies, REPLICAS_MAX};
use broky_shell::exit::{CONFIG, FAILED, Failure, IO_ERROR, NOT_PERMITTED, OrExit as _, fail, fail_with_lines};
use broky_shell::open_files;
use broky_shell::signals::{NodeSignal, Signals};
use broky_shell::units::{parse_advertised, show_bytes};
use tokio::sync::Notify;
use tokio::time::Interval;

use crate::args::TlsArgs;
use crate::identity::{ADMIN_TOKEN, admin_token};

/// The target of this module's log lines. Users see it in the log and select it with `--log`, so it names the command
/// instead of this crate.
const LOG_TARGET: &str = "broky::serve";
/// Maximum length of a node's name and of its address in the cluster's state.
const NAME_BYTES_MAX: usize = 255;
/// A shorter admin token could be guessed.
const ADMIN_TOKEN_BYTES_MIN: usize = 16;
/// The node logs its limit of open files when that is lower than this.
const FILES_LOW: usize = 4096;
/// That line is a warning when the limit allows fewer client connections than this.
const CLIENTS_FEW: usize = 64;
/// The highest allowed value of `--workers` and `--shards`.
const WORKERS_MAX: u16 = 1024;
/// How often a node logs a warning when other hosts can reach it without encryption and authentication.
const INSECURE_REMINDER: Duration = Duration::from_secs(60);
/// The pause between two attempts to save.
const SAVE_PAUSE: Duration = Duration::from_secs(2);
/// With `--stop-with-stdin`: how long the node may take to stop after stdin has ended. Then the process ends itself.
const ORPHAN_STOP: Duration = Duration::from_secs(10);
/// How long open calls may delay a save. A stalled reader never ends its call, and the supervisor's grace is running.
const STOP_BEFORE_SAVE: Duration = Duration::from_millis(250);

/// Runs a node until it gets a stop signal, or ends by itself.
pub(crate) fn run(args: &ServeArgs, tls: &TlsArgs) -> anyhow::Result<()> {
    open_files::raise_limit();
    let mut config = config(args, tls)?;
    config.tls = node_tls(args, tls, &config.name)?;
    config.is_insecure = args.insecure;
    logging::start(args.log.as_deref());
    log_directory(&config);
    let save_to = config.data_dir.clone().filter(|_| config.saves_on_stop);
    if let Some(file) = &args.access {
        config.access = Arc::new(Access::new(file.clone()).context("--access").or_exit(CONFIG)?);
    }
    if let Some(token) = admin_token().filter(|_| config.has_identities()) {
        if token.len() < ADMIN_TOKEN_BYTES_MIN {
            return Err(fail(CONFIG, format!("{ADMIN_TOKEN} is too short: use the first line of `broky token`")));
        }
        config.access.add_admin_token(&token);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let is_exposed = |(_, address): &(_, SocketAddr)| config.tls.is_none() && !address.ip().is_loopback();
    let exposed: Vec<_> = listeners(args).filter(is_exposed).collect();
    let (name, memory) = (config.name.clone(), config.memory_bytes);
    // Install the signal handlers before the node opens its ports. A supervisor may send SIGTERM as soon as it sees the
    // node. Without a handler, that would kill the process without a clean stop.
    let mut end = runtime.block_on(async { StopRequest::new(exposed) })?;
    if args.stop_with_stdin {
        config.harness = args.under_chaos.then(|| Arc::new(Harness::new(io::stdout())));
        stop_with_stdin(end.stdin_ended.clone(), config.harness.clone())?;
    }
    let mut node = Node::begin(config).map_err(not_started)?;
    let mut is_abandoned = false;
    let run = async {
        tokio::select! {
            started = node.started() => started.map_err(not_started)?,
            () = end.wait() => return Ok(()),
        }
        tracing::info!(
            target: LOG_TARGET,
            node = name,
            clients = %node.client_address(),
            peers = %node.peer_address(),
            admin = %node.admin_address(),
            memory = show_bytes(memory as u64),
            workers = node.workers(),
            "node started"
        );
        warn_of_limits(memory);
        tokio::select! {
            ended = node.ended() => {
                is_abandoned = ended == End::Abandoned;
                Err(fail(code_of_end(&ended), ended))
            }
            () = end.wait() => Ok(()),
        }
    };
    let outcome = runtime.block_on(run);
    tracing::info!(target: LOG_TARGET, "node stopping");
    // The side of a split that ends has the last copies of its writes.
    let is_planned = outcome.is_ok() || is_abandoned;
    if let Some(directory) = save_to.filter(|_| is_planned) {
        let mut has_failed = false;
        let wants_retry = |error: &io::Error| {
            if !std::mem::replace(&mut has_failed, true) {
                tracing::error!(
                    target: LOG_TARGET,
                    %error,
                    path = %directory.display(),
                    "the node cannot save, and waits: make room in this folder, or send the signal again to give the data up"
                );
            }
            runtime.block_on(async { tokio::time::timeout(SAVE_PAUSE, end.wait()).await.is_err() })
        };
        let failure =
            || format!("nothing is saved in {}; give --data-dir a disk with room for --memory", directory.display());
        node.stop_and_save(&directory, wants_retry).with_context(failure).or_exit(IO_ERROR)?;
        return outcome;
    }
    node.stop();
    outcome
}

fn log_directory(config: &NodeConfig) {
    let Some(directory) = &config.data_dir else {
        return tracing::info!(target: LOG_TARGET, "no data directory: this node keeps nothing when it stops");
    };
    tracing::info!(target: LOG_TARGET, path = %directory.display(), saves_on_stop = config.saves_on_stop, "data directory");
}

/// Adds the exit code to the error of a failed start. Errors that a restart cannot fix get distinct codes, so that a
/// supervisor can avoid a restart loop.
fn not_started(error: StartError) -> anyhow::Error {
    let code = match &error {
        StartError::Ended(end) => code_of_end(end),
        StartError::Storage(_) | StartError::Saved { .. } => IO_ERROR,
        StartError::Listen { .. }
        | StartError::Memory { .. }
        | StartError::Shares(_)
        | StartError::Control(_)
        | StartError::Stopped
        | StartError::System { .. } => CONFIG,
    };
    if matches!(error, StartError::Control(_) | StartError::Storage(_)) {
        return fail(code, format!("{:#}. {}", anyhow::Error::from(error), directory::CURES));
    }
    Failure { code, error: error.into() }.into()
}

/// The exit code of a node that has ended by itself.
fn code_of_end(end: &End) -> u8 {
    match end {
        End::Replaced { .. } | End::Forgotten { .. } | End::Retired { .. } | End::Refused(_) => NOT_PERMITTED,
        End::Storage(_) => IO_ERROR,
        End::OtherCluster { .. } | End::OlderNode { .. } => CONFIG,
        // A restart helps, because the node then registers again.
        End::Lost { .. } | End::Abandoned => FAILED,
    }
}

/// Reads the node's certificate. `None` without TLS.
fn node_tls(args: &ServeArgs, given: &TlsArgs, name: &str) -> anyhow::Result<Option<Arc<NodeTls>>> {
    // The flags `--tls-ca`, `--tls-cert` and `--tls-key` each override one file in the `--tls` folder. The equivalent
    // environment variables override nothing, because `crate::args::read` ignores them when `--tls` is set.
    let files = match (&args.tls, given.tls_ca.clone(), given.tls_cert.clone(), given.tls_key.clone()) {
        (Some(folder), ca, certificate, key) => NodeFiles::in_folder(folder, name).replace(ca, certificate, key),
        (None, None, None, None) => return Ok(None),
        (None, Some(ca), Some(certificate), Some(key)) => NodeFiles::new(ca, certificate, key),
        _ => return Err(fail(CONFIG, "a node with TLS needs --tls, or --tls-ca, --tls-cert and --tls-key together")),
    };
    Ok(Some(Arc::new(NodeTls::open(files, args.join.clone()).context("--tls").or_exit(CONFIG)?)))
}

/// The addresses that the node listens on, each with its flag.
fn listeners(args: &ServeArgs) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    let usual = [("--listen", args.listen), ("--peer-listen", args.peer_listen), ("--admin-listen", args.admin_listen)];
    usual.into_iter().chain(args.mqtt_listen.map(|address| ("--mqtt-listen", address)))
}

/// Returns the node's configuration. If settings are wrong, the error names all of them at once.
fn config(args: &ServeArgs, tls: &TlsArgs) -> anyhow::Result<NodeConfig> {
    let has_tls = args.tls.is_some() || tls.tls_cert.is_some();
    let mut faults = Vec::new();
    for (flag, address) in listeners(args) {
        if !address.ip().is_loopback() && !args.insecure && !has_tls {
            faults.push(format!(
                "{flag} {address} can be reached by other hosts, without encryption and authentication: give --tls (see \
                 broky cert), or --insecure if the network is trusted, or a loopback address"
            ));
        }
    }
    let vbuckets = VBucketCount::new(args.vbuckets);
    if vbuckets.is_none() {
        faults.push(format!("--vbuckets {} is not a power of two from 1 to 32768", args.vbuckets));
    }
    if args.message_max == 0 || args.message_max > MESSAGE_BYTES_HARD_MAX {
        faults.push(format!("--message-max must lie between 1 and {MESSAGE_BYTES_HARD_MAX} bytes"));
    }
    for (flag, count) in [("--workers", args.workers), ("--shards", args.shards)] {
        if count.is_some_and(|count| !(1..=WORKERS_MAX).contains(&count)) {
            faults.push(format!("{flag} must lie between 1 and {WORKERS_MAX}"));
        }
    }
    if args.name.as_ref().is_some_and(|name| name.is_empty() || name.len() > NAME_BYTES_MAX) {
        faults.push(format!("--name must have 1 to {NAME_BYTES_MAX} bytes"));
    }
    let advertise = args.advertise.as_deref().map(parse_advertised).transpose();
    match &advertise {
        Err(error) => faults.push(format!("--advertise {:?}: {error}", args.advertise.as_deref().unwrap_or_default())),
        Ok(advertise) if advertise.as_ref().is_some_and(|address| address.len() > NAME_BYTES_MAX) => {
            faults.push(format!("--advertise must have at most {NAME_BYTES_MAX} bytes"));
        }
        Ok(_) => {}
    }
    let limit = MemoryLimit::current();
    if let (Some(memory), Some(limit)) = (args.memory, &limit)
        && !limit.has_room_for(memory)
    {
        faults.push(describe_memory(memory, limit));
    }
    let copies = Copies { replicas: args.replicas, min_isr: args.min_isr.unwrap_or(Copies::of(args.replicas).min_isr) };
    faults.extend(cluster_faults(args, copies));
    faults.extend(client_faults(args));
    let origins = args.allow_origin.iter().filter(|text| !text.is_empty()).filter_map(|text| {
        text.parse().inspect_err(|error| faults.push(format!("--allow-origin {text:?}: {error}"))).ok()
    });
    let allowed_origins = origins.collect();
    if !faults.is_empty() {
        return Err(fail_with_lines(CONFIG, faults, "       "));
    }
    let mut config = NodeConfig::new(args.name.clone().unwrap_or_else(host_name));
    config.listen = args.listen;
    config.peer_listen = args.peer_listen;
    config.admin_listen = args.admin_listen;
    config.advertise = advertise.unwrap_or_default();
    config.join = args.join.clone();
    config.expect = args.expect;
    config.copies = copies;
    config.cluster_name = args.cluster.clone();
    config.zone = args.zone.clone();
    config.awaits_call = !args.found_at_once;
    config.data_dir = directory::choose(args, &config.name)?;
    if args.save_on_stop != Some(false) && config.data_dir.is_some() {
        config.saves_on_stop = true;
        config.stop_timeout = STOP_BEFORE_SAVE;
    }
    config.dead_after = Duration::from_secs(args.dead_after);
    config.group_idle = args.group_idle;
    config.mqtt_listen = args.mqtt_listen;
    config.mqtt_queue_bytes_max = args.mqtt_queue_max.unwrap_or(config.mqtt_queue_bytes_max);
    config.mqtt_session_max = args.mqtt_session_max;
    config.mqtt_order = args.mqtt_order.clone();
    config.memory_bytes =
        args.memory.or(limit.as_ref().map(MemoryLimit::default_for_messages)).unwrap_or(config.memory_bytes);
    // By itself, the allocator returns its free memory only after a second or more.
    config.release_memory = Some(|| mimalloc::collect(true));
    config.message_bytes_max = args.message_max;
    config.vbuckets = vbuckets.unwrap_or(VBucketCount::DEFAULT);
    config.workers = args.workers.and_then(NonZeroU16::new);
    config.shards = args.shards.and_then(NonZeroU16::new);
    config.publishes_events = args.events;
    config.allowed_origins = allowed_origins;
    config.allowed_hosts = allowed_hosts(args).map(str::to_owned).collect();
    config.connection_bytes = args.connection_memory;
    config.busy_polls = args.busy_poll;
    config.always_moves = args.always_move;
    config.audit = args.audit.clone();
    Ok(config)
}

fn allowed_hosts(args: &ServeArgs) -> impl Iterator<Item = &str> {
    args.allow_host.iter().map(|host| host.trim().trim_end_matches('.')).filter(|host| !host.is_empty())
}

/// Checks the settings about clients, and returns a text for each wrong one.
fn client_faults(args: &ServeArgs) -> impl Iterator<Item = String> {
    let is_wrong = |host: &&str| !host.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it));
    let hosts = allowed_hosts(args)
        .filter(is_wrong)
        .map(|host| format!("--allow-host {host:?} must be one name, without a scheme, a port or *"));
    let least = NodeConfig::CONNECTION_BYTES_MIN;
    hosts.chain(
        args.connection_memory
            .filter(|bytes| *bytes < least)
            .map(|_| format!("--connection-memory must be at least {}", show_bytes(least as u64))),
    )
}

/// Checks the settings about the cluster, and returns a text for each wrong one.
fn cluster_faults(args: &ServeArgs, copies: Copies) -> Vec<String> {
    let mut faults = Vec::new();
    if !(1..=REPLICAS_MAX).contains(&copies.replicas) {
        faults.push(format!("--replicas {} does not lie between 1 and {REPLICAS_MAX}", copies.replicas));
    } else if !copies.is_valid() {
        let Copies { replicas, min_isr } = copies;
        faults.push(format!("--min-isr {min_isr} does not lie between 1 and --replicas {replicas}"));
    }
    if args.expect == Some(0) {
        faults.push("--expect must be at least 1".to_owned());
    }
    if args.expect.is_some_and(|expect| expect > 1) && args.join.is_empty() {
        faults.push("--expect needs --join: somewhere to meet the others".to_owned());
    }
    for address in &args.join {
        let is_good =
            address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !is_good {
            faults.push(format!("--join {address:?} is not host:port"));
        }
    }
    if args.cluster.len() > NAME_BYTES_MAX {
        faults.push(format!("--cluster is longer than {NAME_BYTES_MAX} bytes"));
    }
    if args.save_on_stop == Some(true) && directory::is_turned_off(args) {
        faults.push("--save-on-stop needs a folder, but --data-dir is none".to_owned());
    }
    if args.dead_after == 0 {
        faults.push("--dead-after must be at least 1 second".to_owned());
    }
    faults
}

/// Explains that `--memory` is too much for this machine or container, with the requested and the possible size.
fn describe_memory(memory: usize, limit: &MemoryLimit) -> String {
    let (memory, available) = (show_bytes(memory as u64), show_bytes(limit.bytes));
    let most = show_bytes(limit.most_for_messages() as u64);
    let source = match limit.source {
        LimitSource::Machine => "this machine has",
        LimitSource::ControlGroup => "this container or control group may use",
        LimitSource::Process => "ulimit allows this process",
    };
    format!(
        "--memory {memory} is too much: {source} {available}, and a busy node needs more than its messages; \
             use at most {most}"
    )
}

/// Logs warnings about limits of memory and open files that the node may reach later. The node still starts, because it
/// may never reach them.
fn warn_of_limits(memory: usize) {
    if let Some(limit) = MemoryLimit::current().filter(|limit| memory > limit.most_for_messages()) {
        tracing::warn!(target: LOG_TARGET, "{}", describe_memory(memory, &limit));
    }
    let files = files_max();
    let clients = clients_max();
    if clients < CLIENTS_FEW {
        tracing::warn!(target: LOG_TARGET, files, clients, "the limit of open files is very low: {MORE_FILES}");
    } else if files < FILES_LOW {
        tracing::info!(target: LOG_TARGET, files, clients, "the limit of open files is low: for more clients, {MORE_FILES}");
    }
}

/// Stops the node when stdin ends, so that the node does not outlive its parent process. The parent holds the other end
/// of the stdin pipe, which closes even when `kill -9` ends the parent.
///
/// Linux can also signal a process when its parent dies (`PR_SET_PDEATHSIG`), but the parent would need unsafe code to
/// set that up. If the node set it up after starting, the parent could already be dead, and no signal would come.
fn stop_with_stdin(ended: Arc<Notify>, harness: Option<Arc<Harness>>) -> io::Result<()> {
    let watch = move || {
        // Treat a read error like the end of stdin.
        for byte in io::stdin().lock().bytes().map_while(Result::ok) {
            harness.iter().for_each(|harness| harness.handle_verdict(byte));
        }
        ended.notify_one();
        std::thread::sleep(ORPHAN_STOP);
        std::process::exit(FAILED.into());
    };
    std::thread::Builder::new().name("broky-stdin".to_owned()).spawn(watch).map(drop)
}

/// Waits until the node must stop: a stop signal arrives, or stdin ends (with `--stop-with-stdin`). Meanwhile it logs
/// other signals, and warns about unprotected listen addresses.
struct StopRequest {
    signals: Signals<NodeSignal>,
    stdin_ended: Arc<Notify>,
    /// The listen addresses that other hosts can reach without protection, each with its flag.
    exposed: Vec<(&'static str, SocketAddr)>,
    remind: Interval,
}

impl StopRequest {
    fn new(exposed: Vec<(&'static str, SocketAddr)>) -> io::Result<Self> {
        let remind = tokio::time::interval(INSECURE_REMINDER);
        Ok(Self { signals: Signals::of_node()?, stdin_ended: Arc::default(), exposed, remind })
    }

    async fn wait(&mut self) {
        loop {
            tokio::select! {
                signal = self.signals.next() => match signal {
                    NodeSignal::Stop => return,
                    NodeSignal::Reload => reload(),
                    NodeSignal::Unused(signal) => {
                        tracing::info!(target: LOG_TARGET, signal, "this signal has no meaning for a node");
                    }
                },
                () = self.stdin_ended.notified() => return,
                _ = self.remind.tick(), if !self.exposed.is_empty() => {
                    for (flag, address) in &self.exposed {
                        tracing::warn!(
                            target: LOG_TARGET,
                            flag,
                            %address,
                            "reachable by other hosts without encryption or authentication"
                        );
                    }
                }
            }
        }
    }
}

/// Handles SIGHUP, which asks a service to read its files again. A node reads no file on this signal, and only logs a
/// line.
fn reload() {
    tracing::info!(
        target: LOG_TARGET,
        "SIGHUP ignored: a node reloads its access file and certificates when they change"
    );
}
