//! A message becomes a dead letter by its attempts only after `max_attempts` certain failures.
//!
//! A failure is certain when the member has nacked the message, or has held no other one when it died. A missed deadline
//! is also certain when the member has extended the message, or has worked on a later one.
//!
//! The pause of a coordinator fails no message that its member has acknowledged.

use broky_group::{DeadLetter, DeadReason};

use broky_proto::id::{Offset, VBucketId};

use super::{Broken, Groups, View};

impl Groups {
    /// Adds the certain failures that a coordinator has seen since the previous call.
    pub(in crate::sim) fn note_failures(&mut self, group: usize, view: &mut View) {
        view.failures.drain(..).for_each(|place| *self.0[group].failures.entry(place).or_default() += 1);
    }

    /// Whether members may have failed so often that no member can keep the message after a failover.
    pub(in crate::sim) fn may_be_dead(&self, group: usize, vbucket: VBucketId, offset: Offset) -> bool {
        self.0[group].failures.contains_key(&(vbucket, offset.0))
    }

    /// Checks the messages whose deadline has expired right after a pause of their coordinator.
    pub(in crate::sim) fn check_late_after_pause(&self, group: usize, late: &[(VBucketId, u64)]) -> Result<(), Broken> {
        match late.iter().find(|place| self.0[group].settled.contains(place)) {
            Some(place) => {
                Err(("own pause", format!("{place:?} is processed, and uses an attempt right after a pause")))
            }
            None => Ok(()),
        }
    }

    pub(in crate::sim) fn check_dead_letter(
        &self,
        group: usize,
        view: &View,
        letter: &DeadLetter,
    ) -> Result<(), Broken> {
        let DeadLetter { vbucket, offset, reason, .. } = letter;
        let failures = self.0[group].failures.get(&(*vbucket, offset.0)).copied().unwrap_or_default();
        if *reason == DeadReason::Rejected || failures >= view.rules.attempts_max {
            return Ok(());
        }
        Err(("attempts", format!("offset {offset} of vbucket {vbucket} is a dead letter after {failures} failures")))
    }
}
