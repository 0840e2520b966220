//! The supervisor of real nodes: it starts, kills, pauses and restarts them at fixed addresses.
//!
//! The supervisor knows for certain which processes run, because it starts and kills all of them. So the tests can
//! compare the cluster's own reports with the truth. Each process has its own log file. A node runs as a process on
//! loopback ([`processes`]) or as a container of `docker-compose.yml` ([`containers`]); [`runner`] is the common
//! interface.
//!
//! Nodes and clients connect directly or through a [`Proxy`], which can break links. The harness's own checks always
//! use the real addresses, so a network fault between nodes does not affect them.

mod cgroup;
mod containers;
mod guard;
mod leash;
mod machine;
mod node;
mod options;
mod processes;
mod runner;

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use self::containers::Containers;
pub use self::containers::{Engine, NoEngine};
pub use self::leash::leash;
pub use self::machine::Machine;
pub use self::node::SupervisedNode;
pub use self::options::{ClusterOptions, Host};
use self::processes::Processes;
use self::runner::{Files, Runner};
use crate::error::HarnessError;
use crate::journal::now;
use crate::proxy::Proxy;

/// Time limit for a node to end after SIGTERM.
const STOP_LIMIT: Duration = Duration::from_secs(20);
/// Interval between two checks whether a process has ended.
const PERIOD: Duration = Duration::from_millis(2);

/// The nodes of a cluster and their processes.
#[derive(Debug)]
pub struct Supervisor {
    options: ClusterOptions,
    runner: Box<dyn Runner>,
    nodes: Vec<SupervisedNode>,
    lifetimes: Vec<Lifetime>,
}

/// A process that the supervisor started, and the audit file of the process.
#[derive(Clone, Debug)]
pub struct Lifetime {
    /// The process id on this machine. A process in a container sees another id.
    pub pid: u32,
    /// The audit file, in which the process records the decisions of the control plane. The file does not exist if the
    /// process ended right after its start.
    pub audit: PathBuf,
}

impl Supervisor {
    /// Starts the nodes of a new cluster. Does not wait until the nodes are ready.
    ///
    /// # Errors
    /// When no port is free, or when a process cannot be started.
    ///
    /// # Panics
    /// When called outside of a tokio runtime, if there is a proxy.
    pub fn start(options: ClusterOptions) -> Result<Self, HarnessError> {
        std::fs::create_dir_all(&options.directory).map_err(HarnessError::io("make the log directory"))?;
        let runner: Box<dyn Runner> = match options.host.clone() {
            Host::Processes { binary } => Box::new(Processes::new(binary, options.clone())),
            Host::Containers { engine, binary } => Box::new(Containers::new(engine, &binary, &options)?),
        };
        let mut supervisor = Self { runner, nodes: Vec::new(), lifetimes: Vec::new(), options };
        let founders = supervisor.options.nodes;
        for at in 0..founders {
            supervisor.nodes.push(supervisor.runner.place(at)?);
        }
        let join: Vec<_> = supervisor.nodes.iter().map(SupervisedNode::peer_address).collect();
        for at in 0..founders {
            let spec = &mut supervisor.node_mut(at)?.spec;
            spec.join.clone_from(&join);
            spec.expect = Some(founders);
            supervisor.start_node(at)?;
        }
        Ok(supervisor)
    }

    /// Starts a new node, which joins the cluster. Returns the index of the node.
    ///
    /// # Errors
    /// When no port is free, or when the process cannot be started.
    pub fn join_node(&mut self) -> Result<usize, HarnessError> {
        let join = self.nodes.iter().map(SupervisedNode::peer_address).collect();
        let at = self.nodes.len();
        self.nodes.push(self.runner.place(at)?);
        self.node_mut(at)?.spec.join = join;
        self.start_node(at)?;
        Ok(at)
    }

    /// Starts a process for a node that has no running process.
    ///
    /// # Errors
    /// When the process cannot be started, or when there is no such node.
    pub fn start_node(&mut self, at: usize) -> Result<(), HarnessError> {
        self.node_mut(at)?.lifetimes += 1;
        let audit = self.audit(at)?;
        let node = self.node(at)?;
        let files = Files { log: self.log_of(node), audit: audit.clone() };
        let node = self.nodes.get(at).ok_or_else(|| no_node(at))?;
        let life = self.runner.start(at, node, &files)?;
        self.lifetimes.push(Lifetime { pid: life.pid(), audit });
        let node = self.node_mut(at)?;
        node.life = Some(life);
        node.since = now();
        node.is_paused = false;
        Ok(())
    }

    /// Kills several nodes at the same moment: sends SIGKILL to all of them, and then waits until all have ended.
    ///
    /// # Errors
    /// When one of the nodes does not exist or cannot be killed.
    pub fn kill_together(&mut self, nodes: &[usize]) -> Result<(), HarnessError> {
        for at in nodes {
            self.node_mut(*at)?.life.iter_mut().try_for_each(|life| life.signal(Signal::KILL))?;
        }
        for at in nodes {
            if let Some(mut life) = self.node_mut(*at)?.life.take() {
                life.wait()?;
            }
            self.runner.note_gone(*at);
        }
        Ok(())
    }

