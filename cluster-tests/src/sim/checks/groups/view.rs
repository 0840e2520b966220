//! A model of a consumer group under one coordinator: which member holds each message, and how many messages are lost.
//!
//! The simulator passes each input of the real group to this model too. The model derives the state of each message
//! independently, so a bug in the group's own bookkeeping cannot mislead the checks.
//!
//! After a failover, the new coordinator starts from the records that the previous one stored. Members join again, and
//! list the messages that they still hold. An evicted message is lost only when no member has claimed it in time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use broky_group::{Assignment, Gap, Held, MemberId, Progress, REJOIN_MAX};
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use super::{Broken, Stored, affinity, gaps, one_holder};

/// An unsettled message.
#[derive(Default)]
pub(super) struct Message {
    /// The hash of the message's key_partition, or `None` while it is unknown. The coordinator learns the hash from the
    /// log, from a chunk, or from a rejoining member that holds the message.
    pub(super) token: Option<Token>,
    pub(super) holder: Option<MemberId>,
    /// Whether this coordinator has read the message, from the log or from a chunk.
    pub(super) is_read: bool,
    /// Whether a member returned the message, or did not settle it in time.
    pub(super) has_failed: bool,
}

/// A message that a member holds.
#[derive(Clone, Copy)]
struct Holding {
    vbucket: VBucketId,
    offset: u64,
    /// When the deadline began: at the delivery, or when the member last worked on this message or an earlier one.
    since: Timestamp,
}

/// The coordinator's position in a vbucket, and the unsettled messages there.
#[derive(Default)]
pub(super) struct Position {
    /// The next offset that the coordinator reads.
    next: u64,
    /// The offset up to which the previous coordinator stored the group's progress; 0 for a new group. Messages below
    /// this offset are settled, except those in `open`.
    recorded: u64,
    /// The offset after the highest offset that any member may have got.
    pub(super) delivered: u64,
    /// The unsettled messages that the coordinator knows, by offset.
    pub(super) open: BTreeMap<u64, Message>,
    /// Offsets that members settled before this coordinator read them. The members got these messages from the previous
    /// coordinator.
    settled: BTreeSet<u64>,
    /// The number of lost offsets that the group has not reported to a member.
    pub(super) lost: u64,
    /// The gap that this coordinator has reported to a member, and that no member has confirmed yet.
    pub(super) unconfirmed: Option<Gap>,
}

/// A model of a group's unsettled messages under one coordinator.
pub(in crate::sim) struct View {
    ack_deadline: Duration,
    has_affinity: bool,
    positions: BTreeMap<VBucketId, Position>,
    /// The messages of each member, in the order of their delivery.
    holdings: BTreeMap<MemberId, Vec<Holding>>,
    /// After a failover: the members that have not rejoined yet, and the deadline for rejoining. While this is `Some`,
    /// a joining member can keep messages that it got from the previous coordinator. `None` once no member is missing,
    /// or the deadline has passed.
    awaited: Option<(Vec<MemberId>, Timestamp)>,
}

impl View {
    pub(in crate::sim) fn new(ack_deadline: Duration, has_affinity: bool) -> Self {
        Self { ack_deadline, has_affinity, positions: BTreeMap::new(), holdings: BTreeMap::new(), awaited: None }
    }

    /// Starts the view of a new coordinator from the records that the previous coordinator stored.
    pub(in crate::sim) fn take_over(&mut self, now: Timestamp, stored: &Stored) {
        let position = |progress: &Progress| {
            let listed = progress.unsettled.iter().flat_map(|run| run.first.0..run.first.0 + run.count);
            Position {
                next: progress.floor().0,
                recorded: progress.end.0,
                delivered: progress.end.0,
                open: listed.map(|offset| (offset, Message::default())).collect(),
                lost: progress.gap.map_or(0, |gap| gap.messages),
                ..Position::default()
            }
        };
        self.positions = stored.progress.iter().map(|(vbucket, progress)| (*vbucket, position(progress))).collect();
        for saved in stored.saved() {
            let (token, is_read) = (saved.has_body.then_some(saved.token), saved.has_body);
            self.position(saved.vbucket).open.insert(saved.offset, Message { token, is_read, ..Message::default() });
        }
        let members = stored.roster.iter().flat_map(|roster| &roster.members).map(|(id, _)| *id).collect();
        self.awaited = Some((members, now.plus(REJOIN_MAX)));
        self.end_wait_if(|members, _| members.is_empty());
    }

