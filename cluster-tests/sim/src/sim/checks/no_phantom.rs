//! Invariant I3 (no phantom): every stored message was pushed into this vbucket, has its original payload, and was not
//! reported as rejected.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::VBucketId;

use super::{Broken, MessageId, Place};

/// The pushed and the rejected messages.
#[derive(Default)]
pub(super) struct NoPhantom {
    pushed: BTreeMap<MessageId, VBucketId>,
    rejected: BTreeSet<MessageId>,
    /// The content hashes of the messages that group coordinators pushed: stored group state and dead letters. These
    /// messages have no producer id, so `MessageId::producer` holds the hash instead.
    of_groups: BTreeSet<u64>,
}

impl NoPhantom {
    pub(super) fn note_pushed(&mut self, id: MessageId, vbucket: VBucketId) {
        self.pushed.insert(id, vbucket);
    }

    pub(super) fn vbucket_of(&self, id: MessageId) -> VBucketId {
        self.pushed[&id]
    }

    pub(super) fn note_rejected(&mut self, id: MessageId) {
        self.rejected.insert(id);
    }

    /// Notes a record or dead letter that a group's coordinator pushes, so that [`Self::check`] accepts it.
    pub(super) fn note_pushed_for_group(&mut self, key: &[u8], payload: &[u8]) {
        self.of_groups.extend(MessageId::of_stored(key, payload, 0).map(|id| id.producer));
    }

    /// Derives the id of a stored message from its content. Fails if the payload is corrupt.
    pub(super) fn read(&self, place: Place, key: &[u8], payload: &[u8]) -> Result<MessageId, Broken> {
        // Barriers have the same content in all vbuckets.
        let id = MessageId::of_stored(key, payload, place.offset ^ u64::from(place.vbucket.0) << 56);
        id.ok_or_else(|| ("no phantom", format!("a payload at {place:?} is not as it was")))
    }

    pub(super) fn check(&self, id: MessageId, place: Place) -> Result<(), Broken> {
        if id.is_of_group() {
            let is_known = self.of_groups.contains(&id.producer);
            return if is_known {
                Ok(())
            } else {
                Err(("no phantom", format!("no node pushed the message at {place:?}")))
            };
        }
        if self.rejected.contains(&id) {
            return Err(("no phantom", format!("{id:?}, which was rejected, is at {place:?}")));
        }
        match self.pushed.get(&id) {
            Some(vbucket) if *vbucket == place.vbucket => Ok(()),
            known => Err(("no phantom", format!("{id:?}, pushed to {known:?}, is at {place:?}"))),
        }
    }
}
