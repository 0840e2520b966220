//! A deposed coordinator has no effect: it pushes no dead letter of a message whose ack a later coordinator counts.

use broky_group::{DeadLetter, DeadReason};
use broky_proto::id::{Epoch, Offset, VBucketId};

use super::{Broken, Facts, Groups};

impl Groups {
    pub(in crate::sim) fn check_pushed(
        &mut self,
        group: usize,
        epoch: Epoch,
        letter: &DeadLetter,
    ) -> Result<(), Broken> {
        let facts = &mut self.0[group];
        if letter.reason == DeadReason::Attempts {
            facts.pushed_in.entry((letter.vbucket, letter.offset)).or_insert(epoch);
        }
        check(facts, (letter.vbucket, letter.offset))
    }

    pub(in crate::sim) fn check_acked(
        &mut self,
        group: usize,
        epoch: Epoch,
        place: (VBucketId, Offset),
    ) -> Result<(), Broken> {
        let facts = &mut self.0[group];
        facts.acked_in.insert(place, epoch);
        check(facts, place)
    }
}

fn check(facts: &Facts, place: (VBucketId, Offset)) -> Result<(), Broken> {
    match facts.pushed_in.get(&place).zip(facts.acked_in.get(&place)) {
        Some((pushed, acked)) if pushed < acked && !facts.may_replay => Err((
            "deposed",
            format!("epoch {pushed} pushes the dead letter of {place:?}, and epoch {acked} counts its ack"),
        )),
        Some(_) | None => Ok(()),
    }
}
