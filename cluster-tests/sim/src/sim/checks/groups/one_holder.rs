//! At most one member holds each message, as long as the consumer group keeps its coordinator.

use broky_group::Assignment;

use super::Broken;
use super::position::Position;

/// Checks that a delivered message is not already settled, lost, or held by a member.
pub(super) fn check(position: &Position, assigned: &Assignment) -> Result<(), Broken> {
    let Assignment { member, vbucket, offset, .. } = assigned;
    let words = match position.open.get(&offset.0) {
        None => format!("{member:?} gets offset {offset} of vbucket {vbucket}, which is settled or lost"),
        Some(message) if message.has_succeeded => {
            format!("{member:?} gets offset {offset} of vbucket {vbucket} after its ack")
        }
        Some(message) => match &message.holder {
            None => return Ok(()),
            Some(holder) => {
                format!("{member:?} gets offset {offset} of vbucket {vbucket}, which {holder:?} holds")
            }
        },
    };
    Err(("one holder", words))
}
