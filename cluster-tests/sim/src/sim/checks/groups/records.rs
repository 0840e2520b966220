//! The records of a group must not skip an unsettled message. The committed progress may pass a message in these cases
//! only:
//!
//! - A member has processed the message, or the message has expired.
//! - The message's dead letter is committed.
//! - A committed chunk has the message. The message is *saved*.
//! - The log lost the message before the coordinator could read it.
//! - A full backlog has dropped the message.
//! - A seek has skipped the message.
//!
//! A saved message stays in a chunk until it is settled, dropped or skipped, whatever the log evicts. Only after a seek
//! backwards does it depend on the log again.

use broky_group::Progress;
use broky_proto::id::VBucketId;
use bytes::Bytes;

use super::stored::Saved;
use super::{Broken, Facts, Offsets, pinned};

/// Checks a committed record of a consumer group, and adds it to `facts`. `name` is the end of the record's key, for
/// example `roster`.
pub(super) fn see(facts: &mut Facts, offsets: &Offsets, name: &str, payload: &Bytes) -> Result<(), Broken> {
    let before = facts.stored.progress.clone();
    let released = facts.stored.commit(name, payload);
    let members = facts.stored.roster.iter().flat_map(|roster| &roster.members);
    facts.used_at = members.filter_map(|(id, _)| facts.joined_at.get(id).copied()).max().max(facts.used_at);
    if name == "roster" && payload.is_empty() {
        facts.skipped.clear();
        facts.may_replay = true;
    }
    pinned::see_roster(facts);
    if facts.stored.roster.is_none() {
        return Ok(());
    }
    released.into_iter().try_for_each(|saved| check_released(facts, name, saved))?;
    let changed = facts.stored.progress.iter().filter(|(vbucket, progress)| before.get(vbucket) != Some(progress));
    for (vbucket, progress) in changed.map(|(vbucket, progress)| (*vbucket, progress.clone())).collect::<Vec<_>>() {
        let from = before.get(&vbucket).map_or(0, |progress| progress.floor().0);
        check_progress(facts, offsets, (vbucket, from), &progress)?;
    }
    Ok(())
}

/// Checks the messages from the offset `from` on, below which the previous progress had no unsettled message.
fn check_progress(
    facts: &mut Facts,
    offsets: &Offsets,
    (vbucket, from): (VBucketId, u64),
    progress: &Progress,
) -> Result<(), Broken> {
    for offset in offsets.pushed(vbucket, facts.tag, from, progress.end.0) {
        let is_kept = is_listed(progress, offset) || facts.stored.is_saved(vbucket, offset);
        if is_kept || facts.is_done(vbucket, offset) {
            continue;
        }
        if !facts.dropped.contains(&(vbucket, offset)) && !facts.is_lost(vbucket, offset) {
            return Err(("no record skips", format!("offset {offset} of vbucket {vbucket} in {progress:?}")));
        }
        pinned::check_skipped(facts, vbucket, offset)?;
        facts.skipped.insert((vbucket, offset));
    }
    Ok(())
}

/// Checks a saved message that the record `name` has removed from the chunks.
fn check_released(facts: &mut Facts, name: &str, saved: Saved) -> Result<(), Broken> {
    let Saved { vbucket, offset, bytes, .. } = saved;
    if facts.is_done(vbucket, offset) {
        return Ok(());
    }
    let needs_log = bytes == 0 || facts.rewound.contains(&(vbucket, offset));
    if !(facts.dropped.contains(&(vbucket, offset)) || needs_log && facts.is_lost(vbucket, offset)) {
        return Err(("saved is kept", format!("`{name}` removes offset {offset} of vbucket {vbucket}")));
    }
    facts.skipped.insert((vbucket, offset));
    Ok(())
}

/// Whether `progress` lists the message at `offset` as unsettled.
pub(super) fn is_listed(progress: &Progress, offset: u64) -> bool {
    // Use a binary search: a record can list thousands of sorted offset ranges, and the caller checks every offset.
    let behind = progress.unsettled.partition_point(|run| run.first.0 <= offset);
    progress.unsettled[..behind].last().is_some_and(|run| offset < run.first.0 + run.count)
}
