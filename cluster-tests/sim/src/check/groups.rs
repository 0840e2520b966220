//! Invariant I7: a consumer group delivers each message at least once, until a member settles it.
//!
//! The rules for each committed message that matches the group's patterns, from the start of the group on:
//! - A member gets the message, or a gap notice for it.
//! - A member settles the message: it acknowledges or rejects it.
//!
//! The checker judges these rules only for a *drained* group. A group is drained when its members have waited until no
//! more messages arrived.
//!
//! A seek excuses the messages that it skips. A seek backwards makes messages due again: a member must settle them after
//! the seek.
//!
//! A group may deliver a message again. For each repetition, the checker looks for the reason ([`Repeat`]). Without a
//! reason, the repetition is a violation.
//!
//! When only the coordinator dies, no message may repeat: the members keep their messages, and resend their latest
//! settlements to the new coordinator. A member that is gone cannot do that. So a coordinator's death counts as a
//! reason only if some member also died or left during the run.
//!
//! The hard case is a lost settlement: the member or the coordinator died before the coordinator stored the settlement.
//! Storing takes at most [`STORED_WITHIN`]. So a death that comes later than that after the settlement does not explain
//! a repetition.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::compact::{Entry, GroupStep, GroupStepKind};
use super::facts::Facts;
use super::filter::Matches;
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::memberships::{Group, Seek};
use super::told::Ranges;
use super::vbucket::Log;
use crate::history::{Decision, GroupStart, LeaveReason, Nanos};
use crate::percentile::show;

/// The checker assumes that a coordinator stores a member's ack or rejection within this time. The value allows for a
/// slow failover on a busy machine.
const STORED_WITHIN: Duration = Duration::from_secs(20);
/// The checker assumes that a member notices a seek within this time after its confirmation.
const QUEUED_WITHIN: Duration = Duration::from_secs(2);

/// Why a group delivered a message again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Repeat {
    /// The member returned the message to the group with a nack.
    Returned,
    /// The member died, or the broker ended its call with an error. The member still held the message, or its
    /// settlement was possibly not stored yet.
    MemberDied,
    /// The member left the group. It still held the message, or its settlement was possibly not stored yet.
    MemberLeft,
    /// The member did not settle the message before the deadline.
    Deadline,
    /// The group's coordinator changed between the two deliveries. The old coordinator had not stored the message as
    /// settled, or the member rejoined too late to keep the message.
    NewCoordinator,
    /// A node died. Its death may have broken the member's connection before the coordinator stored the message as
    /// settled.
    NodeDied,
    /// An operator moved the group's position back.
    Seek,
    /// The records of the group continued from a copy that may have lacked the settlement.
    Recovery,
    /// No record explains the repetition.
    Unexplained,
}

impl Repeat {
    /// The reason in a few words, for the report.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Returned => "returned by the member",
            Self::MemberDied => "member died",
            Self::MemberLeft => "member left",
            Self::Deadline => "deadline passed",
            Self::NewCoordinator => "new coordinator",
            Self::NodeDied => "connection lost with a node",
            Self::Seek => "seek",
            Self::Recovery => "recovery",
            Self::Unexplained => "no reason",
        }
    }
}

/// Figures about the consumer groups of a run.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct GroupFigures {
    /// Number of memberships. When a client leaves or dies and then joins again, it begins a new membership.
    pub memberships: u64,
    /// Number of memberships that ended because the client died.
    pub died: u64,
    /// Number of memberships that the client ended before the group ran out of messages.
    pub left: u64,
    /// Number of memberships that the broker ended with an error.
    pub refused: u64,
    /// Number of distinct messages that each group delivered, summed over all groups.
    pub messages: u64,
    /// Number of gap notices that members got.
    pub gaps: u64,
    /// The longest time from the acknowledgement of a push to the first delivery of its message.
    pub wait_max: Duration,
    /// Number of repeated deliveries, by reason.
    pub repeats: BTreeMap<Repeat, u64>,
}

impl GroupFigures {
    pub(super) fn new(facts: &Facts) -> Self {
        let mut figures = Self::default();
        for membership in facts.groups.memberships() {
            figures.memberships += 1;
            match membership.ended {
                Some((_, LeaveReason::Died)) => figures.died += 1,
                Some((_, LeaveReason::Left)) => figures.left += 1,
                Some((_, LeaveReason::Refused)) => figures.refused += 1,
                Some((_, LeaveReason::Done)) | None => {}
            }
        }
        figures
    }

    /// Number of deliveries of messages that a member had already got.
    #[must_use]
    pub fn repeated(&self) -> u64 {
        self.repeats.values().sum()
    }
}

impl fmt::Display for GroupFigures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { memberships, died, left, refused, messages, gaps, wait_max, repeats } = self;
        write!(f, "{memberships} members: {died} died, {left} left, {refused} refused; ")?;
        write!(f, "{messages} messages, delivered within {}, {gaps} gaps; ", show(*wait_max))?;
        write!(f, "{} repetitions", self.repeated())?;
        let mut separator = ": ";
        for (repeat, count) in repeats {
            write!(f, "{separator}{} {count}", repeat.words())?;
            separator = ", ";
        }
        Ok(())
    }
}

