//! Passes readings of the real [`ClusterClock`] between simulated nodes, when a process joins and with each gossip.

use std::time::Duration;

use broky_proto::time::{PushTime, Timestamp};
use broky_ring::clock::{ClusterClock, Reading, calendar_ns, median};

use super::worker::WorkerId;
use super::world::World;

impl World {
    /// The cluster clock of a worker's node, in nanoseconds.
    pub(super) fn cluster_clock(&self, at: WorkerId) -> i64 {
        self.reading(at.node, Duration::ZERO).unwrap().cluster_ns
    }

    /// The calendar clock of a worker's node, which learns of each step of a wall clock at once.
    pub(super) fn calendar_clock(&self, at: WorkerId) -> i64 {
        let walls = (0..self.nodes.len()).map(|node| self.wall_clock(WorkerId { node, shard: 0 }));
        calendar_ns(self.wall_clock(at), median(walls.collect(), self.cluster_clock(at)))
    }

    pub(super) fn push_time(&self, at: WorkerId) -> PushTime {
        PushTime { unix_ns: self.wall_clock(at), cluster_ns: self.cluster_clock(at) }
    }

    /// Gives a new process its cluster clock. Any other process stands in for the raft leader, which answers the join.
    pub(super) fn align_clock(&mut self, at: usize) {
        let delay = Duration::from_micros(self.options.delay_mean_us);
        if let Some(leader) = (0..self.nodes.len()).find(|node| self.reading(*node, delay).is_some()) {
            self.pass_reading(leader, at, delay);
            self.checks.time_to_live.note_adopted(delay);
        }
        let me = self.nodes[at].member().unwrap().incarnation;
        let wall = self.wall_clock(WorkerId { node: at, shard: 0 })
            + self.nodes[at].saved.as_ref().map_or(0, |it| it.clock_ahead_ns);
        self.change_clock(at, |clock, now| clock.begin(now, me, wall));
    }

    /// The node `to` gets a reading that the node `from` has taken `delay` ago.
    pub(super) fn pass_reading(&mut self, from: usize, to: usize, delay: Duration) {
        let reading = self.reading(from, delay).unwrap();
        self.change_clock(to, |clock, now| clock.handle_reading(now, reading));
    }

    fn reading(&self, at: usize, ago: Duration) -> Option<Reading> {
        let node = &self.nodes[at];
        let then = node.clock.shows(self.now()).0 - u64::try_from(ago.as_nanos()).unwrap();
        node.process.as_ref()?.cluster_clock.read(Timestamp(then))
    }

    fn change_clock(&mut self, at: usize, change: impl FnOnce(&mut ClusterClock, Timestamp)) {
        let now = self.nodes[at].clock.shows(self.now());
        change(&mut self.nodes[at].process.as_mut().unwrap().cluster_clock, now);
    }
}
