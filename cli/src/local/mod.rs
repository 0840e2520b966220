//! The local cluster of `broky demo` and `broky chaos`: processes of this program that end together with their owner.
//!
//! A node's stdin is a pipe, and only the owner has its other end. When the owner ends, by itself, by a signal or by
//! `kill -9`, the pipe is closed and the node stops (`serve --stop-with-stdin`). A node keeps its addresses over
//! restarts.
//!
//! With a fault proxy, the proxy listens at each node's advertised addresses, and the node at another loopback
//! address.

mod log;
pub(crate) mod watch;

use std::io::{self, BufReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broky_node::{CallEvent, CallVerdict, Ports};
use broky_proxy::{Place, Proxy};
use broky_shell::exit::{CONFIG, FAILED, OrExit as _, fail_with_lines};
use rustix::process::{Pid, Signal, kill_process};

use self::log::{Log, temporary_path};
use self::watch::is_ready;

/// Memory of each node for messages.
pub(crate) const MEMORY_MIB: usize = 96;
/// Time that the nodes may take to form a cluster.
const FORMED_WITHIN: Duration = Duration::from_secs(20);
/// How often to check whether the cluster has formed.
const PERIOD: Duration = Duration::from_millis(20);
/// Maximum number of attempts to start the nodes. Each attempt uses new ports. Another process may take a chosen port
/// before the node binds it.
const ATTEMPTS: usize = 3;

/// The shape of a local cluster.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) nodes: usize,
    /// Worker threads of each node.
    pub(crate) workers: u16,
    /// Whether the connections of nodes and clients pass through a fault proxy.
    pub(crate) has_proxy: bool,
    /// A variable by which a guard finds the nodes. A paused node cannot notice the end of its stdin.
    pub(crate) mark: Option<String>,
    pub(crate) judge: Option<Arc<Judge>>,
}

/// Decides which calls a fault hits. Each node has a thread for it, so it may block.
pub(crate) type Judge = dyn Fn(CallEvent) -> CallVerdict + Send + Sync;

/// The nodes `n1`, `n2` and so on. Dropping this value kills them.
pub(crate) struct Nodes {
    nodes: Vec<LocalNode>,
    join: String,
    setup: Setup,
    proxy: Option<Proxy>,
}

pub(crate) struct LocalNode {
    pub(crate) name: String,
    pub(crate) client: SocketAddr,
    /// The address at which the node itself listens for other nodes.
    peer: SocketAddr,
    pub(crate) admin: String,
    log: Log,
    /// The node's process. `None` before it is started.
    process: Option<Child>,
}

/// Why the nodes did not form a cluster.
enum Failure {
    /// A node's process has ended. Contains the node's index and the exit status of the process.
    Ended(usize, ExitStatus),
    TooSlow,
}

