//! A model of a consumer group under one coordinator: which member holds each message, and how many messages are lost.
//!
//! The simulator passes each input of the real group to this model too. The model derives the state of each message
//! independently, so a bug in the group's own bookkeeping cannot mislead the checks.
//!
//! After a failover, the new coordinator starts from the records that the previous one stored. Members join again, and
//! list the messages that they still hold. An evicted message is lost only when no member has claimed it in time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use broky_group::{Assignment, Gap, Group, Held, Incoming, MemberId, Options, Pause, Progress, REJOIN_MAX};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::COUNTED_GAP_MAX;
use broky_proto::time::Timestamp;

use super::attempts::Loss;
use super::cost::Cost;
use super::position::{Message, Position};
use super::stored::Saved;
use super::{Broken, Stored, affinity, gaps, one_holder};

/// A message that a member holds.
#[derive(Clone, Copy)]
struct Holding {
    vbucket: VBucketId,
    offset: u64,
    /// When the deadline began: at the delivery, or when the member last worked on this message or an earlier one.
    since: Timestamp,
    /// Whether the member has extended this message, or has worked on a later one.
    is_begun: bool,
    is_recalled: bool,
}

/// The options of a group that the checks depend on.
pub(super) struct Rules {
    ack_deadline: Duration,
    has_affinity: bool,
    is_round_robin: bool,
    pub(super) attempts_max: u32,
    /// Whether a full backlog drops messages.
    pub(super) drops: bool,
}

/// A model of a group's unsettled messages under one coordinator.
pub(in crate::sim) struct View {
    pub(super) rules: Rules,
    /// After a seek, the group skips the messages that were stored before this time.
    pub(super) skips_before: i64,
    /// The deliveries that have failed since the last flush.
    pub(super) losses: Vec<(VBucketId, u64, Loss)>,
    /// When each member has last settled or extended a message.
    heard_at: BTreeMap<MemberId, Timestamp>,
    pub(super) positions: BTreeMap<VBucketId, Position>,
    /// The members, each with its messages in the order of their delivery.
    holdings: BTreeMap<MemberId, Vec<Holding>>,
    /// After a failover: the members that have not rejoined yet, and the deadline for rejoining. While this is `Some`,
    /// a joining member can keep messages that it got from the previous coordinator. `None` once no member is missing,
    /// or the deadline has passed.
    awaited: Option<(Vec<MemberId>, Timestamp)>,
    /// When a flush first left the waiting messages inside a busy member, beside an idle one.
    pub(super) unfair_since: Option<Timestamp>,
    pub(super) cost: Cost,
}

impl Rules {
    fn of(options: &Options) -> Self {
        let values = BTreeMap::from(options.values());
        Self {
            ack_deadline: Duration::from_millis(values["ack_deadline_ms"].parse().unwrap()),
            has_affinity: values["mode"] == "key_affinity",
            is_round_robin: values["mode"] == "round_robin",
            attempts_max: values["max_attempts"].parse().unwrap(),
            drops: values["when_full"] == "drop_oldest",
        }
    }
}

impl View {
    pub(in crate::sim) fn new(options: &Options) -> Self {
        let (positions, holdings) = (BTreeMap::new(), BTreeMap::new());
        Self {
            rules: Rules::of(options),
            skips_before: 0,
            losses: Vec::new(),
            heard_at: BTreeMap::new(),
            positions,
            holdings,
            awaited: None,
            unfair_since: None,
            cost: Cost::default(),
        }
    }

    pub(in crate::sim) fn update(&mut self, options: &Options) {
        self.rules = Rules::of(options);
    }

    pub(in crate::sim) fn end_history(&mut self) {
        self.skips_before = 0;
    }

    /// Notes that an earlier group of this name has ended with messages. The new group reports that in its first vbucket.
    pub(in crate::sim) fn follow_loss(&mut self) {
        self.position(VBucketId(0)).lost = COUNTED_GAP_MAX;
    }

