//! A group's gap notices must count each lost offset exactly once. A resent notice must equal the original notice.

use broky_group::Gap;
use broky_proto::id::VBucketId;

use super::Broken;
use super::view::Position;

/// Checks a gap that the group reports to a member. Does not check the number of lost messages if the gap may contain
/// postponed messages. The group drops postponed messages from its memory, to read them again later.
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
