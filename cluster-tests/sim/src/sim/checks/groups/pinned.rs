//! A group with `reject` gets each message that is committed after its first join was confirmed, however full the nodes are.
//! Only the loss of all copies excuses a message. A seek into the past can replay only what the logs still have.

use std::collections::BTreeMap;

use broky_group::WhenFull;
use broky_proto::id::VBucketId;

use super::{Broken, Facts, Groups, Offsets};

/// The offsets from which a group with `reject` must get all messages.
#[derive(Default)]
pub(super) struct Promise {
    has_begun: bool,
    from: BTreeMap<VBucketId, u64>,
}

impl Promise {
    /// Notes that the group has lost its records.
    pub(super) fn end(&mut self) {
        self.has_begun = false;
    }

    /// Notes that a vbucket has lost the offsets below `base`.
    pub(super) fn excuse(&mut self, vbucket: VBucketId, base: u64) {
        let from = self.from.entry(vbucket).or_default();
        *from = base.max(*from);
    }
}

/// Whether the committed roster shows a group with `reject`.
fn rejects(facts: &Facts) -> bool {
    facts.stored.roster.as_ref().is_some_and(|roster| roster.options.when_full() == WhenFull::Reject)
}

/// Ends the promise of a group that has been deleted.
pub(super) fn see_roster(facts: &mut Facts) {
    facts.promise.has_begun &= rejects(facts);
}

impl Groups {
    /// Begins the promise of a new group.
    pub(in crate::sim::checks) fn note_confirmed(&mut self, group: usize, offsets: &Offsets) {
        let facts = &mut self.0[group];
        if rejects(facts) && !std::mem::replace(&mut facts.promise.has_begun, true) {
            facts.stored.progress.keys().for_each(|vbucket| facts.promise.excuse(*vbucket, offsets.end(*vbucket)));
        }
    }
}

/// Checks a message that the committed progress has passed, although the group has never got it.
pub(super) fn check_skipped(facts: &Facts, vbucket: VBucketId, offset: u64) -> Result<(), Broken> {
    let is_promised = facts.promise.has_begun && facts.promise.from.get(&vbucket).is_some_and(|from| *from <= offset);
    if is_promised && !facts.rewound.contains(&(vbucket, offset)) {
        return Err(("pinned", format!("a group with `reject` has lost offset {offset} of vbucket {vbucket}")));
    }
    Ok(())
}
