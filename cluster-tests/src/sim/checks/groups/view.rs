//! A model of a consumer group under one coordinator: which member holds each message, and how many messages are lost.
//!
//! The simulator passes each input of the real group to this model too. The model derives the state of each message
//! independently, so a bug in the group's own bookkeeping cannot mislead the checks.
//!
//! After a failover, the new coordinator starts from the progress that the previous one stored. Members join again, and
//! list the messages that they still hold.
//!
//! A failed message can block the later messages of its key_partition. The group may then *postpone* the key_partition:
//! it drops these later messages from its memory. It reads them from the log again when the failed message is settled.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use broky_group::{Assignment, Gap, Held, MemberId, Progress, REJOIN_MAX};
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use super::{Broken, affinity, gaps, one_holder};

/// An unsettled message.
#[derive(Default)]
pub(super) struct Message {
    /// The hash of the message's key_partition, or `None` while it is unknown. The coordinator learns the hash from the
    /// log, or from a rejoining member that holds the message.
    pub(super) token: Option<Token>,
    pub(super) holder: Option<Holder>,
    /// Whether this coordinator has read the message from the log.
    pub(super) is_read: bool,
    /// Whether a member returned the message, or did not settle it in time.
    pub(super) has_failed: bool,
    /// Whether the group may have lost the message after the coordinator read it. The group does not keep a postponed
    /// message, and the log can evict it before the coordinator reads it again.
    pub(super) may_be_lost: bool,
}

pub(super) struct Holder {
    pub(super) member: MemberId,
    deadline: Timestamp,
}

/// The coordinator's position in a vbucket, and the unsettled messages there.
#[derive(Default)]
pub(super) struct Position {
    /// The next offset that the coordinator reads.
    next: u64,
    /// The offset up to which the previous coordinator stored the group's progress; 0 for a new group. Messages below
    /// this offset are settled, except those in `open` and those of postponed key_partitions.
    recorded: u64,
    /// The offset after the highest offset that any member got.
    pub(super) delivered: u64,
    /// The unsettled messages that the coordinator knows, by offset.
    pub(super) open: BTreeMap<u64, Message>,
    /// Offsets that members settled before this coordinator read them. The members got these messages from the previous
    /// coordinator.
    settled: BTreeSet<u64>,
    /// The key_partitions that the previous coordinator stored as postponed. Each entry has the hash of the
    /// key_partition, and its first unsettled offset.
    postponed: Vec<(Token, Offset)>,
    /// The offsets of settled messages in postponed key_partitions.
    settled_postponed: BTreeSet<u64>,
    /// The gaps of the coordinator's subscription: the first offset, and the offset after the last one.
    gaps: Vec<(u64, u64)>,
    /// The number of lost offsets that the group has not reported to a member.
    pub(super) lost: u64,
    /// Whether a gap in the coordinator's subscription may contain postponed messages. If so, the number in `lost` is
    /// not exact.
    pub(super) is_lost_inexact: bool,
    /// The gap that this coordinator has reported to a member, and that no member has confirmed yet.
    pub(super) unconfirmed: Option<Gap>,
}

/// A model of a group's unsettled messages under one coordinator.
pub(in crate::sim) struct View {
    ack_deadline: Duration,
    has_affinity: bool,
    positions: BTreeMap<VBucketId, Position>,
    /// After a failover: the members that have not rejoined yet, and the deadline for rejoining. While this is `Some`,
    /// a joining member can keep messages that it got from the previous coordinator. `None` once no member is missing,
    /// or the deadline has passed.
    awaited: Option<(Vec<MemberId>, Timestamp)>,
    /// A lower bound for the ack deadlines of all held messages. Before this time, no message can time out.
    first_deadline: Timestamp,
}

impl View {
    pub(in crate::sim) fn new(ack_deadline: Duration, has_affinity: bool) -> Self {
        let (positions, awaited, first_deadline) = (BTreeMap::new(), None, Timestamp::default());
        Self { ack_deadline, has_affinity, positions, awaited, first_deadline }
    }

    /// The view of a new coordinator. `records` is the progress that the previous coordinator stored.
    pub(in crate::sim) fn take_over(
        self,
        now: Timestamp,
        members: Vec<MemberId>,
        records: &BTreeMap<VBucketId, Progress>,
    ) -> Self {
        let position = |progress: &Progress| {
            let listed = progress.unsettled.iter().flat_map(|run| run.first.0..run.first.0 + run.count);
            Position {
                next: progress.floor().0,
                recorded: progress.end.0,
                delivered: progress.end.0,
                open: listed.map(|offset| (offset, Message::default())).collect(),
                settled: BTreeSet::new(),
                postponed: progress.postponed.clone(),
                gaps: Vec::new(),
                settled_postponed: progress.settled.iter().map(|offset| offset.0).collect(),
                is_lost_inexact: false,
                unconfirmed: None,
                lost: progress.gap.map_or(0, |gap| gap.messages),
            }
        };
        let positions = records.iter().map(|(vbucket, progress)| (*vbucket, position(progress))).collect();
        let awaited = (!members.is_empty()).then(|| (members, now.plus(REJOIN_MAX)));
        Self { positions, awaited, ..self }
    }

