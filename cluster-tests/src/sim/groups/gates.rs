//! Rejects pushes for a full group with `when_full = reject`. The shards apply the real [`Gate`].
//!
//! The simulator leaves out the exchange between the nodes. The coordinator sets the allowance of each running node
//! directly. Messages that are under way do not count, so backlogs often exceed their limits.

use std::sync::Arc;
use std::time::Duration;

use broky_delivery::InterestKey;
use broky_group::WhenFull;
use broky_shard::Gate;

use super::coordinator::Running;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// The interval between two grants.
const GRANT_PERIOD: Duration = Duration::from_millis(50);

impl World {
    /// Divides the free bytes of a backlog among the nodes, if the next grant is due.
    pub(super) fn grant_allowances(&mut self, at: WorkerId, group: usize, running: &mut Running) {
        let now = self.clock(at);
        let rejects = running.group.options().when_full() == WhenFull::Reject && self.options.backlog_messages > 0;
        if !rejects || running.grant_at.is_some_and(|due| now < due) {
            return;
        }
        running.grant_at = Some(now.plus(GRANT_PERIOD));
        let bytes = running.group.free_bytes().div_ceil(self.nodes.len()) as u64;
        for node in 0..self.nodes.len() {
            if self.nodes[node].is_at_work() && self.nodes[node].process.is_some() {
                self.gate(node, group).grant(bytes);
            }
        }
    }

    /// The gate of a group at a node. The first call installs it at all shards of the node's process.
    fn gate(&mut self, node: usize, group: usize) -> Arc<Gate> {
        if let Some(gate) = self.worker(WorkerId { node, shard: 0 }).coordinators.gates.get(&group) {
            return gate.clone();
        }
        let spec = &self.groups.all[group];
        let interest = InterestKey::parse(spec.options.patterns(), &[]).unwrap();
        let gate = Arc::new(Gate::new(spec.name.to_string(), interest, usize::MAX));
        for at in self.workers_of(node) {
            let worker = self.worker_mut(at);
            worker.coordinators.gates.insert(group, gate.clone());
            worker.shard.set_gates(worker.coordinators.gates.values().cloned().collect());
        }
        gate
    }
}
