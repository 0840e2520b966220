//! Asks the leaders where their logs end, for a coordinator.

use std::time::Duration;

use broky_group::CallId;
use broky_proto::id::VBucketId;
use broky_shard::PartOutcome;

use crate::sim::requests::Caller;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

impl World {
    pub(super) fn ask_ends_for_group(&mut self, at: WorkerId, call: CallId, vbuckets: &[VBucketId]) {
        let (request, read) = broky_proto::read::ends(self.vbuckets, vbuckets);
        self.push_at(at, request, read, Caller::Ends(call));
    }

    /// Keeps the outcome of a coordinator's read for its next turn.
    pub(in crate::sim) fn take_group_ends(&mut self, at: WorkerId, call: CallId, outcome: PartOutcome) {
        self.worker_mut(at).groups.ends.push((call, outcome.into_ends()));
        self.give_turn(at, Duration::ZERO);
    }
}
