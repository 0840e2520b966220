//! A group ends only after elapsed time without members, whatever the wall clocks show. When it ends with messages, a later
//! member gets a gap notice ([`super::all_settled`]).

use broky_proto::time::Timestamp;

use super::{Broken, Groups};

impl Groups {
    /// Notes that a coordinator runs the group at this time of the simulation.
    pub(in crate::sim) fn note_started(&mut self, group: usize, time: Timestamp) {
        self.0[group].started_at.get_or_insert(time);
    }

    /// Checks a group that its coordinator is about to delete.
    pub(in crate::sim) fn check_end(
        &mut self,
        group: usize,
        time: Timestamp,
        has_messages: bool,
    ) -> Result<(), Broken> {
        let facts = &mut self.0[group];
        facts.ends_with_messages = has_messages;
        let age = time.since(facts.started_at.unwrap());
        // The monotonic clock of a node can be fast by 2 %.
        if age >= facts.idle_max.mul_f64(0.95) {
            return Ok(());
        }
        Err(("idle end", format!("the group ends {age:?} after its start, but must wait for {:?}", facts.idle_max)))
    }
}
