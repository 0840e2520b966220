//! The stored progress of a group must not skip an unsettled message. A committed record may mark a message as settled
//! in three cases only:
//!
//! - A member has processed the message.
//! - The message's dead letter is committed.
//! - The log lost the message before the coordinator could read it.

use broky_group::Progress;
use broky_proto::id::VBucketId;

use super::{Broken, Facts, Offsets};

/// Checks a committed record of a consumer group, and adds it to `facts`. `name` is the end of the record's key, for
/// example `/roster`.
pub(super) fn see(facts: &mut Facts, offsets: &Offsets, name: &[u8], payload: &[u8]) -> Result<(), Broken> {
    if name == b"/roster" {
        facts.has_begun = true;
        return Ok(());
    }
    for (vbucket, progress) in Progress::decode_all(payload).unwrap() {
        if facts.has_begun {
            check(facts, offsets, vbucket, &progress)?;
        }
        facts.checked.insert(vbucket, progress.floor().0);
        facts.stored.insert(vbucket, progress);
    }
    Ok(())
}

fn check(facts: &mut Facts, offsets: &Offsets, vbucket: VBucketId, progress: &Progress) -> Result<(), Broken> {
    let from = facts.checked.get(&vbucket).copied().unwrap_or_default();
    for offset in offsets.pushed(vbucket, facts.tag, from, progress.end.0) {
        if is_listed(progress, offset) || facts.settled.contains(&(vbucket, offset)) {
            continue;
        }
        if !facts.is_lost(vbucket, offset) {
            return Err(("no record skips", format!("offset {offset} of vbucket {vbucket} in {progress:?}")));
        }
        facts.skipped.insert((vbucket, offset));
    }
    Ok(())
}

/// Whether the message at `offset` may be unsettled, according to the stored `progress`.
///
/// `progress` lists unsettled offsets. For a *postponed* key_partition, which a failed message blocks, it has only the
/// offset from which the group must reread. This function does not know the message's key_partition. So if any
/// key_partition is postponed from offset 10, all offsets from 10 on count as unsettled, except those in
/// `progress.settled`.
fn is_listed(progress: &Progress, offset: u64) -> bool {
    let is_postponed = progress.postponed.iter().any(|(_, from)| from.0 <= offset);
    // Use a binary search: a record can list thousands of sorted offset ranges, and the caller checks every offset.
    let behind = progress.unsettled.partition_point(|run| run.first.0 <= offset);
    let is_listed = progress.unsettled[..behind].last().is_some_and(|run| offset < run.first.0 + run.count);
    is_listed || is_postponed && !progress.settled.contains(&broky_proto::id::Offset(offset))
}
