//! Faults that a scenario injects into node processes. The history records each fault, and each start and exit of a
//! process.

use std::time::{Duration, Instant};

use super::arena::Arena;
use crate::error::HarnessError;
use crate::history::{Continue, Event, Exit, Fault, FaultOutcome, FaultPhase, Pid, Spawn, Stop};
use crate::journal::Journal;
use crate::launch::supervisor::SupervisedNode;

const SIGKILL: i32 = 9;
/// Time limit for the cluster to forget a stopped node.
const FORGET_LIMIT: Duration = Duration::from_secs(20);

/// Writes the faults, and the starts and exits of processes, to the history.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) journal: Journal,
    installed: u64,
}

impl Log {
    pub(super) fn new(journal: Journal) -> Self {
        Self { journal, installed: 0 }
    }

    /// Number of faults that the scenario has injected.
    pub(super) fn installed(&self) -> u64 {
        self.installed
    }

    pub(super) fn spawned(&self, node: &SupervisedNode) {
        if let Some(pid) = node.pid() {
            self.journal.note_at(node.since(), Event::Spawn(Spawn { node: node.name.clone(), pid: Pid(pid) }));
        }
    }

    pub(super) fn exited(&self, node: &str, pid: u32, signal: Option<i32>) {
        self.journal.note(Event::Exit(Exit { node: node.to_owned(), pid: Pid(pid), signal }));
    }

    /// Records that the scenario injected a fault. `target` names the affected node or link.
    pub(super) fn begin(&mut self, kind: &str, target: impl Into<String>) {
        self.installed += 1;
        self.fault(kind, target.into(), FaultPhase::Start);
    }

    /// Records the end of a fault. `target` names the affected node or link.
    pub(super) fn end(&mut self, kind: &str, target: impl Into<String>) {
        self.fault(kind, target.into(), FaultPhase::Stop);
    }

    fn fault(&self, kind: &str, target: String, phase: FaultPhase) {
        let (kind, outcome) = (kind.to_owned(), FaultOutcome::Installed);
        self.journal.note(Event::Fault(Fault { kind, target, phase, outcome }));
    }
}