    pub(in crate::sim) fn handle_message(&mut self, vbucket: VBucketId, offset: u64, token: Token) {
        let position = self.position(vbucket);
        if offset >= position.next && !position.is_settled(offset) {
            let message = position.open.entry(offset).or_default();
            (message.token, message.is_read) = (Some(token), true);
        }
        position.move_to(offset + 1);
    }

    /// Handles a gap notice on the coordinator's subscription, and counts the lost messages.
    pub(in crate::sim) fn handle_gap(&mut self, vbucket: VBucketId, from: u64, to: u64) {
        let is_waiting = self.awaited.is_some();
        let position = self.position(vbucket);
        let unknown = position.next.max(position.recorded).max(from).min(to)..to;
        let known = position.open.range(unknown.clone()).count() + position.settled.range(unknown.clone()).count();
        position.lost = position.lost.saturating_add(unknown.end - unknown.start - known as u64);
        let passed = position.next..to.max(position.next);
        position.move_to(to);
        if !is_waiting {
            position.lose_unclaimed(passed);
        }
    }

    pub(in crate::sim) fn handle_cursor(&mut self, vbucket: VBucketId, offset: u64) {
        self.position(vbucket).move_to(offset);
    }

    /// Adds a member, or reconnects it. `held` lists the messages that the member still holds. The group takes back the
    /// member's other messages. Shortly after a failover, the member can also keep messages that it got from the
    /// previous coordinator.
    pub(in crate::sim) fn join(&mut self, now: Timestamp, member: MemberId, held: &[Held]) {
        self.take_back(member, |it| !held.iter().any(|held| (held.vbucket, held.offset.0) == (it.vbucket, it.offset)));
        if self.awaited.is_some() {
            held.iter().for_each(|held| self.claim(now, member, *held));
        }
        self.no_longer_await(member);
    }

    pub(in crate::sim) fn leave(&mut self, member: MemberId) {
        self.take_back(member, |_| true);
        self.holdings.remove(&member);
        self.no_longer_await(member);
    }

    pub(in crate::sim) fn handle_timeout(&mut self, now: Timestamp) {
        self.end_wait_if(|_, until| until <= now);
        let deadline = self.ack_deadline;
        let is_late = |holding: &Holding| holding.since.plus(deadline) <= now;
        let late = self.holdings.iter().filter(|(_, holdings)| holdings.first().is_some_and(is_late));
        for member in late.map(|(member, _)| *member).collect::<Vec<_>>() {
            self.take_back(member, is_late);
        }
    }

    /// Handles a member's settlement or extension of a message. Returns false if the member does not hold the message. A
    /// member can settle only the messages that it holds.
    pub(in crate::sim) fn note_work(
        &mut self,
        now: Timestamp,
        member: MemberId,
        vbucket: VBucketId,
        offset: Offset,
    ) -> bool {
        let holdings = self.holdings.entry(member).or_default();
        let index = holdings.iter().position(|it| (it.vbucket, it.offset) == (vbucket, offset.0));
        let Some(index) = index else { return false };
        holdings[index..].iter_mut().for_each(|holding| holding.since = now);
        true
    }

    /// Removes a message that a member has processed, or that has a committed dead letter.
    pub(in crate::sim) fn settle(&mut self, vbucket: VBucketId, offset: Offset) {
        let position = self.position(vbucket);
        if offset.0 >= position.next.max(position.recorded) {
            position.settled.insert(offset.0);
        }
        if let Some(member) = position.open.remove(&offset.0).and_then(|message| message.holder) {
            self.holdings.entry(member).or_default().retain(|it| (it.vbucket, it.offset) != (vbucket, offset.0));
        }
    }

