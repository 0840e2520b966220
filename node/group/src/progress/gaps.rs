//! Notifies members of gaps (lost messages), at least once.
//!
//! **Invariant:** the group stores a gap in the vbucket's progress record until a member confirms the gap's notice. So
//! after a failover, the next coordinator resends the notice. The exception is a member that joined without
//! [`Join::confirms_gaps`](crate::Join::confirms_gaps): its notices count as confirmed when the group sends them.
//!
//! A vbucket has at most one unconfirmed notice. The group merges later losses into one gap, and sends this gap after
//! the confirmation. When the notified member leaves, joins again or misses the deadline, the group resends the notice
//! to the next member. The resent notice has the same offsets, so a late confirmation of the first notice still counts.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::COUNTED_GAP_MAX;
use broky_proto::time::Timestamp;

use super::ProgressStore;
use crate::members::{MemberId, Members};
use crate::outbox::Outbox;
use crate::record::Gap;
use crate::stats::Stats;

/// The gaps that no member has confirmed.
#[derive(Default)]
pub(super) struct Gaps {
    /// Gaps that this coordinator has not sent to a member.
    unsent: BTreeMap<VBucketId, Gap>,
    /// Notices that wait for their confirmation.
    sent: BTreeMap<VBucketId, Notice>,
    /// Whether gaps or members have changed since `report_gaps` last ran. While this is false, `report_gaps` has
    /// nothing to do until `deadline`.
    has_changed: bool,
    /// The earliest time at which the group resends a notice. `None` when there is no notice or no member.
    deadline: Option<Timestamp>,
}

struct Notice {
    gap: Gap,
    /// The member that the group notified last.
    member: MemberId,
    /// The time at which the group resends the notice.
    deadline: Timestamp,
}

impl Gaps {
    pub(super) fn len(&self) -> usize {
        self.unsent.len() + self.sent.len()
    }

    /// Merges the unconfirmed gaps of a vbucket, sent or unsent, into one gap. The group stores this gap in the
    /// vbucket's progress record.
    pub(super) fn unconfirmed(&self, id: VBucketId) -> Option<Gap> {
        let sent = self.sent.get(&id).map(|notice| notice.gap);
        sent.into_iter().chain(self.unsent.get(&id).copied()).reduce(Gap::join)
    }
}

impl ProgressStore {
    /// Adds lost messages to the unsent gap of their vbucket.
    pub(crate) fn note_gap(&mut self, id: VBucketId, gap: Gap, stats: &mut Stats) {
        if gap.messages < COUNTED_GAP_MAX {
            stats.lost_messages += gap.messages;
        } else {
            stats.uncounted_gaps += 1;
        }
        self.gaps.unsent.entry(id).and_modify(|earlier| *earlier = earlier.join(gap)).or_insert(gap);
        self.gaps.has_changed = true;
        self.mark_dirty(id);
    }

    /// Adds one gap of unknown length, before the start position of a new group.
    pub(crate) fn note_lost_position(&mut self, stats: &mut Stats) {
        let Some((id, _, next)) = self.positions().next() else { return };
        let gap = Gap { from: Offset::ZERO, to: next.max(Offset(COUNTED_GAP_MAX)), messages: COUNTED_GAP_MAX };
        self.note_gap(id, gap, stats);
    }

    /// Removes the gap notice of a vbucket, if `range` covers the whole notice.
    pub(crate) fn confirm_gap(&mut self, id: VBucketId, range: Range<Offset>) {
        let is_covered = |notice: &Notice| range.start <= notice.gap.from && notice.gap.to <= range.end;
        if self.gaps.sent.get(&id).is_some_and(is_covered) {
            self.gaps.sent.remove(&id);
            self.gaps.has_changed = true;
            self.mark_dirty(id);
        }
    }

    /// Call this when a member joins or leaves. The next flush resends the gap notices that this member has not
    /// confirmed.
    pub(crate) fn resend_gaps_of(&mut self, member: MemberId) {
        for notice in self.gaps.sent.values_mut().filter(|notice| notice.member == member) {
            notice.deadline = Timestamp::default();
        }
        self.gaps.has_changed = true;
    }

    /// The earliest time at which the group resends a notice.
    pub(crate) fn gap_deadline(&self) -> Option<Timestamp> {
        self.gaps.deadline
    }

    /// Resends the notices that are past their deadline, and sends new ones.
    pub(crate) fn report_gaps(&mut self, now: Timestamp, members: &Members, ack_deadline: Duration, out: &mut Outbox) {
        if !std::mem::take(&mut self.gaps.has_changed) && self.gaps.deadline.is_none_or(|deadline| now < deadline) {
            return;
        }
        self.gaps.deadline = None;
        let Some(first) = members.next_to_notify() else { return };
        let deadline = now.plus(ack_deadline);
        let late: Vec<_> = self.gaps.sent.extract_if(.., |_, notice| notice.deadline <= now).collect();
        for (id, Notice { gap, member, .. }) in late {
            let member = members.next_after(member).unwrap_or(first);
            self.notify(id, Notice { gap, member, deadline }, members, out);
        }
        let new: Vec<_> = self.gaps.unsent.extract_if(.., |id, _| !self.gaps.sent.contains_key(id)).collect();
        for (id, gap) in new {
            self.notify(id, Notice { gap, member: first, deadline }, members, out);
        }
        self.gaps.deadline = self.gaps.sent.values().map(|notice| notice.deadline).min();
    }

    fn notify(&mut self, id: VBucketId, notice: Notice, members: &Members, out: &mut Outbox) {
        out.gaps.push((notice.member, id, notice.gap));
        if members.find(notice.member).is_some_and(|key| members[key].confirms_gaps) {
            self.gaps.sent.insert(id, notice);
        } else {
            self.mark_dirty(id);
        }
    }
}