    /// Starts the view of a new coordinator from the records that the previous coordinator stored.
    pub(in crate::sim) fn take_over(&mut self, now: Timestamp, stored: &Stored, group: &Group) {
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
        let kept = stored.perhaps_kept().filter(|saved| group.is_unsettled(saved.vbucket, Offset(saved.offset)));
        for Saved { vbucket, offset, token, stored_at, bytes } in stored.saved().chain(kept) {
            let is_ahead = offset >= self.position(vbucket).next;
            let message =
                Message { token: (bytes > 0).then_some(token), bytes, stored_at, is_ahead, ..Message::default() };
            self.position(vbucket).open.insert(offset, message);
        }
        for job in group.glances().filter(|job| job.has_succeeded) {
            self.position(job.vbucket).open.entry(job.offset.0).and_modify(|message| message.has_succeeded = true);
        }
        let roster = stored.roster.as_ref().unwrap();
        (self.rules, self.skips_before) = (Rules::of(&roster.options), roster.timeline.skips_before);
        self.awaited = Some((roster.members.iter().map(|(id, _)| *id).collect(), now.plus(REJOIN_MAX)));
        self.end_wait_if(|members, _| members.is_empty());
    }

    /// Takes all messages back from the members, and waits until the members have joined again.
    pub(super) fn await_members_again(&mut self, now: Timestamp) {
        let mut members: Vec<_> = self.holdings.keys().copied().collect();
        members.iter().for_each(|member| self.take_back(*member, |_| true));
        self.holdings.clear();
        members.extend(self.awaited.iter().flat_map(|(awaited, _)| awaited));
        self.end_wait_if(|_, _| true);
        self.awaited = (!members.is_empty()).then(|| (members, now.plus(REJOIN_MAX)));
    }

    /// Handles a message of the coordinator's subscription. Returns true if a seek skips it.
    pub(in crate::sim) fn handle_message(&mut self, incoming: &Incoming) -> bool {
        let Incoming { vbucket, offset: Offset(offset), token, stored_at, .. } = *incoming;
        let is_old = stored_at < self.skips_before;
        let position = self.position(vbucket);
        let is_skipped = is_old && !position.open.contains_key(&offset);
        if offset >= position.next && !position.is_settled(offset) && !is_skipped {
            let message = position.open.entry(offset).or_default();
            (message.token, message.bytes, message.stored_at) = (Some(token), incoming.body.len(), stored_at);
        }
        self.handle_cursor(vbucket, offset + 1);
        is_skipped
    }

    /// Handles a gap notice on the coordinator's subscription, and counts the lost messages.
    pub(in crate::sim) fn handle_gap(&mut self, vbucket: VBucketId, from: u64, to: u64) {
        let position = self.position(vbucket);
        let unknown = position.next.max(position.recorded).max(from).min(to)..to;
        let known = position.open.range(unknown.clone()).count() + position.settled.range(unknown.clone()).count();
        position.lost = position.lost.saturating_add(unknown.end - unknown.start - known as u64);
        self.handle_cursor(vbucket, to);
    }

    pub(in crate::sim) fn handle_cursor(&mut self, vbucket: VBucketId, offset: u64) {
        let position = self.positions.entry(vbucket).or_default();
        if self.awaited.is_none() {
            position.lose_unclaimed(position.next..offset.max(position.next));
        }
        position.move_to(offset);
    }

    /// Adds a member, or reconnects it. `held` lists the messages that the member still holds. The group takes back the
    /// member's other messages. Shortly after a failover, the member can also keep messages that it got from the
    /// previous coordinator.
    ///
    /// A message that has already failed may be delayed or a dead letter, and then no member can keep it.
    /// The model does not track that. So for such a message, it follows `group`, which has handled the join.
    pub(in crate::sim) fn join(
        &mut self,
        now: Timestamp,
        member: MemberId,
        held: &[Held],
        group: &Group,
        may_be_dead: impl Fn(&Held) -> bool,
    ) {
        self.take_back(member, |it| !held.iter().any(|held| (held.vbucket, held.offset.0) == (it.vbucket, it.offset)));
        if self.awaited.is_some() {
            for held in held {
                let has_failed = self.position(held.vbucket).open.get(&held.offset.0).is_some_and(|it| it.has_failed);
                if !(has_failed || may_be_dead(held)) || group.holder(held.vbucket, held.offset) == Some(member) {
                    self.claim(now, member, *held);
                }
            }
        }
        self.no_longer_await(member);
    }

