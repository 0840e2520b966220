//! With the mode `key_affinity`, one member at a time holds messages of a key_partition, and gets them in order.

use broky_group::Assignment;

use super::Broken;
use super::position::Position;

/// Checks a delivery to a member against the other messages of the same key_partition:
/// - No other member holds a message of the key_partition.
/// - Each earlier message is settled, or held by the receiving member.
/// - While a failed message is unsettled, no later message gets its first delivery.
pub(super) fn check(position: &Position, assigned: &Assignment) -> Result<(), Broken> {
    let Assignment { member, vbucket, offset, .. } = assigned;
    let Some(token) = position.open.get(&offset.0).and_then(|message| message.token) else { return Ok(()) };
    let is_new = assigned.attempt == 1 && offset.0 >= position.delivered;
    // Look only at messages that are earlier than this one, or were already delivered. The other messages cannot break
    // a rule: no member holds them, and they need not come first.
    let known = position.open.range(..position.delivered.max(offset.0));
    let same = known.filter(|(other, message)| **other != offset.0 && message.token == Some(token));
    for (other, message) in same {
        let is_earlier = *other < offset.0 && !position.open[&offset.0].is_ahead;
        let problem = match &message.holder {
            Some(holder) if holder != member => format!("{holder:?} holds"),
            None if is_earlier && message.is_read() => "no member holds".to_owned(),
            Some(_) if is_earlier && is_new && message.has_failed => "had a failed delivery".to_owned(),
            Some(_) | None => continue,
        };
        let words =
            format!("{member:?} gets offset {offset} of vbucket {vbucket}; of this key_partition, {other}: {problem}");
        return Err(("affinity", words));
    }
    Ok(())
}
