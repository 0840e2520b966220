//! Asks the leaders where their logs end, for a coordinator.

use std::time::Duration;

use broky_group::CallId;
use broky_proto::id::VBucketId;
use broky_shard::{Collector, Handling, PartOutcome, Waits};

use crate::sim::worker::WorkerId;
use crate::sim::world::World;

impl World {
    pub(super) fn ask_ends_for_group(&mut self, at: WorkerId, call: CallId, vbuckets: &[VBucketId]) {
        let (request, read) = broky_proto::read::ends(self.vbuckets, vbuckets);
        let worker = self.worker_mut(at);
        let number = usize::try_from(worker.next()).unwrap();
        worker.groups.reads_ends.insert(number, (call, Collector::new(&read)));
        self.hand_out(at, request, read, (Waits::Request(number), Handling::Route));
    }

    /// Adds an outcome to a coordinator's read. When all outcomes are known, the next turn passes them on.
    pub(in crate::sim) fn take_group_ends(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        let driver = &mut self.worker_mut(at).groups;
        if driver.reads_ends.get_mut(&number).unwrap().1.take(outcome) {
            let (call, collector) = driver.reads_ends.remove(&number).unwrap();
            driver.ends.push((call, collector.into_part().into_ends()));
            self.give_turn(at, Duration::ZERO);
        }
    }
}