    /// Removes a member. `begun` lists the messages that it may have begun, if it has said so.
    pub(in crate::sim) fn leave(&mut self, member: MemberId, begun: Option<&[(VBucketId, Offset)]>) {
        let held: Vec<_> =
            self.holdings.get(&member).into_iter().flatten().map(|it| (it.vbucket, Offset(it.offset))).collect();
        let begun = begun.unwrap_or(&held);
        let loss = if begun.len() == 1 { Loss::Certain } else { Loss::Shared };
        self.losses.extend(begun.iter().map(|(vbucket, offset)| (*vbucket, offset.0, loss)));
        self.take_back(member, |_| true);
        self.holdings.remove(&member);
        self.no_longer_await(member);
    }

    /// Postpones the deadlines after a pause of the coordinator.
    pub(in crate::sim) fn postpone(&mut self, now: Timestamp, pause: Pause) {
        let later = |end: Timestamp, whole| end.plus(pause.length).max(now.plus(pause.catch_up)).min(now.plus(whole));
        let deadline = self.rules.ack_deadline;
        for holdings in self.holdings.values_mut().filter(|holdings| !holdings.is_empty()) {
            let end = holdings[0].since.plus(deadline);
            let since = holdings[0].since.plus(later(end, deadline).since(end));
            holdings.iter_mut().for_each(|holding| holding.since = holding.since.max(since));
        }
        self.awaited.iter_mut().for_each(|(_, until)| *until = later(*until, REJOIN_MAX));
    }

    /// Takes the late messages back. Returns those that were begun, or alone in their member.
    pub(in crate::sim) fn handle_timeout(&mut self, now: Timestamp) -> Vec<(VBucketId, u64)> {
        let mut begun = Vec::new();
        self.end_wait_if(|_, until| until <= now);
        let deadline = self.rules.ack_deadline;
        let is_late = |holding: &Holding| holding.since.plus(deadline) <= now;
        let late = self.holdings.iter().filter(|(_, holdings)| holdings.first().is_some_and(is_late));
        for member in late.map(|(member, _)| *member).collect::<Vec<_>>() {
            let holdings = &self.holdings[&member];
            let is_alone = holdings.len() == 1;
            let is_running = self.heard_at.get(&member).is_some_and(|at| now.since(*at) < deadline / 2);
            for it in holdings.iter().filter(|it| is_late(it)) {
                let loss = if is_alone || it.is_begun && is_running { Loss::Certain } else { Loss::Shared };
                self.losses.push((it.vbucket, it.offset, loss));
                begun.extend((is_alone || it.is_begun).then_some((it.vbucket, it.offset)));
            }
            self.take_back(member, is_late);
        }
        begun
    }

    /// Handles a member's settlement or extension of a message. Returns false if the member does not hold the message.
    pub(in crate::sim) fn note_work(
        &mut self,
        now: Timestamp,
        member: MemberId,
        vbucket: VBucketId,
        offset: Offset,
    ) -> bool {
        self.heard_at.insert(member, now);
        let holdings = self.holdings.entry(member).or_default();
        let index = holdings.iter().position(|it| (it.vbucket, it.offset) == (vbucket, offset.0));
        holdings[index.unwrap_or(0)..].iter_mut().for_each(|holding| holding.since = now);
        let Some(index) = index else { return false };
        holdings[..=index].iter_mut().for_each(|holding| holding.is_begun = true);
        true
    }

    /// Handles an ack, and returns whether it counts. A group remembers only some former holders, so the model follows `group`
    /// for their acks. In an ordered group, such an ack must not remove a message from its present holder.
    pub(in crate::sim) fn ack(
        &mut self,
        is_holder: bool,
        (vbucket, offset): (VBucketId, Offset),
        group: &Group,
    ) -> Result<bool, Broken> {
        let is_ordered = !self.rules.is_round_robin;
        let Some(message) = self.position(vbucket).open.get_mut(&offset.0) else { return Ok(false) };
        let must_wait = !is_holder && is_ordered && message.holder.is_some();
        if !is_holder && group.is_unsettled(vbucket, offset) {
            message.has_succeeded |= must_wait && group.has_succeeded(vbucket, offset);
            return Ok(message.has_succeeded);
        }
        if must_wait {
            return Err(("affinity", format!("a late ack takes offset {offset} of vbucket {vbucket} from its holder")));
        }
        self.settle(vbucket, offset);
        Ok(true)
    }