impl Arena {
    /// Kills a node with SIGKILL, and waits until its process has ended.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn kill(&mut self, at: usize) -> Result<(), HarnessError> {
        self.kill_together(&[at])
    }

    /// Kills several nodes at the same moment: sends SIGKILL to all of them, and then waits until all their processes
    /// have ended.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn kill_together(&mut self, nodes: &[usize]) -> Result<(), HarnessError> {
        let mut victims = Vec::new();
        for at in nodes {
            let node = self.cluster.node(*at)?;
            let Some(pid) = node.pid() else { continue };
            victims.push((node.name.clone(), pid));
            self.log.begin("kill", node.name.clone());
        }
        self.cluster.kill_together(nodes)?;
        victims.iter().for_each(|(name, pid)| self.log.exited(name, *pid, Some(SIGKILL)));
        if !self.setup.cluster.is_durable && self.cluster.running().next().is_none() {
            // Forget the cluster id. All nodes are dead and have no raft log on disk, so they may form a cluster with a
            // new id when they restart. `until_full` then reads that id.
            self.crowd.workload.set_cluster(None);
        }
        Ok(())
    }

    /// Starts the process of a stopped node.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn start(&mut self, at: usize) -> Result<(), HarnessError> {
        self.cluster.start_node(at)?;
        self.log.spawned(self.cluster.node(at)?);
        Ok(())
    }

    /// Stops a node with SIGTERM, and waits until its process has ended.
    ///
    /// # Errors
    /// When the process does not end in time.
    pub async fn stop(&mut self, at: usize) -> Result<(), HarnessError> {
        self.stop_together(&[at]).await
    }

    /// Sends SIGTERM to several nodes at the same moment, and waits until all their processes have ended.
    ///
    /// # Errors
    /// When a process does not end in time.
    pub async fn stop_together(&mut self, nodes: &[usize]) -> Result<(), HarnessError> {
        nodes.iter().try_for_each(|at| self.ask_to_stop(*at))?;
        for at in nodes {
            self.until_stopped(*at).await?;
        }
        Ok(())
    }

    /// Sends SIGTERM. [`Arena::until_stopped`] or a kill must follow.
    pub(super) fn ask_to_stop(&mut self, at: usize) -> Result<(), HarnessError> {
        self.log.begin("stop", self.cluster.node(at)?.name.clone());
        self.cluster.ask_to_stop(at)
    }

    /// Waits until a node's process has ended after SIGTERM.
    pub(super) async fn until_stopped(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.cluster.node(at)?;
        let (name, pid) = (node.name.clone(), node.pid());
        self.cluster.until_stopped(at).await?;
        pid.iter().for_each(|pid| self.log.exited(&name, *pid, None));
        Ok(())
    }

    /// Pauses a node's process with SIGSTOP.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn pause(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.cluster.node(at)?;
        let (name, pid) = (node.name.clone(), node.pid());
        self.log.begin("pause", name.clone());
        self.cluster.pause(at)?;
        pid.iter().for_each(|pid| {
            self.log.journal.note(Event::Stop(Stop { node: name.clone(), pid: Pid(*pid) }));
        });
        Ok(())
    }

    /// Resumes a paused process with SIGCONT.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn resume(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.cluster.node(at)?;
        let (name, pid) = (node.name.clone(), node.pid());
        self.cluster.resume(at)?;
        pid.iter().for_each(|pid| {
            self.log.journal.note(Event::Continue(Continue { node: name.clone(), pid: Pid(*pid) }));
        });
        self.log.end("pause", name);
        Ok(())
    }

    /// Cuts the power of these nodes' machines. Their processes are suspended, so their ports neither answer nor refuse.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn cut_power(&mut self, nodes: &[usize]) -> Result<(), HarnessError> {
        for at in nodes {
            let node = self.cluster.node(*at)?;
            let Some(pid) = node.pid() else { continue };
            let node = node.name.clone();
            self.log.begin("power", node.clone());
            self.cluster.pause(*at)?;
            self.log.journal.note(Event::Stop(Stop { node, pid: Pid(pid) }));
        }
        Ok(())
    }

    /// Ends [`Arena::cut_power`] for one node: kills its suspended process, and starts a new one.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn restore_power(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.cluster.node(at)?;
        let name = node.name.clone();
        let pid = node.pid();
        self.cluster.kill_together(&[at])?;
        pid.iter().for_each(|pid| self.log.exited(&name, *pid, Some(SIGKILL)));
        self.log.end("power", name);
        self.start(at)
    }

    /// Starts a new node, which joins the cluster. Returns the index of the node.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn join(&mut self) -> Result<usize, HarnessError> {
        let at = self.cluster.join_node()?;
        let node = self.cluster.node(at)?;
        self.log.begin("join", node.name.clone());
        self.log.spawned(self.cluster.node(at)?);
        Ok(at)
    }

    /// Runs `broky drain` for a node and waits until the node is empty.
    ///
    /// # Errors
    /// When the cluster refuses the drain, or when the drain takes longer than `limit`.
    pub async fn drain(&mut self, at: usize, limit: Duration) -> Result<(), HarnessError> {
        let name = self.cluster.node(at)?.name.clone();
        self.log.begin("drain", name);
        crate::observer::drain(&mut self.cluster, at, limit).await
    }

    /// Removes a drained node from the cluster permanently: stops the process with SIGTERM, and then runs `broky
    /// forget`.
    ///
    /// # Errors
    /// When the process does not end, or when all other nodes refuse `broky forget`.
    pub async fn leave(&mut self, at: usize) -> Result<(), HarnessError> {
        self.stop(at).await?;
        self.retired.insert(at);
        let name = self.cluster.node(at)?.name.clone();
        let others: Vec<_> = self.cluster.running().map(|(_, node)| node.spec.admin).collect();
        let mut last = HarnessError::answer(format!("forget {name}"), "no node runs");
        let deadline = Instant::now() + FORGET_LIMIT;
        // The cluster refuses to forget the node until it has detected that the node is down. So retry the request.
        while Instant::now() < deadline {
            for admin in &others {
                match crate::observer::admin(*admin, "POST", &format!("/nodes/{name}/forget")).await {
                    Ok(_) => return Ok(()),
                    Err(error) => last = error,
                }
            }
            self.pass(Duration::from_millis(200)).await;
        }
        Err(last)
    }

    /// Ends all lasting faults: repairs the network, resumes paused nodes, and starts dead nodes. Nodes that left the
    /// cluster stay dead.
    pub(super) fn mend_everything(&mut self) -> Result<(), HarnessError> {
        self.mend_network()?;
        for at in 0..self.cluster.nodes().len() {
            let node = self.cluster.node(at)?;
            if node.is_paused() {
                self.resume(at)?;
            } else if node.pid().is_none() && !self.retired.contains(&at) {
                self.start(at)?;
            }
        }
        Ok(())
    }
}
