//! Checks at the end of a run that each group has settled all messages since its start position. For each message that
//! the group lost instead, a member must have received a gap notice.
//!
//! The check relies on the progress that the group has committed. [`super::records`] verifies that progress.

use broky_proto::id::VBucketCount;

use super::{Facts, Groups, Offsets};

impl Groups {
    /// Describes the first message that a group has not settled. `None` when all messages are settled.
    pub(in crate::sim::checks) fn unsettled(&self, offsets: &Offsets, vbuckets: VBucketCount) -> Option<String> {
        let unsettled = |(group, facts)| Some(format!("group {group} {}", unsettled_of(facts, offsets, vbuckets)?));
        self.0.iter().enumerate().find_map(unsettled)
    }
}

fn unsettled_of(facts: &Facts, offsets: &Offsets, vbuckets: VBucketCount) -> Option<String> {
    if facts.stored.roster.is_none() {
        return Some("has not begun".to_owned());
    }
    if let Some(number) = facts.stored.first_chunk() {
        return Some(format!("has not removed chunk {number}"));
    }
    let unsettled = vbuckets.iter().find_map(|vbucket| {
        let Some(stored) = facts.stored.progress.get(&vbucket) else {
            return Some(format!("has no position in vbucket {vbucket}"));
        };
        if let Some(gap) = stored.gap {
            return Some(format!("has no confirmation of the notice that vbucket {vbucket} lost {gap:?}"));
        }
        let listed = stored.unsettled.first().map(|run| run.first.0);
        let offset = listed.or_else(|| offsets.pushed(vbucket, facts.tag, stored.end.0, u64::MAX).next())?;
        Some(format!("has not settled offset {offset} of vbucket {vbucket}"))
    });
    unsettled.or_else(|| {
        let mut lost = facts.skipped.iter().filter(|(vbucket, offset)| !facts.is_done(*vbucket, *offset));
        let (vbucket, offset) = lost.find(|(vbucket, offset)| !facts.is_notified(*vbucket, *offset))?;
        Some(format!("lost offset {offset} of vbucket {vbucket}, and no member has received a gap notice"))
    })
}
