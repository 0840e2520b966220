//! Network faults between nodes. Clients still reach every running node, with one exception: isolating a node in Docker
//! disconnects its container from clients too.

use super::arena::Arena;
use crate::error::HarnessError;
use crate::proxy::{Faults, Party};

impl Arena {
    /// Blocks all data from the node `from` to the node `to`. Data in the opposite direction still passes.
    pub fn cut(&mut self, from: usize, to: usize) {
        let target = format!("n{from} to n{to}");
        self.log.begin("cut", target.clone());
        self.lasting.insert(("cut", target));
        self.cluster.proxy().iter().for_each(|proxy| proxy.cut(Party::Node(from), Party::Node(to)));
    }

    /// Blocks all data between two nodes, in both directions.
    pub fn sever(&mut self, one: usize, other: usize) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Cuts a node off from all other nodes, in both directions.
    ///
    /// # Errors
    /// When the link cannot be cut.
    pub fn isolate(&mut self, at: usize) -> Result<(), HarnessError> {
        let target = format!("{} and all others", self.cluster.node(at)?.name);
        self.log.begin("cut", target.clone());
        self.lasting.insert(("cut", target));
        self.cluster.isolate(at)
    }

    /// Applies these faults to the links between all nodes, in both directions. `kind` names the fault in the history.
    pub fn degrade(&mut self, kind: &'static str, faults: Faults) {
        self.log.begin(kind, "all links");
        self.lasting.insert((kind, "all links".to_owned()));
        let nodes = 0..self.cluster.nodes().len();
        for (from, to) in nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to))) {
            if from != to {
                self.cluster.proxy().iter().for_each(|proxy| proxy.set(Party::Node(from), Party::Node(to), faults));
            }
        }
    }

    /// Applies these faults to data from the node `from` to the node `to`. `kind` names the fault in the history.
    pub fn disturb(&mut self, kind: &'static str, (from, to): (usize, usize), faults: Faults) {
        let target = format!("n{from} to n{to}");
        self.log.begin(kind, target.clone());
        self.lasting.insert((kind, target));
        self.cluster.proxy().iter().for_each(|proxy| proxy.set(Party::Node(from), Party::Node(to), faults));
    }

    /// Ends all network faults.
    ///
    /// # Errors
    /// When a link cannot be repaired.
    pub fn mend_network(&mut self) -> Result<(), HarnessError> {
        self.cluster.mend()?;
        for (kind, target) in std::mem::take(&mut self.lasting) {
            self.log.end(kind, target);
        }
        Ok(())
    }
}