    pub(in crate::sim) fn has_succeeded(&self, vbucket: VBucketId, offset: Offset) -> bool {
        self.positions[&vbucket].open[&offset.0].has_succeeded
    }

    /// Removes a message that a member has processed, or that has a committed dead letter.
    pub(in crate::sim) fn settle(&mut self, vbucket: VBucketId, offset: Offset) {
        if let Some(member) = self.position(vbucket).settle(offset.0).and_then(|message| message.holder) {
            self.holdings.entry(member).or_default().retain(|it| (it.vbucket, it.offset) != (vbucket, offset.0));
        }
    }

    /// Notes that the coordinator pushes the dead letter of a message.
    pub(in crate::sim) fn note_dying(&mut self, vbucket: VBucketId, offset: Offset) {
        self.position(vbucket).open.entry(offset.0).and_modify(|message| message.is_dying = true);
    }

    /// Whether a committed dead letter settles this message. After a seek, the group may have read the message anew.
    pub(in crate::sim) fn is_dying(&self, vbucket: VBucketId, offset: Offset) -> bool {
        self.positions[&vbucket].open.get(&offset.0).is_some_and(|message| message.is_dying)
    }

    /// Handles a nack: the member returns the message to the group.
    pub(in crate::sim) fn nack(&mut self, member: MemberId, vbucket: VBucketId, offset: Offset) {
        self.losses.push((vbucket, offset.0, Loss::Nacked));
        self.take_back(member, |it| (it.vbucket, it.offset) == (vbucket, offset.0));
    }

    pub(super) fn note_recalled(&mut self, member: MemberId, vbucket: VBucketId, offset: Offset) {
        let holdings = self.holdings.get_mut(&member).into_iter().flatten();
        holdings.filter(|it| (it.vbucket, it.offset) == (vbucket, offset.0)).for_each(|it| it.is_recalled = true);
    }

    /// A member of a group with round robin that has had waiting messages for `time`, and no recall.
    pub(super) fn member_with_waiting(&self, now: Timestamp, time: Duration) -> Option<MemberId> {
        let has_waiting = |holdings: &[Holding]| match holdings {
            [_, rest @ ..] if !holdings.iter().any(|it| it.is_recalled) => {
                !rest.is_empty() && rest.iter().all(|it| !it.is_begun && now.since(it.since) > time)
            }
            _ => false,
        };
        let busy = self.holdings.iter().find(|(_, holdings)| has_waiting(holdings)).map(|(member, _)| *member);
        busy.filter(|_| self.rules.is_round_robin && self.awaited.is_none())
    }

    /// Takes a recalled message back.
    pub(in crate::sim) fn take_returned(&mut self, member: MemberId, vbucket: VBucketId, offset: Offset) {
        self.take_back(member, |it| (it.vbucket, it.offset) == (vbucket, offset.0));
    }

    /// Checks a message that the group delivers, and notes its holder.
    pub(in crate::sim) fn assign(&mut self, now: Timestamp, assigned: &Assignment) -> Result<(), Broken> {
        let position = self.positions.entry(assigned.vbucket).or_default();
        one_holder::check(position, assigned)?;
        if self.rules.has_affinity {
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
        if position.is_settled(offset.0) || self.rules.has_affinity && position.open.values().any(is_taken) {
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
        self.holdings.entry(member).or_default().push(Holding {
            vbucket,
            offset,
            since: now,
            is_begun: false,
            is_recalled: false,
        });
    }

    /// Returns each message of a member that `is_returned` selects to the group.
    fn take_back(&mut self, member: MemberId, is_returned: impl Fn(&Holding) -> bool) {
        for holding in self.holdings.entry(member).or_default().extract_if(.., |holding| is_returned(holding)) {
            self.positions.entry(holding.vbucket).or_default().take_back(holding.offset);
        }
    }
}