    /// Handles a nack: the member returns the message to the group.
    pub(in crate::sim) fn nack(&mut self, member: MemberId, vbucket: VBucketId, offset: Offset) {
        self.take_back(member, |it| (it.vbucket, it.offset) == (vbucket, offset.0));
    }

    /// Checks a message that the group delivers, and notes its holder.
    pub(in crate::sim) fn assign(&mut self, now: Timestamp, assigned: &Assignment) -> Result<(), Broken> {
        let position = self.positions.entry(assigned.vbucket).or_default();
        one_holder::check(position, assigned)?;
        if self.has_affinity {
            affinity::check(position, assigned)?;
        }
        self.hold(now, assigned.member, assigned.vbucket, assigned.offset);
        Ok(())
    }

    /// Checks a gap that the group reports to a member.
    pub(in crate::sim) fn report_gap(&mut self, vbucket: VBucketId, gap: Gap) -> Result<(), Broken> {
        gaps::check(self.position(vbucket), vbucket, gap)
    }

    /// Notes that a member confirms a gap notice.
    pub(in crate::sim) fn confirm_gap(&mut self, vbucket: VBucketId, range: &Range<Offset>) {
        self.position(vbucket).unconfirmed.take_if(|gap| range.start <= gap.from && gap.to <= range.end);
    }

    fn position(&mut self, vbucket: VBucketId) -> &mut Position {
        self.positions.entry(vbucket).or_default()
    }

    fn no_longer_await(&mut self, member: MemberId) {
        if let Some((awaited, _)) = &mut self.awaited {
            awaited.retain(|other| *other != member);
        }
        self.end_wait_if(|members, _| members.is_empty());
    }

    /// Ends the wait for members, if `is_over` returns true for the missing members and the deadline.
    fn end_wait_if(&mut self, is_over: impl Fn(&[MemberId], Timestamp) -> bool) {
        if self.awaited.take_if(|(members, until)| is_over(members, *until)).is_some() {
            self.positions.values_mut().for_each(|position| position.lose_unclaimed(0..position.next));
        }
    }

    /// Lets a member keep a message that it got from the previous coordinator. Does nothing if the message is settled,
    /// or another member holds it. With `key_affinity`, also does nothing if another member holds a message of the same
    /// key_partition.
    fn claim(&mut self, now: Timestamp, member: MemberId, held: Held) {
        let Held { vbucket, offset, token, .. } = held;
        let position = self.positions.entry(vbucket).or_default();
        let is_taken = |it: &Message| it.token == Some(token) && it.holder.is_some_and(|holder| holder != member);
        if position.is_settled(offset.0) || self.has_affinity && position.open.values().any(is_taken) {
            return;
        }
        let message = position.open.entry(offset.0).or_default();
        if message.holder.is_none() {
            message.token = Some(token);
            self.hold(now, member, vbucket, offset);
        }
    }

    fn hold(&mut self, now: Timestamp, member: MemberId, vbucket: VBucketId, Offset(offset): Offset) {
        let position = self.position(vbucket);
        position.delivered = position.delivered.max(offset + 1);
        position.open.entry(offset).or_default().holder = Some(member);
        self.holdings.entry(member).or_default().push(Holding { vbucket, offset, since: now });
    }

    /// Returns each message of a member that `is_returned` selects to the group.
    fn take_back(&mut self, member: MemberId, is_returned: impl Fn(&Holding) -> bool) {
        for holding in self.holdings.entry(member).or_default().extract_if(.., |holding| is_returned(holding)) {
            self.positions.entry(holding.vbucket).or_default().take_back(holding.offset);
        }
    }
}

impl Position {
    fn is_settled(&self, offset: u64) -> bool {
        !self.open.contains_key(&offset) && (offset < self.next.max(self.recorded) || self.settled.contains(&offset))
    }

    /// Counts the messages at these offsets as lost, if the coordinator has not read them and no member holds them.
    fn lose_unclaimed(&mut self, offsets: Range<u64>) {
        let lost = self.open.extract_if(offsets, |_, message| !message.is_read && message.holder.is_none()).count();
        self.lost = self.lost.saturating_add(lost as u64);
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
