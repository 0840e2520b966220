//! The interface between the supervisor and the two ways to run nodes: as processes and as containers.
//!
//! The supervisor keeps the name, the addresses and the number of starts of each node. A [`Runner`] assigns addresses,
//! starts nodes, and cuts the network between them. A [`Life`] is one process of a node, from its start to its end.
//!
//! All records of the harness identify a process by its pid on the host, never by its pid inside a container. A process
//! counts as ended when the kernel reports its end, not when the harness sends the signal.

use std::fmt::Debug;
use std::path::PathBuf;
use std::process::ExitStatus;

use rustix::process::Signal;

use super::node::SupervisedNode;
use crate::error::HarnessError;
use crate::proxy::Proxy;

/// Runs the nodes of a cluster.
pub(super) trait Runner: Debug + Send {
    /// Describes the node with this index, as a node without a cluster.
    fn place(&mut self, at: usize) -> Result<SupervisedNode, HarnessError>;

    /// Starts a stopped node.
    fn start(&mut self, at: usize, node: &SupervisedNode, files: &Files) -> Result<Box<dyn Life>, HarnessError>;

    /// Notifies the runner that a node's process has ended.
    fn note_gone(&mut self, at: usize);

    /// Cuts a node off from all other nodes.
    fn isolate(&mut self, at: usize) -> Result<(), HarnessError>;

    /// Ends all network faults.
    fn mend(&mut self) -> Result<(), HarnessError>;

    /// The proxy that can break single links. `None` if the nodes connect directly.
    fn proxy(&self) -> Option<&Proxy>;
}

/// One process of a node.
pub(super) trait Life: Debug + Send {
    /// The process id on this machine, even if the process runs in a container.
    fn pid(&self) -> u32;

    /// Sends SIGKILL, SIGTERM, SIGSTOP or SIGCONT. Does nothing when the process has ended.
    ///
    /// After the first two signals, the caller must wait until the process has ended.
    fn signal(&mut self, signal: Signal) -> Result<(), HarnessError>;

    /// The exit status of the process. `None` while the process runs.
    fn ended(&mut self) -> Option<ExitStatus>;

    /// Waits until the process has ended after SIGKILL.
    fn wait(&mut self) -> Result<(), HarnessError>;
}

/// Output files of a process.
#[derive(Clone, Debug)]
pub(super) struct Files {
    pub(super) log: PathBuf,
    /// The file in which the process records the decisions of the control plane (`--audit`).
    pub(super) audit: PathBuf,
}
