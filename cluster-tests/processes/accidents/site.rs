//! A cluster whose nodes keep their addresses and folders across restarts.

use broky_cluster_tests::launch::NodeSpec;
use serde_json::{Value, json};

use crate::admin::{report, until_ready};
use crate::cluster::{Cluster, founders};
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Signal, until};

pub(super) const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The files of each node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Disk {
    None,
    /// `--data-dir`.
    ControlLog,
    /// `--data-dir` and `--save-on-stop`.
    Saves,
}

pub(super) struct Site {
    specs: Vec<NodeSpec>,
    /// `None` while a node has no process.
    nodes: Vec<Option<ServedNode>>,
}

impl Site {
    pub(super) fn start(count: usize, disk: Disk, flags: &[&str]) -> Self {
        let mut specs = founders(&NAMES[..count], flags);
        for spec in specs.iter_mut().filter(|_| disk != Disk::None) {
            spec.data_dir = Some(folder(&format!("accident-{}", spec.peer.port())).join("data"));
            spec.flags.extend((disk == Disk::Saves).then(|| "--save-on-stop".to_owned()));
        }
        let cluster = Cluster::start_from(&specs, ServedNode::spawn);
        Self { specs, nodes: cluster.nodes.into_iter().map(Some).collect() }
    }

    pub(super) fn node(&self, at: usize) -> &ServedNode {
        self.nodes[at].as_ref().unwrap()
    }

    /// The nodes neither answer nor refuse connections, like machines without power.
    pub(super) fn silence(&self, nodes: &[usize]) {
        nodes.iter().for_each(|at| self.node(*at).process.signal(Signal::STOP));
    }

    pub(super) fn wake(&self, at: usize) {
        self.node(at).process.signal(Signal::CONT);
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.nodes[at] = None;
    }

    pub(super) fn stop(&mut self, at: usize) {
        self.nodes[at].take().unwrap().stop();
    }

    /// Replaces the machine of a dead node by one with the same name and an empty disk.
    pub(super) fn replace(&mut self, at: usize) {
        std::fs::remove_dir_all(self.specs[at].data_dir.as_ref().unwrap()).unwrap();
        self.restart(at);
    }

    /// Kills the node's process, if it has one, and starts a new one.
    pub(super) fn restart(&mut self, at: usize) {
        self.kill(at);
        self.nodes[at] = Some(ServedNode::spawn(&self.specs[at]));
    }

    /// Waits until each node with a process is ready.
    pub(super) fn until_ready(&self) {
        self.nodes.iter().flatten().for_each(|node| until_ready(&node.admin));
    }

    /// Waits until a node's status has the state `recovered`, and begins with these words about the data. Returns its `outlook`.
    pub(super) fn until_loss(&self, at: usize, words: &str) -> Value {
        until(&format!("{} reports: {words}", NAMES[at]), || {
            Some(self.until_state(at, "recovered", &[])).filter(|it| it["data"].as_str().unwrap().starts_with(words))
        })
    }

    /// Waits until a node's status has this state, and awaits these nodes. Returns the status's `outlook`.
    pub(super) fn until_state(&self, at: usize, state: &str, awaited: &[&str]) -> Value {
        until(&format!("{} has the state {state}, and awaits {awaited:?}", NAMES[at]), || {
            let outlook = report(&self.node(at).admin, "/status")?["outlook"].take();
            (outlook["state"] == state && outlook["awaited"] == json!(awaited)).then_some(outlook)
        })
    }
}
