//! The effect of a seek on the rules. A seek excuses the messages that it skips, and no others.
//!
//! A seek may keep a message that waits for its retry. The model knows no delays, so it follows the group for a failed message.

use std::ops::Range;

use broky_group::{Group, Seek};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::position::Message;
use super::{Groups, View};

impl Groups {
    /// Applies a seek to the view of its coordinator, and to the facts of its group.
    pub(in crate::sim) fn note_seek(
        &mut self,
        group: usize,
        view: &mut View,
        now: Timestamp,
        seek: &Seek,
        real: &Group,
    ) {
        self.0[group].may_replay = true;
        view.await_members_again(now);
        view.skips_before = seek.keeps_from.unwrap_or_default();
        for (vbucket, (_, next)) in &seek.positions {
            let position = view.positions.entry(*vbucket).or_default();
            self.note_skipped(group, *vbucket, position.next..next.0);
            let is_wanted = |stored_at| seek.keeps_from.is_some_and(|from| stored_at >= from);
            let is_kept = |offset: u64, it: &Message| {
                let may_be_delayed = it.has_failed || self.may_be_dead(group, *vbucket, Offset(offset));
                offset < next.0 && (offset < position.next || it.is_read()) && is_wanted(it.stored_at)
                    || may_be_delayed && real.is_unsettled(*vbucket, Offset(offset))
            };
            let removed: Vec<_> = position.open.extract_if(.., |offset, it| !is_kept(*offset, it)).collect();
            for (offset, _) in removed {
                if offset < next.0 {
                    self.0[group].settled.insert((*vbucket, offset));
                } else {
                    self.0[group].rewound.insert((*vbucket, offset));
                }
            }
            position.open.range_mut(next.0..).for_each(|(_, kept)| kept.is_ahead = true);
            position.restart(next.0);
        }
    }

    /// Notes that a seek skips these offsets.
    pub(in crate::sim) fn note_skipped(&mut self, group: usize, vbucket: VBucketId, offsets: Range<u64>) {
        let ranges = self.0[group].sought.entry(vbucket).or_default();
        match ranges.last_mut() {
            _ if offsets.is_empty() => {}
            Some(last) if last.end == offsets.start => last.end = last.end.max(offsets.end),
            _ => ranges.push(offsets),
        }
    }
}
