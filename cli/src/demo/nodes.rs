//! The demo's nodes: processes of this program that end together with the demo.
//!
//! A node's stdin is a pipe, and only the demo has its other end. When the demo ends, by itself, by a signal or by
//! `kill -9`, the pipe is closed and the node stops (`serve --stop-with-stdin`). Each node writes its log to a file.
//! The demo shows the log when the node does not start.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broky_node::Ports;
use broky_shell::exit::{CONFIG, FAILED, OrExit as _, fail_with_lines};

use super::watch::is_ready;

/// Memory of each node for messages.
pub(super) const MEMORY_MIB: usize = 96;
/// Time that the nodes may take to form a cluster.
const FORMED_WITHIN: Duration = Duration::from_secs(20);
/// How often to check whether the cluster has formed.
const PERIOD: Duration = Duration::from_millis(20);
/// Number of log lines to show when a node does not start.
const LOG_LINES: usize = 20;
/// Maximum number of attempts to start the nodes. Each attempt uses new ports. Another process may take a chosen port
/// before the node binds it.
const ATTEMPTS: usize = 3;

/// The nodes of the demo. Dropping this value kills them and removes their logs.
pub(super) struct Nodes {
    nodes: Vec<DemoNode>,
    join: String,
    workers: u16,
    logs: Logs,
}

pub(super) struct DemoNode {
    pub(super) name: String,
    pub(super) client: SocketAddr,
    peer: SocketAddr,
    pub(super) admin: String,
    log: PathBuf,
    /// The node's process. `None` before it is started.
    process: Option<Child>,
}

/// The directory with the logs of the demo's nodes. The demo removes it at the end, unless `is_kept` is set.
struct Logs {
    directory: PathBuf,
    is_kept: bool,
}

/// Why the nodes did not form a cluster.
enum Failure {
    /// A node's process has ended. Contains the node's index and the exit status of the process.
    Ended(usize, ExitStatus),
    TooSlow,
}

impl Nodes {
    /// Starts nodes with these names, and waits until they have formed a cluster and accept requests.
    pub(super) async fn start(names: &[&str], workers: u16) -> anyhow::Result<Self> {
        let mut ports = Ports::of_this_process();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut nodes = Self::spawn(names, workers, &mut ports)?;
            match nodes.until_ready().await {
                Ok(()) => return Ok(nodes),
                Err(Failure::Ended(_, status)) if status.code() == Some(CONFIG.into()) && attempts < ATTEMPTS => {}
                Err(failure) => return Err(nodes.describe(failure)),
            }
        }
    }

    fn spawn(names: &[&str], workers: u16, ports: &mut Ports) -> anyhow::Result<Self> {
        let logs = Logs::new().context("cannot make a directory for the nodes' logs").or_exit(CONFIG)?;
        let ports = (0..3 * names.len())
            .map(|_| ports.free())
            .collect::<io::Result<Vec<_>>>()
            .context("no free ports")
            .or_exit(CONFIG)?;
        let node = |(name, [client, peer, admin]): (&&str, &[SocketAddr; 3])| DemoNode {
            name: (*name).to_owned(),
            client: *client,
            peer: *peer,
            admin: admin.to_string(),
            log: logs.directory.join(format!("{name}.log")),
            process: None,
        };
        let nodes: Vec<_> = names.iter().zip(ports.as_chunks().0).map(node).collect();
        let join: Vec<_> = nodes.iter().map(|node| node.peer.to_string()).collect();
        let mut nodes = Self { nodes, join: join.join(","), workers, logs };
        (0..names.len()).try_for_each(|at| nodes.start_one(at))?;
        Ok(nodes)
    }

    /// Starts a node for the first time, or after it was killed.
    pub(super) fn start_one(&mut self, at: usize) -> anyhow::Result<()> {
        let expect = self.nodes.len().to_string();
        let Some(node) = self.nodes.get_mut(at) else { return Ok(()) };
        if let Some(mut killed) = node.process.take() {
            // Wait for the end of the killed process, because its ports are free only then.
            let _ = killed.wait();
        }
        let process = node.command(&self.join, &expect, self.workers).and_then(|mut command| command.spawn());
        node.process = Some(process.with_context(|| format!("cannot start {}", node.name)).or_exit(CONFIG)?);
        Ok(())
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
        let logs = self.nodes.get(concerned).unwrap_or_default().iter().flat_map(DemoNode::log_tail);
        fail_with_lines(FAILED, std::iter::once(words).chain(logs), "")
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, at: usize) {
        if let Some(process) = self.nodes.get_mut(at).and_then(|node| node.process.as_mut()) {
            // An error means that the process has already ended.
            let _ = process.kill();
        }
    }

    pub(super) fn pid(&self, at: usize) -> u32 {
        self.nodes.get(at).and_then(|node| node.process.as_ref()).map_or(0, Child::id)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &DemoNode> {
        self.nodes.iter()
    }

    /// Keeps the logs after the end of the demo, and returns their directory.
    pub(super) fn keep_logs(&mut self) -> &Path {
        self.logs.is_kept = true;
        &self.logs.directory
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in self.nodes.iter_mut().filter_map(|node| node.process.as_mut()) {
            // An error means that the process has already ended.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl DemoNode {
    fn command(&self, join: &str, expect: &str, workers: u16) -> io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        // Remove the user's `BROKY_*` variables. They are for the user's own nodes, not for the nodes of the demo.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name != "BROKY_LOG") {
            if name.to_string_lossy().starts_with("BROKY_") {
                command.env_remove(name);
            }
        }
        let log = File::options().create(true).append(true).open(&self.log)?;
        command.args(["serve", "--stop-with-stdin", "--name", &self.name, "--join", join, "--expect", expect]);
        command.args(["--listen", &self.client.to_string(), "--peer-listen", &self.peer.to_string()]);
        command.args(["--admin-listen", &self.admin, "--memory", &format!("{MEMORY_MIB}MiB")]);
        command.args(["--workers", &workers.to_string()]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        Ok(command)
    }

    fn log_tail(&self) -> Vec<String> {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let from = lines.len().saturating_sub(LOG_LINES);
        let tail = lines.into_iter().skip(from).map(str::to_owned);
        std::iter::once(format!("{} said:", self.name)).chain(tail).collect()
    }
}

/// The default number of worker threads for each node. It is small, because all nodes and the demo share this machine.
pub(super) fn default_workers() -> u16 {
    u16::try_from(std::thread::available_parallelism().map_or(1, usize::from) / 4).map_or(4, |it| it.clamp(1, 4))
}

impl Logs {
    fn new() -> io::Result<Self> {
        let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let directory = std::env::temp_dir().join(format!("broky-demo-{}-{nanos}", std::process::id()));
        // Fail if the directory exists, because then it belongs to another process.
        std::fs::create_dir(&directory)?;
        Ok(Self { directory, is_kept: false })
    }
}

impl Drop for Logs {
    fn drop(&mut self) {
        if !self.is_kept {
            // Ignore an error: a log that stays in the temporary directory does no harm.
            let _ = std::fs::remove_dir_all(&self.directory);
        }
    }
}