impl Nodes {
    /// Starts the nodes, and waits until they have formed a cluster and accept requests.
    pub(crate) async fn start(setup: &Setup) -> anyhow::Result<Self> {
        let mut ports = Ports::of_this_process();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut nodes = Self::spawn(setup, &mut ports)?;
            match nodes.until_ready().await {
                Ok(()) => return Ok(nodes),
                Err(Failure::Ended(_, status)) if status.code() == Some(CONFIG.into()) && attempts < ATTEMPTS => {}
                Err(failure) => return Err(nodes.describe(failure)),
            }
        }
    }

    fn spawn(setup: &Setup, ports: &mut Ports) -> anyhow::Result<Self> {
        // The seed decides only random delays, and a local cluster has none.
        let proxy = setup.has_proxy.then(|| Proxy::start(0));
        let mut free = || ports.free().context("no free ports").or_exit(CONFIG);
        let mut nodes = Vec::new();
        let mut join = Vec::new();
        for at in 0..setup.nodes {
            let client = free()?;
            let mut peer = free()?;
            let admin = free()?.to_string();
            join.push(peer.to_string());
            if let Some(proxy) = &proxy {
                peer.set_ip(Proxy::address_of(at));
                proxy.add_node(Place {
                    advertised: client.ip(),
                    client: SocketAddr::new(peer.ip(), client.port()),
                    peer,
                });
            }
            let log = Log::new().context("cannot make a temporary file for a node's log").or_exit(CONFIG)?;
            nodes.push(LocalNode { name: format!("n{}", at + 1), client, peer, admin, log, process: None });
        }
        let mut nodes = Self { nodes, join: join.join(","), setup: setup.clone(), proxy };
        (0..setup.nodes).try_for_each(|at| nodes.start_one(at))?;
        Ok(nodes)
    }

    /// Starts a node for the first time, or after it was killed.
    pub(crate) fn start_one(&mut self, at: usize) -> anyhow::Result<()> {
        let Some(node) = self.nodes.get_mut(at) else { return Ok(()) };
        if let Some(mut killed) = node.process.take() {
            // Wait for the end of the killed process, because its ports are free only then.
            let _ = killed.wait();
        }
        let process = node.command(&self.join, &self.setup).and_then(|mut command| command.spawn());
        let started = process.and_then(|process| {
            let process = node.process.insert(process);
            self.setup.judge.iter().try_for_each(|judge| judge_calls(process, judge.clone()))?;
            let pid = process.id();
            self.proxy.iter().try_for_each(|proxy| proxy.set_up(at, pid))
        });
        started.with_context(|| format!("cannot start {}", node.name)).or_exit(CONFIG)
    }

    async fn until_ready(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + FORMED_WITHIN;
        for at in 0..self.nodes.len() {
            loop {
                if let Some((at, status)) = self.ended() {
                    return Err(Failure::Ended(at, status));
                }
                let Some(node) = self.nodes.get(at) else { break };
                if is_ready(&node.admin).await {
                    break;
                }
                if Instant::now() > deadline {
                    return Err(Failure::TooSlow);
                }
                tokio::time::sleep(PERIOD).await;
            }
        }
        Ok(())
    }

    /// Returns a node that has ended by itself: its index and its exit status.
    fn ended(&mut self) -> Option<(usize, ExitStatus)> {
        let statuses = self.nodes.iter_mut().map(|node| node.process.as_mut()?.try_wait().ok().flatten());
        statuses.enumerate().find_map(|(at, status)| Some((at, status?)))
    }

    /// Describes the failure, with the last log lines of the nodes concerned.
    fn describe(&self, failure: Failure) -> anyhow::Error {
        let (words, concerned) = match failure {
            Failure::Ended(at, status) => {
                let name = self.nodes.get(at).map_or("a node", |node| &node.name);
                (format!("{name} did not start ({status})"), at..at + 1)
            }
            Failure::TooSlow => (format!("the nodes formed no cluster within {FORMED_WITHIN:?}"), 0..self.nodes.len()),
        };
        let logs = self.nodes.get(concerned).unwrap_or_default().iter().flat_map(LocalNode::log_tail);
        fail_with_lines(FAILED, std::iter::once(words).chain(logs), "")
    }

    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&mut self, at: usize) {
        self.signal(at, Signal::KILL);
        self.proxy.iter().for_each(|proxy| proxy.set_down(at));
    }

    /// Sends a signal to a node, unless its process has ended.
    pub(crate) fn signal(&mut self, at: usize, signal: Signal) {
        if let Some(process) = self.nodes.get_mut(at).and_then(LocalNode::running) {
            // An error means that the process has just ended.
            let _ = kill_process(Pid::from_child(process), signal);
        }
    }

    /// The id of a node's process, unless it has ended.
    pub(crate) fn running(&mut self, at: usize) -> Option<Pid> {
        self.nodes.get_mut(at)?.running().map(|process| Pid::from_child(process))
    }

    /// The addresses for clients.
    pub(crate) fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.to_string()).collect()
    }

    pub(crate) fn proxy(&self) -> Option<&Proxy> {
        self.proxy.as_ref()
    }

    pub(crate) fn pid(&self, at: usize) -> u32 {
        self.nodes.get(at).and_then(|node| node.process.as_ref()).map_or(0, Child::id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &LocalNode> {
        self.nodes.iter()
    }

    /// Saves the logs in a new temporary directory. Returns a line that tells the user where they are.
    pub(crate) fn keep_logs(&self) -> String {
        match self.save_logs() {
            Ok(directory) => format!("the logs of the nodes are in {}", directory.display()),
            Err(error) => format!("cannot save the logs of the nodes: {error}"),
        }
    }

    fn save_logs(&self) -> io::Result<PathBuf> {
        let directory = temporary_path();
        std::fs::create_dir(&directory)?;
        for node in &self.nodes {
            std::fs::write(directory.join(format!("{}.log", node.name)), node.log.read()?)?;
        }
        Ok(directory)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in self.nodes.iter_mut().filter_map(LocalNode::running) {
            // An error means that the process has already ended.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl LocalNode {
    fn running(&mut self) -> Option<&mut Child> {
        let process = self.process.as_mut()?;
        // An error means that the process has ended, and that the thread that reaps orphans has reaped it.
        matches!(process.try_wait(), Ok(None)).then_some(process)
    }

    fn command(&self, join: &str, setup: &Setup) -> io::Result<Command> {
        // After a rebuild or an upgrade, the system reports the path of a deleted file.
        static PROGRAM: std::sync::OnceLock<std::path::PathBuf> = std::sync::OnceLock::new();
        let present = std::env::current_exe()?;
        let mut command = Command::new(PROGRAM.get_or_init(|| present));
        // Remove the user's `BROKY_*` variables. They are for the user's own nodes.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name != "BROKY_LOG") {
            if name.to_string_lossy().starts_with("BROKY_") {
                command.env_remove(name);
            }
        }
        command.envs(setup.mark.iter().map(|mark| (mark, "1")));
        command.args(["serve", "--stop-with-stdin", "--name", &self.name, "--join", join]);
        command.args(["--data-dir", "none", "--found-at-once"]);
        command.args(["--expect", &setup.nodes.to_string(), "--advertise", &self.client.ip().to_string()]);
        let listen = SocketAddr::new(self.peer.ip(), self.client.port());
        command.args(["--listen", &listen.to_string(), "--peer-listen", &self.peer.to_string()]);
        command.args(["--admin-listen", &self.admin, "--memory", &format!("{MEMORY_MIB}MiB")]);
        command.args(["--workers", &setup.workers.to_string()]);
        // In its own process group, a node does not get the Ctrl-C of the terminal.
        command.process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(self.log.writer()?);
        if setup.judge.is_some() {
            command.arg("--under-chaos").stdout(Stdio::piped());
        }
        Ok(command)
    }

    fn log_tail(&self) -> Vec<String> {
        std::iter::once(format!("{} said:", self.name)).chain(self.log.tail()).collect()
    }
}

/// Answers the events of a node's calls, until the node ends.
fn judge_calls(node: &mut Child, judge: Arc<Judge>) -> io::Result<()> {
    let (Some(events), Some(mut verdicts)) = (node.stdout.take(), node.stdin.take()) else {
        unreachable!("a judged node has two pipes")
    };
    let answer = move || {
        for byte in BufReader::new(events).bytes().map_while(Result::ok) {
            let Some(event) = CallEvent::of(byte) else { unreachable!("a node has reported the event {byte}") };
            // The write fails when the node has just ended.
            let _ = verdicts.write_all(&[judge(event) as u8]);
        }
    };
    std::thread::Builder::new().name("broky-calls".to_owned()).spawn(answer).map(drop)
}

/// The default number of worker threads for each node. It is small, because all nodes share this machine.
pub(crate) fn default_workers() -> u16 {
    u16::try_from(std::thread::available_parallelism().map_or(1, usize::from) / 4).map_or(4, |it| it.clamp(1, 4))
}
