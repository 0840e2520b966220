//! Only a temporary group ends, and only after elapsed time without members, whatever the wall clocks show.

use broky_group::MemberId;
use broky_proto::id::Epoch;
use broky_proto::time::Timestamp;

use super::{Broken, Groups};

impl Groups {
    /// Notes that a coordinator starts the group at this time of the simulation.
    pub(in crate::sim) fn note_started(&mut self, group: usize, time: Timestamp, epoch: Epoch) {
        let facts = &mut self.0[group];
        facts.used_at.get_or_insert(time);
        facts.started_in = facts.started_in.max(epoch);
    }

    pub(in crate::sim) fn note_joined(&mut self, group: usize, time: Timestamp, member: MemberId) {
        self.0[group].joined_at.entry(member).or_insert(time);
    }

    /// Checks a group that its coordinator is about to delete.
    pub(in crate::sim) fn check_end(&self, group: usize, time: Timestamp, epoch: Epoch) -> Result<(), Broken> {
        let facts = &self.0[group];
        let Some(idle_max) = facts.idle_max else {
            return Err(("idle end", "a group without `idle_ms` ends".to_owned()));
        };
        // A deposed coordinator knows no later member, and cannot remove the records.
        if epoch < facts.started_in {
            return Ok(());
        }
        let age = time.since(facts.used_at.unwrap());
        // The monotonic clock of a node can be fast by 2 %.
        if age >= idle_max.mul_f64(0.95) {
            return Ok(());
        }
        Err(("idle end", format!("the group ends {age:?} after it was used, but must wait for {idle_max:?}")))
    }
}