/// Judges one vbucket. `steps` are the records of all members about this vbucket, sorted by group, offset and time.
pub(super) fn judge(
    log: &Log<'_>,
    steps: &[GroupStep],
    facts: &Facts,
    matches: &mut Matches,
    figures: &mut GroupFigures,
    findings: &mut Findings,
) {
    for (number, group) in facts.groups.all() {
        let first = steps.partition_point(|step| step.group < number);
        let end = steps.partition_point(|step| step.group <= number);
        let judge = Judge { log, group, steps: steps.get(first..end).unwrap_or_default(), facts };
        judge.judge_repeats(figures, findings);
        if let Some(drained) = group.drained.filter(|_| !facts.is_replaced(group.cluster)) {
            judge.judge_missing(drained, matches, figures, findings);
        }
    }
}

/// Judges one group in one vbucket.
struct Judge<'a> {
    log: &'a Log<'a>,
    group: &'a Group,
    steps: &'a [GroupStep],
    facts: &'a Facts,
}

impl Judge<'_> {
    fn judge_repeats(&self, figures: &mut GroupFigures, findings: &mut Findings) {
        for steps in self.steps.chunk_by(|one, other| one.offset == other.offset) {
            figures.gaps += steps.iter().filter(|step| matches!(step.what, GroupStepKind::Gap { .. })).count() as u64;
            let mut deliveries = steps.iter().filter(|step| matches!(step.what, GroupStepKind::Deliver { .. }));
            let Some(mut before) = deliveries.next() else { continue };
            figures.messages += 1;
            for again in deliveries {
                let settled = settlement(steps, before).filter(|settled| settled.at <= again.at);
                let repeat = self.reason(before, settled, again);
                *figures.repeats.entry(repeat).or_default() += 1;
                if !self.is_allowed(repeat) {
                    findings.add(Kind::DeliveredTwice, again.at, || self.twice(before, settled, again, repeat));
                }
                before = again;
            }
        }
    }

    fn is_allowed(&self, repeat: Repeat) -> bool {
        match repeat {
            Repeat::Returned | Repeat::MemberDied | Repeat::MemberLeft | Repeat::Deadline | Repeat::Seek => true,
            Repeat::Recovery => true,
            Repeat::NewCoordinator | Repeat::NodeDied => self.group.has_lost_members,
            Repeat::Unexplained => false,
        }
    }

    /// Finds the reason why a message was delivered twice: first in `before`, then in `again`. `settled` is the first
    /// receiver's ack, nack or rejection between the two deliveries, if any.
    fn reason(&self, before: &GroupStep, settled: Option<&GroupStep>, again: &GroupStep) -> Repeat {
        if settled.is_some_and(|settled| matches!(settled.what, GroupStepKind::Settle(Decision::Nack))) {
            return Repeat::Returned;
        }
        // The application can get a message from before a seek a little later, from the client's queue.
        let is_between = |seek: &Seek| seek.begun <= again.at && before.at <= seek.confirmed.plus(QUEUED_WITHIN);
        if self.facts.groups.seeks_of(self.group).iter().any(|seek| seek.since.is_some() && is_between(seek)) {
            return Repeat::Seek;
        }
        let mut recoveries = self.facts.control.lineage_changes(self.facts.vbuckets.vbucket_of(self.group.records));
        if recoveries.any(|at| before.at <= at.plus(QUEUED_WITHIN) && at <= again.at) {
            return Repeat::Recovery;
        }
        let settled = settled.map(|settled| settled.at);
        // Whether the stored progress of the group may still show the message as unsettled at the time `at`. The
        // coordinator needs up to `STORED_WITHIN` to store a settlement.
        let is_unstored = |at: Nanos| settled.is_none_or(|settled| at <= settled.plus(STORED_WITHIN));
        let ended = self.facts.groups.membership(before.member).and_then(|membership| membership.ended);
        match ended.filter(|(at, _)| *at <= again.at && is_unstored(*at)) {
            Some((_, LeaveReason::Died | LeaveReason::Refused)) => return Repeat::MemberDied,
            Some((_, LeaveReason::Left | LeaveReason::Done)) => return Repeat::MemberLeft,
            None => {}
        }
        // Treat the ack deadline as missed if the application held the message for half of the deadline. The other half
        // allows for time that the history does not record. The deadline starts when the coordinator sends the message,
        // which can then wait in the client library.
        if settled.unwrap_or(again.at).since(before.at) >= self.group.ack_deadline / 2 {
            return Repeat::Deadline;
        }
        if let (GroupStepKind::Deliver { coordinator: one }, GroupStepKind::Deliver { coordinator: other }) =
            (before.what, again.what)
            && one != other
            && self.group.next_coordinator(one.min(other)).is_some_and(is_unstored)
        {
            return Repeat::NewCoordinator;
        }
        // Look for a node that died between the two deliveries, or up to `STORED_WITHIN` before the first. The margin
        // is necessary because `before.at` is when the application got the message. The client library may have
        // received it earlier, from a node that then died.
        let is_near = |exit: Nanos| before.at <= exit.plus(STORED_WITHIN) && exit <= again.at;
        let has_exit = self.facts.lives.exits().any(|exit| is_near(exit) && is_unstored(exit));
        if has_exit { Repeat::NodeDied } else { Repeat::Unexplained }
    }

    fn twice(&self, before: &GroupStep, settled: Option<&GroupStep>, again: &GroupStep, repeat: Repeat) -> Finding {
        let [one, other] = [before, again].map(|step| self.facts.groups.name(step.member));
        let (offset, vbucket, name) = (again.offset, self.log.vbucket, &self.group.name);
        let state = if settled.is_some() { "settled it" } else { "held it" };
        let what = format!(
            "group {name}: offset {offset} of vbucket {vbucket} went to {other}, and {one} had already \
             {state} ({})",
            repeat.words()
        );
        let coordinator = self.facts.vbuckets.vbucket_of(self.group.records);
        let near = self.facts.control.around(self.group.cluster, coordinator, again.at, &self.facts.lives);
        Finding::new(Kind::DeliveredTwice, again.at, what)
            .with("delivered", before.origin)
            .maybe_with("settled", settled.map(|settled| settled.origin))
            .with("delivered again", again.origin)
            .near(near)
    }

    /// Reports the messages that the group did not deliver, and those that no member settled. `drained` is the time at
    /// which the members stopped waiting for messages. Ignores pushes that the broker acknowledged after that time.
    fn judge_missing(
        &self,
        drained: Nanos,
        matches: &mut Matches,
        figures: &mut GroupFigures,
        findings: &mut Findings,
    ) {
        let mut gaps = Ranges::default();
        for step in self.steps {
            if let GroupStepKind::Gap { to } = step.what {
                gaps.add(step.offset, to);
            }
        }
        for entry in self.log.of_cluster(self.group.cluster) {
            let Some(place) = entry.place.filter(|place| place.acked.is_some() || place.seen.is_some()) else {
                continue;
            };
            let (filters, keys) = (&self.facts.sessions.filters, &self.facts.keys);
            let Some(due) = self.due_since(entry, drained) else { continue };
            if gaps.contains(place.offset) || !matches.wants(filters, keys, self.group.filter, entry) {
                continue;
            }
            let first = self.steps.partition_point(|step| step.offset < place.offset);
            let end = self.steps.partition_point(|step| step.offset <= place.offset);
            let steps = self.steps.get(first..end).unwrap_or_default();
            let mut deliveries = steps.iter().filter(|step| matches!(step.what, GroupStepKind::Deliver { .. }));
            let delivered = deliveries.next();
            if let Some((settled, delivered)) = entry.settled.zip(delivered) {
                figures.wait_max = figures.wait_max.max(delivered.at.since(settled));
            }
            let is_settled = steps
                .iter()
                .filter(|step| step.at >= due)
                .any(|step| matches!(step.what, GroupStepKind::Settle(Decision::Ack | Decision::DeadLetter)));
            let (kind, words) = match delivered {
                None => (Kind::NotDelivered, "reached no member"),
                Some(_) if !is_settled && due > Nanos(0) => (Kind::NotSettled, "was not settled again after a seek"),
                Some(_) if !is_settled => (Kind::NotSettled, "was delivered, and no member settled it"),
                Some(_) => continue,
            };
            let at = entry.settled.unwrap_or_default();
            findings.add(kind, at, || {
                let (name, message, vbucket) = (&self.group.name, entry.message, self.log.vbucket);
                let what =
                    format!("group {name}: message {message} at offset {} of vbucket {vbucket} {words}", place.offset);
                Finding::new(kind, at, what)
                    .with("stored", entry.origin)
                    .maybe_with("delivered", delivered.map(|step| step.origin))
            });
        }
    }

    /// The time after which a member had to settle the message. `None` when the group did not have to deliver it. `drained`
    /// is the time at which the members stopped waiting for messages.
    fn due_since(&self, entry: &Entry, drained: Nanos) -> Option<Nanos> {
        let is_after_start = match self.group.start {
            GroupStart::Earliest => true,
            GroupStart::Live => entry.invoked >= Some(self.group.since),
        };
        entry.settled.filter(|settled| *settled <= drained)?;
        // Only the last seek after the push matters.
        match self.facts.groups.seeks_of(self.group).last().filter(|seek| entry.invoked <= Some(seek.confirmed)) {
            Some(seek) => seek.since.filter(|since| entry.invoked >= Some(*since)).map(|_| seek.begun),
            None => is_after_start.then_some(Nanos(0)),
        }
    }
}

/// The member's first settlement after a delivery.
fn settlement<'a>(steps: &'a [GroupStep], delivery: &GroupStep) -> Option<&'a GroupStep> {
    steps.iter().find(|step| {
        let is_settlement = matches!(step.what, GroupStepKind::Settle(_));
        is_settlement && step.member == delivery.member && (step.at, step.origin) > (delivery.at, delivery.origin)
    })
}
