//! No committed record of a group skips an unsettled message. When a record declares a message as settled, a member has
//! processed the message, or its dead letter is committed, or the coordinator could not read it.

use broky_group::Progress;
use broky_proto::id::VBucketId;

use super::{Broken, Facts, Offsets};

/// Notes and checks a record. `name` is the end of its key.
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

/// Whether a record may declare a message as unsettled. It also declares the messages of postponed key_partitions as
/// unsettled. This function does not compare the key_partitions, so then it returns true for other messages too.
fn is_listed(progress: &Progress, offset: u64) -> bool {
    let is_postponed = progress.postponed.iter().any(|(_, from)| from.0 <= offset);
    // The runs are sorted. A record can list thousands of them, and the check asks for each offset.
    let behind = progress.unsettled.partition_point(|run| run.first.0 <= offset);
    let is_listed = progress.unsettled[..behind].last().is_some_and(|run| offset < run.first.0 + run.count);
    is_listed || is_postponed && !progress.settled.contains(&broky_proto::id::Offset(offset))
}