    pub(in crate::sim) fn handle_message(&mut self, vbucket: VBucketId, offset: u64, token: Token) {
        let position = self.positions.entry(vbucket).or_default();
        let is_settled = position.is_settled(offset) && !position.is_postponed(token, offset);
        if offset >= position.next && !is_settled {
            position.open.entry(offset).or_default();
        }
        // Track a message that arrives although an earlier gap notice reported it as lost. This can happen when the
        // coordinator rereads the log for a postponed key_partition. A different node can serve the second read, and
        // may still have the message.
        if offset < position.next && position.gaps.iter().any(|(from, to)| (*from..*to).contains(&offset)) {
            position.open.entry(offset).or_insert(Message { may_be_lost: true, ..Message::default() });
        }
        if let Some(message) = position.open.get_mut(&offset) {
            (message.token, message.is_read) = (Some(token), true);
        }
        position.move_to(offset + 1);
    }

    /// Handles a gap notice on the coordinator's subscription, and counts the lost messages.
    pub(in crate::sim) fn handle_gap(&mut self, vbucket: VBucketId, from: u64, to: u64) {
        let position = self.positions.entry(vbucket).or_default();
        position.gaps.push((from, to));
        // Mark the count as inexact if the gap may contain postponed messages, because the model cannot count those.
        // There are two signs:
        // - The gap starts below `next`, so the coordinator is rereading the log. It does that only for postponed
        //   key_partitions.
        // - The previous coordinator stored postponed key_partitions.
        position.is_lost_inexact |= from < position.next || !position.postponed.is_empty();
        let first = position.next.max(position.recorded).max(from);
        let known = if first < to {
            position.open.range(first..to).count() + position.settled.range(first..to).count()
        } else {
            0
        };
        position.lost = position.lost.saturating_add(to.saturating_sub(first) - known as u64);
        for (_, message) in position.open.range_mut(from..position.next.min(to).max(from)) {
            message.may_be_lost |= message.holder.is_none();
        }
        let unread = position.open.range(position.next..to.max(position.next));
        let lost = unread.filter(|(_, message)| message.holder.is_none()).map(|(offset, _)| *offset);
        for offset in lost.collect::<Vec<_>>() {
            position.open.remove(&offset);
            position.lost = position.lost.saturating_add(1);
        }
        position.move_to(to);
    }

    pub(in crate::sim) fn handle_cursor(&mut self, vbucket: VBucketId, offset: u64) {
        self.positions.entry(vbucket).or_default().move_to(offset);
    }

    /// Adds a member, or reconnects it. `held` lists the messages that the member still holds. The group takes back the
    /// member's other messages. Shortly after a failover, the member can also keep messages that it got from the
    /// previous coordinator.
    pub(in crate::sim) fn join(&mut self, now: Timestamp, member: MemberId, held: &[Held]) {
        self.take_back(|(vbucket, offset), holder| {
            let is_kept = held.iter().any(|held| (held.vbucket, held.offset.0) == (vbucket, offset));
            holder.member == member && !is_kept
        });
        if self.awaited.is_some() {
            held.iter().for_each(|held| self.claim(now, member, *held));
        }
        self.no_longer_await(member);
    }

    pub(in crate::sim) fn leave(&mut self, member: MemberId) {
        self.take_back(|_, holder| holder.member == member);
        self.no_longer_await(member);
    }

    pub(in crate::sim) fn handle_timeout(&mut self, now: Timestamp) {
        self.awaited.take_if(|(_, until)| *until <= now);
        if self.first_deadline <= now {
            self.take_back(|_, holder| holder.deadline <= now);
            let open = self.positions.values().flat_map(|position| position.open.values());
            let deadlines = open.filter_map(|message| Some(message.holder.as_ref()?.deadline));
            // Cap `first_deadline` at `now + ack_deadline`, the earliest deadline that a future delivery can get. So it
            // stays a lower bound, although `assign` does not update it.
            self.first_deadline = deadlines.fold(now.plus(self.ack_deadline), Timestamp::min);
        }
    }

    /// Whether a member holds a message. A member can settle only the messages that it holds.
    pub(in crate::sim) fn holds(&self, member: MemberId, vbucket: VBucketId, offset: Offset) -> bool {
        let message = self.positions.get(&vbucket).and_then(|position| position.open.get(&offset.0));
        message.and_then(|message| message.holder.as_ref()).is_some_and(|holder| holder.member == member)
    }

    /// Removes a message that a member has processed, or that has a committed dead letter.
    pub(in crate::sim) fn settle(&mut self, vbucket: VBucketId, offset: Offset) {
        let position = self.positions.entry(vbucket).or_default();
        position.open.remove(&offset.0);
        if !position.postponed.is_empty() {
            position.settled_postponed.insert(offset.0);
        }
        if offset.0 >= position.next.max(position.recorded) {
            position.settled.insert(offset.0);
        }
    }

    /// Handles a nack: the member returns the message to the group.
    pub(in crate::sim) fn nack(&mut self, vbucket: VBucketId, offset: Offset) {
        self.positions.entry(vbucket).or_default().take_back(offset.0);
    }

