//! A group holds each unsettled message that it has read. The only exception is a full backlog with `drop_oldest`, which
//! may drop messages that no member holds. Expired messages have [their own rule](crate::sim::checks::time_to_live).

use broky_group::Group;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;

use super::{Broken, Groups, View};

impl View {
    /// The unsettled messages that no member holds, and that the group has removed after reading them. Without its body,
    /// the group cannot know that a message has expired, so it reports a loss.
    pub(in crate::sim) fn missing(&self, group: &Group) -> Vec<(VBucketId, Offset)> {
        if self.positions.values().map(|position| position.open.len()).sum::<usize>() == group.stats().messages_held {
            return Vec::new();
        }
        let waiting = self.positions.iter().flat_map(|(vbucket, position)| {
            let read = position.open.iter().filter(|(_, it)| it.holder.is_none() && it.is_read());
            read.map(|(offset, _)| (*vbucket, Offset(*offset)))
        });
        waiting.filter(|(vbucket, offset)| !group.is_unsettled(*vbucket, *offset)).collect()
    }
}

impl Groups {
    /// Checks the messages that a group holds after a flush, and counts the missing ones as lost. Returns their number.
    pub(in crate::sim) fn check_backlog(
        &mut self,
        number: usize,
        view: &mut View,
        group: &Group,
    ) -> Result<u64, Broken> {
        let (open, held) =
            (view.positions.values().map(|position| position.open.len()).sum::<usize>(), group.stats().messages_held);
        if held == open {
            return Ok(0);
        }
        let read = view.positions.values().flat_map(|position| {
            position.open.iter().filter(|(offset, message)| **offset < position.next || message.is_read())
        });
        let bytes: usize = read.map(|(_, message)| message.bytes + BACKLOG_OVERHEAD_BYTES).sum();
        let is_full = view.rules.drops && bytes > group.backlog_bytes_max();
        let mut dropped = 0;
        for (vbucket, position) in &mut view.positions {
            for (offset, message) in position.open.extract_if(.., |at, _| !group.is_unsettled(*vbucket, Offset(*at))) {
                if !is_full || message.holder.is_some() {
                    let words = format!("offset {offset} of vbucket {vbucket} has left a backlog of {bytes} bytes");
                    return Err(("backlog", words));
                }
                (dropped, position.lost) = (dropped + 1, position.lost.saturating_add(1));
                self.0[number].dropped.insert((*vbucket, offset));
            }
        }
        if held + dropped != open {
            return Err(("backlog", format!("the group holds {held} messages, but {} are unsettled", open - dropped)));
        }
        Ok(dropped as u64)
    }
}
