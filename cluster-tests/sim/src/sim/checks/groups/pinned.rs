//! A group with `reject` gets each message that is committed after its first round since its creation or last seek, however full
//! the nodes are. Only the loss of all copies excuses a message.

use std::collections::BTreeMap;

use broky_group::WhenFull;
use broky_proto::id::VBucketId;

use super::{Broken, Facts, Groups, Offsets};

/// The offsets from which a group with `reject` must get all messages.
#[derive(Default)]
pub(super) struct Promise {
    /// The number of seeks in the group's roster. `None` while it has no roster, or does not reject.
    seeks: Option<u64>,
    /// Whether a round has brought the group's gate to the nodes since `seeks` has changed.
    has_gates: bool,
    from: BTreeMap<VBucketId, u64>,
}

impl Promise {
    /// Notes that the group has lost its records.
    pub(super) fn end(&mut self) {
        self.seeks = None;
    }

    /// Notes that a vbucket has lost the offsets below `base`.
    pub(super) fn excuse(&mut self, vbucket: VBucketId, base: u64) {
        let from = self.from.entry(vbucket).or_default();
        *from = base.max(*from);
    }
}

/// Begins a new promise if the committed roster shows a creation or a seek.
pub(super) fn see_roster(facts: &mut Facts) {
    let roster = facts.stored.roster.as_ref().filter(|roster| roster.options.when_full() == WhenFull::Reject);
    let seeks = roster.map(|roster| roster.timeline.seeks);
    if std::mem::replace(&mut facts.promise.seeks, seeks) != seeks {
        facts.promise.has_gates = false;
    }
}

impl Groups {
    /// Notes that the leader of the vbuckets with `is_led` has sent a round.
    pub(in crate::sim::checks) fn note_round(&mut self, offsets: &Offsets, is_led: impl Fn(VBucketId) -> bool) {
        for facts in self.0.iter_mut().filter(|facts| !facts.promise.has_gates && is_led(facts.vbucket)) {
            facts.promise.has_gates = facts.promise.seeks.is_some();
            facts.stored.progress.keys().for_each(|vbucket| facts.promise.excuse(*vbucket, offsets.end(*vbucket)));
        }
    }
}

/// Checks a message that the committed progress has passed, although the group has never got it.
pub(super) fn check_skipped(facts: &Facts, vbucket: VBucketId, offset: u64) -> Result<(), Broken> {
    let is_promised =
        facts.promise.seeks.is_some() && facts.promise.from.get(&vbucket).is_some_and(|from| *from <= offset);
    if is_promised && facts.promise.has_gates && !facts.rewound.contains(&(vbucket, offset)) {
        return Err(("pinned", format!("a group with `reject` has lost offset {offset} of vbucket {vbucket}")));
    }
    Ok(())
}
