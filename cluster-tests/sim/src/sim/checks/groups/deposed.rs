//! A deposed coordinator has no effect: it pushes no dead letter that it has decided on after its successor's start. Nor does
//! any coordinator push the dead letter of a message whose ack a later one counts.

use broky_group::{DeadLetter, DeadReason};
use broky_proto::id::{Epoch, Offset, VBucketId};

use super::{Broken, Facts, Groups};

impl Groups {
    pub(in crate::sim) fn note_decided(&mut self, group: usize, epoch: Epoch, letter: &DeadLetter) {
        let facts = &mut self.0[group];
        facts.nacked.remove(&(letter.vbucket, letter.offset));
        facts.decided_late.extend((epoch < facts.started_in).then_some((epoch, letter.vbucket, letter.offset)));
    }

    pub(in crate::sim) fn check_pushed(
        &mut self,
        group: usize,
        epoch: Epoch,
        letter: &DeadLetter,
    ) -> Result<(), Broken> {
        let facts = &mut self.0[group];
        if facts.decided_late.contains(&(epoch, letter.vbucket, letter.offset)) && !facts.may_replay {
            return Err((
                "deposed",
                format!("epoch {epoch} makes a dead letter after the start of epoch {}", facts.started_in),
            ));
        }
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