    /// Sends SIGTERM. [`Supervisor::until_stopped`] or a kill must follow.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn ask_to_stop(&mut self, at: usize) -> Result<(), HarnessError> {
        self.node_mut(at)?.life.iter_mut().try_for_each(|life| life.signal(Signal::TERM))
    }

    /// Whether the node has no process, or its process has ended.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn has_ended(&mut self, at: usize) -> Result<bool, HarnessError> {
        Ok(self.node_mut(at)?.life.as_mut().is_none_or(|life| life.ended().is_some()))
    }

    /// Waits until the process ends after SIGTERM.
    ///
    /// # Errors
    /// When the process does not end in time. The supervisor then kills it.
    pub async fn until_stopped(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.node_mut(at)?;
        let Some(life) = &mut node.life else { return Ok(()) };
        let deadline = Instant::now() + STOP_LIMIT;
        while life.ended().is_none() {
            if Instant::now() > deadline {
                let what = format!("{} ends after SIGTERM", node.name);
                self.kill_together(&[at])?;
                return Err(HarnessError::Late { what, limit: STOP_LIMIT, seen: "it runs".to_owned() });
            }
            tokio::time::sleep(PERIOD).await;
        }
        node.life = None;
        self.runner.note_gone(at);
        Ok(())
    }

    /// Pauses a node's process, in the same way as SIGSTOP.
    ///
    /// # Errors
    /// When there is no such node, or when the process cannot be paused.
    pub fn pause(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.node_mut(at)?;
        node.is_paused = true;
        node.life.iter_mut().try_for_each(|life| life.signal(Signal::STOP))
    }

    /// Resumes a paused process, in the same way as SIGCONT.
    ///
    /// # Errors
    /// When there is no such node, or when the process cannot be resumed.
    pub fn resume(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.node_mut(at)?;
        node.is_paused = false;
        node.life.iter_mut().try_for_each(|life| life.signal(Signal::CONT))
    }

    /// Cuts a node off from all other current nodes, in both directions.
    ///
    /// # Errors
    /// When the network cannot be changed.
    pub fn isolate(&mut self, at: usize) -> Result<(), HarnessError> {
        self.runner.isolate(at)
    }

    /// Ends all network faults.
    ///
    /// # Errors
    /// When the network cannot be changed.
    pub fn mend(&mut self) -> Result<(), HarnessError> {
        self.runner.mend()
    }

    /// All nodes, by index.
    #[must_use]
    pub fn nodes(&self) -> &[SupervisedNode] {
        &self.nodes
    }

    /// The node with this index.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn node(&self, at: usize) -> Result<&SupervisedNode, HarnessError> {
        self.nodes.get(at).ok_or_else(|| no_node(at))
    }

    fn node_mut(&mut self, at: usize) -> Result<&mut SupervisedNode, HarnessError> {
        self.nodes.get_mut(at).ok_or_else(|| no_node(at))
    }

    /// The running nodes, with their indices. Paused nodes are not included.
    pub fn running(&self) -> impl Iterator<Item = (usize, &SupervisedNode)> {
        self.nodes.iter().enumerate().filter(|(_, node)| node.is_running())
    }

    /// The client addresses of all nodes, in the form that a client expects.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client_address().to_string()).collect()
    }

    /// The proxy between the nodes. `None` when the nodes connect directly. Containers always connect directly.
    #[must_use]
    pub fn proxy(&self) -> Option<&Proxy> {
        self.runner.proxy()
    }

    /// All processes that were started, in the order of their starts.
    #[must_use]
    pub fn lifetimes(&self) -> &[Lifetime] {
        &self.lifetimes
    }

    /// The folder of the log files.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.options.directory
    }

    /// The data directory of a node, which holds the raft log. It exists only with [`ClusterOptions::is_durable`].
    ///
    /// # Errors
    /// When there is no such node.
    pub fn data(&self, at: usize) -> Result<PathBuf, HarnessError> {
        let node = self.node(at)?;
        Ok(node.machine.as_ref().map_or_else(|| processes::data_of(self.directory(), &node.name), Machine::data))
    }

    /// The audit file, in which a node's current process records the decisions of the control plane.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn audit(&self, at: usize) -> Result<PathBuf, HarnessError> {
        let node = self.node(at)?;
        Ok(self.directory().join(format!("{}.{}.audit", node.name, node.lifetimes)))
    }

    /// The exit status of a node's process that ended by itself. `None` while the process runs. When this method
    /// returns an exit status, the node counts as stopped.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn take_ended(&mut self, at: usize) -> Result<Option<ExitStatus>, HarnessError> {
        let node = self.node_mut(at)?;
        let ended = node.life.as_mut().and_then(|life| life.ended());
        if ended.is_some() {
            node.life = None;
            self.runner.note_gone(at);
        }
        Ok(ended)
    }

    /// Checks that no process has ended by itself.
    ///
    /// # Errors
    /// When a process has ended without a kill or stop by the supervisor.
    pub fn check(&mut self) -> Result<(), HarnessError> {
        let ended = |(at, node): (usize, &mut SupervisedNode)| Some((at, node.life.as_mut()?.ended()?));
        let Some((at, status)) = self.nodes.iter_mut().enumerate().find_map(ended) else { return Ok(()) };
        let node = self.node(at)?;
        let (log, node, status) = (self.log_of(node).display().to_string(), node.name.clone(), status.to_string());
        Err(HarnessError::Ended { node, status, log })
    }

    fn log_of(&self, node: &SupervisedNode) -> PathBuf {
        self.directory().join(format!("{}.{}.log", node.name, node.lifetimes))
    }
}

fn no_node(at: usize) -> HarnessError {
    HarnessError::answer(format!("node {at}"), "there is no such node")
}
