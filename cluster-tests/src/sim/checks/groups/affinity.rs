//! With the mode `key_affinity`, one member at a time holds messages of a key_partition, and gets them in order.

use broky_group::Assignment;

use super::Broken;
use super::view::Position;

/// Checks a delivery to a member against the other messages of the same key_partition. No other member may hold one of
/// them. The earlier ones must be settled, or held by the same member. After a failed delivery of a message, no later
/// message may get its first delivery until the failed one is settled.
pub(super) fn check(position: &Position, assigned: &Assignment) -> Result<(), Broken> {
    let Assignment { member, vbucket, offset, .. } = assigned;
    let Some(token) = position.open.get(&offset.0).and_then(|message| message.token) else { return Ok(()) };
    let is_new = assigned.attempt == 1 && offset.0 >= position.delivered;
    // Later messages need no check: members hold only messages below the offset `delivered`.
    let known = position.open.range(..position.delivered.max(offset.0));
    let same = known.filter(|(other, message)| **other != offset.0 && message.token == Some(token));
    for (other, message) in same {
        let is_earlier = *other < offset.0;
        let problem = match &message.holder {
            Some(holder) if holder.member != *member => format!("{:?} holds", holder.member),
            None if is_earlier && message.is_read && !message.may_be_lost => "no member holds".to_owned(),
            Some(_) if is_earlier && is_new && message.has_failed => "had a failed delivery".to_owned(),
            Some(_) | None => continue,
        };
        let words =
            format!("{member:?} gets offset {offset} of vbucket {vbucket}; of this key_partition, {other}: {problem}");
        return Err(("affinity", words));
    }
    Ok(())
}
