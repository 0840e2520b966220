//! A group's gap notices must count each lost offset exactly once. A resent notice must equal the original notice.

use broky_group::Gap;
use broky_proto::id::VBucketId;

use super::Broken;
use super::view::Position;

/// Checks that a resent gap notice is unchanged, and that a new notice has the right number of lost messages.
///
/// The number is not checked when the gap may contain messages of a *postponed* key_partition, which a failed message
/// blocks. The group drops such messages from its memory and rereads them later, so the checker has no exact count of
/// them.
pub(super) fn check(position: &mut Position, vbucket: VBucketId, gap: Gap) -> Result<(), Broken> {
    match position.unconfirmed.replace(gap) {
        Some(sent) if sent == gap => return Ok(()),
        Some(sent) => return Err(("gap counts", format!("vbucket {vbucket}: {gap:?} replaces unconfirmed {sent:?}"))),
        None => {}
    }
    let (lost, is_inexact) = (std::mem::take(&mut position.lost), std::mem::take(&mut position.is_lost_inexact));
    if gap.messages == lost || is_inexact {
        return Ok(());
    }
    Err(("gap counts", format!("vbucket {vbucket} lost {lost} messages, and the group reports {gap:?}")))
}
