//! A message becomes a dead letter by its attempts only after `max_attempts` certain failures.
//!
//! A failure is certain when the member has nacked the message, or has held no other one when it died. A missed deadline
//! is also certain when the member still runs, and has extended the message or has worked on a later one. A certain crash or
//! deadline also proves up to two earlier ones among other messages, but never the first two.
//!
//! The pause of a coordinator fails no message that its member has acknowledged.

use broky_group::{DeadLetter, DeadReason};

use broky_proto::id::{Offset, VBucketId};

use super::{Broken, Facts, Groups, View};

/// The way in which a delivery has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    Nacked,
    /// The member has died or missed the deadline, and this message is the cause.
    Certain,
    /// Another message can be the cause.
    Shared,
}

impl Facts {
    /// The most attempts that a message may have used.
    fn attempts_used(&self, vbucket: VBucketId, offset: Offset) -> usize {
        let count =
            |kind| self.losses.get(&(vbucket, offset.0)).into_iter().flatten().filter(|it| **it == kind).count();
        let proven = count(Loss::Shared).saturating_sub(2).min(2 * count(Loss::Certain));
        count(Loss::Nacked) + count(Loss::Certain) + proven
    }
}

impl Groups {
    /// Adds the failures that a coordinator has seen since the previous call.
    pub(in crate::sim) fn note_failures(&mut self, group: usize, view: &mut View) {
        for (vbucket, offset, loss) in view.losses.drain(..) {
            self.0[group].losses.entry((vbucket, offset)).or_default().push(loss);
        }
    }

    /// Whether members may have failed so often that no member can keep the message after a failover.
    pub(in crate::sim) fn may_be_dead(&self, group: usize, vbucket: VBucketId, offset: Offset) -> bool {
        self.0[group].attempts_used(vbucket, offset) > 0
    }

    /// Notes that a coordinator has assigned a message. Its member must settle it again, even if it has processed it before.
    pub(in crate::sim) fn note_assigned(&mut self, group: usize, vbucket: VBucketId, offset: Offset) {
        self.0[group].just_processed.remove(&(vbucket, offset.0));
    }

    /// Checks the messages whose deadline has expired right after a pause of their coordinator.
    pub(in crate::sim) fn check_late_after_pause(&self, group: usize, late: &[(VBucketId, u64)]) -> Result<(), Broken> {
        match late.iter().find(|place| self.0[group].just_processed.contains(place)) {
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
        let failures = self.0[group].attempts_used(*vbucket, *offset);
        if *reason == DeadReason::Rejected || failures >= view.rules.attempts_max as usize {
            return Ok(());
        }
        Err(("attempts", format!("offset {offset} of vbucket {vbucket} is a dead letter after {failures} failures")))
    }
}