    pub(in crate::sim) fn extend(&mut self, now: Timestamp, vbucket: VBucketId, offset: Offset) {
        let message = self.positions.get_mut(&vbucket).and_then(|position| position.open.get_mut(&offset.0));
        if let Some(holder) = message.and_then(|message| message.holder.as_mut()) {
            holder.deadline = now.plus(self.ack_deadline);
        }
    }

    /// Checks a message that the group delivers, and notes its holder.
    pub(in crate::sim) fn assign(&mut self, now: Timestamp, assigned: &Assignment) -> Result<(), Broken> {
        let Assignment { member, vbucket, offset, .. } = assigned;
        let position = self.positions.entry(*vbucket).or_default();
        one_holder::check(position, assigned)?;
        if self.has_affinity {
            affinity::check(position, assigned)?;
        }
        position.delivered = position.delivered.max(offset.0 + 1);
        let holder = Holder { member: *member, deadline: now.plus(self.ack_deadline) };
        let message = position.open.entry(offset.0).or_default();
        (message.holder, message.may_be_lost) = (Some(holder), false);
        Ok(())
    }

    /// Checks a gap that the group reports to a member.
    pub(in crate::sim) fn report_gap(&mut self, vbucket: VBucketId, gap: Gap) -> Result<(), Broken> {
        gaps::check(self.positions.entry(vbucket).or_default(), vbucket, gap)
    }

    /// Notes that a member confirms a gap notice.
    pub(in crate::sim) fn confirm_gap(&mut self, vbucket: VBucketId, range: &Range<Offset>) {
        let position = self.positions.entry(vbucket).or_default();
        position.unconfirmed.take_if(|gap| range.start <= gap.from && gap.to <= range.end);
    }

    fn no_longer_await(&mut self, member: MemberId) {
        if let Some((awaited, _)) = &mut self.awaited {
            awaited.retain(|other| *other != member);
        }
        self.awaited.take_if(|(awaited, _)| awaited.is_empty());
    }

    /// Lets a member keep a message that it got from the previous coordinator. Does nothing if the message is settled,
    /// or another member holds it. With `key_affinity`, also does nothing if another member holds a message of the same
    /// key_partition.
    fn claim(&mut self, now: Timestamp, member: MemberId, held: Held) {
        let Held { vbucket, offset, token, .. } = held;
        let position = self.positions.entry(vbucket).or_default();
        let is_taken = |message: &Message| {
            let holder = message.holder.as_ref().filter(|_| message.token == Some(token));
            holder.is_some_and(|holder| holder.member != member)
        };
        if position.is_settled(offset.0) || self.has_affinity && position.open.values().any(is_taken) {
            return;
        }
        let message = position.open.entry(offset.0).or_default();
        if message.holder.is_none() {
            message.token = Some(token);
            message.holder = Some(Holder { member, deadline: now.plus(self.ack_deadline) });
            position.delivered = position.delivered.max(offset.0 + 1);
        }
    }

    /// Returns each message that `is_returned` selects to the group, as if its holder had nacked it.
    fn take_back(&mut self, is_returned: impl Fn((VBucketId, u64), &Holder) -> bool) {
        for (vbucket, position) in &mut self.positions {
            let is_returned = |offset: u64, message: &Message| {
                message.holder.as_ref().is_some_and(|holder| is_returned((*vbucket, offset), holder))
            };
            let held = position.open.range(..position.delivered);
            let returned = held.filter(|(offset, message)| is_returned(**offset, message)).map(|(offset, _)| *offset);
            returned.collect::<Vec<_>>().into_iter().for_each(|offset| position.take_back(offset));
        }
    }
}

impl Position {
    fn is_settled(&self, offset: u64) -> bool {
        !self.open.contains_key(&offset) && (offset < self.next.max(self.recorded) || self.settled.contains(&offset))
    }

    /// Whether the message is unsettled because the previous coordinator postponed its key_partition.
    fn is_postponed(&self, token: Token, offset: u64) -> bool {
        let is_listed = self.postponed.iter().any(|(listed, from)| *listed == token && from.0 <= offset);
        is_listed && offset < self.recorded && !self.settled_postponed.contains(&offset)
    }

    /// Takes a message back from its holder. The message is lost if the coordinator can no longer read it.
    fn take_back(&mut self, offset: u64) {
        let Some(message) = self.open.get_mut(&offset) else { return };
        (message.holder, message.has_failed) = (None, true);
        let is_lost = !message.is_read && offset < self.next;
        self.lost = self.lost.saturating_add(u64::from(is_lost));
        // A member can hold a message from the previous coordinator that this coordinator has not read. Stop tracking
        // such a message in two cases:
        // - The coordinator has already passed its offset, so the message is lost.
        // - Its offset is at least `recorded`, so the coordinator will read it as a new message.
        if is_lost || !message.is_read && offset >= self.recorded {
            self.open.remove(&offset);
        }
    }

    fn move_to(&mut self, next: u64) {
        self.next = self.next.max(next);
        if !self.settled.is_empty() {
            self.settled = self.settled.split_off(&self.next);
        }
    }
}
