//! Two rare decisions before a numbered message is stored: under which identity, and whether a new one has room.
//!
//! A replica forgets no producer and no retry key within the retry window. So when they fill their room at the leader or at a
//! follower, the leader rejects new ones until older ones have left the window. Known producers and all retries still pass.

use broky_proto::id::{Numbered, VBucketId};
use broky_proto::system::is_own_key;
use broky_proto::v1::ErrorCode;
use broky_proto::wire::{Entry, Push};
use broky_replication::Dedup;

use super::conditions::shadow_of;
use super::{Store, Storing, ValueLimit};
use crate::outcome::reason::Reason;
use crate::outcome::{Exception, ExceptionKind};

/// A vbucket may always have its equal part of this fraction of the room, for each kind. So a flood stops no quiet vbucket.
const RESERVE_DIVISOR: usize = 16;

const NO_ROOM: &str = "too many producers and retry keys of the last two minutes fill their room; \
    retry later, reuse producers, number your batches, or raise --memory";

impl Store<'_> {
    /// Whether a request needs [`Store::admit_identity`].
    #[inline]
    pub(super) fn minds_identity(&self, push: &Push) -> bool {
        push.producer.0 != 0
            && (push.other_form.is_some() || self.config.memory.retries().is_full() || self.leading.lacks_retry_room())
    }

    /// Chooses the identity of the messages of a vbucket. Returns false after rejecting them.
    #[cold]
    pub(super) fn admit_identity(&mut self, storing: &mut Storing<'_>, run: &[Entry], vbucket: VBucketId) -> bool {
        let Some(replica) = self.logs.replicas.at_mut(vbucket).as_mut().filter(|it| it.leader().is_some()) else {
            return true;
        };
        let Some((own, other)) = storing.forms else { unreachable!("the request has no producer") };
        storing.push = other.filter(|other| has_begun(replica.dedup(), other)).unwrap_or(own);

        let room = self.config.memory.retries();
        let reserve_bytes = room.share_bytes / RESERVE_DIVISOR / self.config.vbuckets.len();
        let is_exempt = |entry: &Entry| {
            storing.value_limit == ValueLimit::Ignored
                || is_own_key(entry.key.of(entry.message.of(storing.request)))
                || storing.push.message_of(entry.index).is_none_or(|it| fits(replica.dedup(), it, reserve_bytes))
        };
        if !room.is_full() && !self.leading.lacks_retry_room_for(vbucket) || run.first().is_none_or(is_exempt) {
            return true;
        }
        for entry in run {
            storing.push.message_of(entry.index).into_iter().for_each(|message| replica.refuse(message));
            let kind = ExceptionKind::Rejected { code: ErrorCode::Overloaded, reason: Reason::Fixed(NO_ROOM) };
            storing.outcome.exceptions.push(Exception { index: entry.index, kind });
        }
        self.stats.rejected_messages += run.len() as u64;
        self.stats.retries_full_messages += run.len() as u64;
        false
    }
}

/// Whether an earlier attempt of this request has stored a message, or has failed a condition.
fn has_begun(dedup: &Dedup, push: &Push) -> bool {
    push.message_of(0).is_some_and(|first| dedup.has_reached(first) || dedup.has_reached(shadow_of(first)))
}

fn fits(dedup: &Dedup, message: Numbered, reserve_bytes: usize) -> bool {
    let used_bytes = if message.sequence.is_retry_key() { dedup.bytes().keys } else { dedup.bytes().producers };
    used_bytes <= reserve_bytes || !dedup.is_unknown(message)
}
