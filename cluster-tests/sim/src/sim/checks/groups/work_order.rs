//! An ordered group keeps the order of work. After a program has failed to process a message, it begins no later message of
//! that key_partition, until a program has begun the failed one again, or the group has given it up.

use broky_proto::id::{Offset, Token, VBucketId};

use super::{Broken, Groups};

impl Groups {
    /// Notes that the program with this member id nacks a message.
    pub(in crate::sim) fn note_nacked(&mut self, group: usize, member: u64, token: Token, place: (VBucketId, Offset)) {
        self.0[group].nacked.insert(place, (member, token));
    }

    /// Checks a message that a program begins. `member` is `None` when the program's group has no order.
    pub(in crate::sim) fn check_begun(
        &mut self,
        group: usize,
        member: Option<u64>,
        token: Token,
        (vbucket, offset): (VBucketId, Offset),
    ) -> Result<(), Broken> {
        let facts = &mut self.0[group];
        facts.nacked.remove(&(vbucket, offset));
        let Some(member) = member.filter(|_| !facts.may_replay) else { return Ok(()) };
        let is_open =
            |at| !facts.is_done(vbucket, at) && !facts.is_lost(vbucket, at) && !facts.dropped.contains(&(vbucket, at));
        let mut earlier = facts.nacked.range((vbucket, Offset::ZERO)..(vbucket, offset));
        match earlier.find(|((_, at), by)| **by == (member, token) && is_open(at.0)) {
            Some(((_, failed), _)) => {
                Err(("order of work", format!("vbucket {vbucket}: {offset} is begun before the retry of {failed}")))
            }
            None => Ok(()),
        }
    }
}
