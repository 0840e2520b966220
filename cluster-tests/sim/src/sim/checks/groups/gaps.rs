//! A group's gap notices must count each lost offset exactly once. A resent notice must equal the original notice.

use broky_group::Gap;
use broky_proto::id::VBucketId;
use broky_proto::limits::COUNTED_GAP_MAX;

use super::Broken;
use super::position::Position;

/// Checks that a resent gap notice is unchanged, and that a new notice has the right number of lost messages.
pub(super) fn check(position: &mut Position, vbucket: VBucketId, gap: Gap) -> Result<(), Broken> {
    match position.unconfirmed.replace(gap) {
        Some(sent) if sent == gap => return Ok(()),
        Some(sent) => return Err(("gap counts", format!("vbucket {vbucket}: {gap:?} replaces unconfirmed {sent:?}"))),
        None => {}
    }
    let lost = std::mem::take(&mut position.lost);
    // A gap that spans lineages has no count: its members learn only that the number is unknown.
    if gap.messages.min(COUNTED_GAP_MAX) == lost.min(COUNTED_GAP_MAX) {
        return Ok(());
    }
    Err(("gap counts", format!("vbucket {vbucket} lost {lost} messages, and the group reports {gap:?}")))
}
