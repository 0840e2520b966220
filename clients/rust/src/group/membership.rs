//! The state of one member of a consumer group, without I/O or a clock. It decides which message the application gets next,
//! and what the member tells its coordinator. The simulator runs this code too; it is no part of the client's interface.
//!
//! Settlements wait in the [`Ledger`] until the transport can send. So one request contains many of them. Received
//! messages wait in this state until the application takes them. The credit limits their number.
//!
//! A waiting message leaves the queue unseen when the coordinator recalls it, or when its time to live ends.
//!
//! A framework can have a queue of its own behind this one. With *reservations*, a taken message counts as waiting until the
//! application announces its work. A recall or a new stream ends the reservation, and the application must then skip the message.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use broky_proto::id::{ClusterId, Epoch, Lineage, Token, VBucketId};
use broky_proto::v1::{self, Join, Settle, consume_request::Request};
use bytes::Bytes;
use rustc_hash::FxHashSet;

use super::contact::Contact;
use super::definition::GroupDefinition;
use super::error::GroupError;
use super::ledger::Ledger;
pub use super::ledger::{Decision, Delivery, MessageId};
use super::recent::Unstored;
use super::response::{Arrived, Response, invalid};
use crate::subscription::{Gap, Received};

/// A safety limit against a node that ignores the member's credit. When a member holds more unsettled messages than
/// this, the client ends the membership with an error.
const HELD_MAX: usize = 65_536;

/// The state of the final request, which tells the coordinator that the member leaves (`Settle.leave`).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum LastRequest {
    #[default]
    NotDue,
    Due,
    Sent,
}

/// The state of one member.
#[derive(Default)]
pub struct Membership {
    ledger: Ledger,
    /// The latest definition that a coordinator has reported.
    definition: GroupDefinition,
    /// The coordinator's epoch. `None` until the coordinator has confirmed the current stream.
    epoch: Option<Epoch>,
    cluster: Option<ClusterId>,
    /// The lineage of the vbucket that stores the group's progress. A different lineage at a rejoin means that the
    /// progress is lost. `None` until a coordinator has reported a lineage.
    lineage: Option<Lineage>,
    unstored: Unstored,
    /// Only a member with reservations has it.
    contact: Option<Contact>,
    /// Whether the coordinator sends recalls, and reads the answers to them.
    has_recalls: bool,
    /// Whether the application takes no further message.
    is_draining: bool,
    /// The fields `returned`, `kept` and `expired` of the next request.
    answers: Settle,
    messages: VecDeque<Delivered>,
    /// Gaps that wait until the application takes them: at most one for each vbucket.
    gaps: BTreeMap<VBucketId, Gap>,
    /// Gaps that the application has received and that the next request confirms to the coordinator: the latest one of
    /// each vbucket. If that request is lost, the coordinator reports the gaps again.
    taken_gaps: BTreeMap<VBucketId, Gap>,
    /// Whether the member has left the group or has failed. The application then gets no more messages.
    is_over: bool,
    last_request: LastRequest,
}

/// An item for the application.
pub enum Next {
    /// A message to process.
    Message(Delivered),
    /// A loss to report.
    Gap(Gap),
}

/// A message that the coordinator has delivered to this member.
pub struct Delivered {
    /// Identifies the message in its settlement.
    pub delivery: Delivery,
    /// The hash of the key_partition.
    pub token: Token,
    expires_at: Option<Instant>,
    pub(super) attempt: u32,
    /// The epoch of the coordinator that sent the message.
    pub(super) coordinator: Epoch,
    /// The content.
    pub message: Received,
}

impl Membership {
    /// Creates a member that has not joined yet.
    #[must_use]
    pub fn new(join: &Join) -> Self {
        Self { ledger: Ledger::new(join.credit), ..Self::default() }
    }

    /// Begins a stream, and returns its first request: `join` with the member's messages and credit. A member that has joined
    /// before sends the group's latest definition instead of its own, because an update may have changed the group.
    pub fn begin(&mut self, join: &Join, now: Instant) -> Join {
        self.epoch = None;
        self.answers = Settle { drain: self.is_draining, ..Settle::default() };
        // No answer to the old stream's nacks will come. The coordinator delivers the omitted messages again, in order.
        self.drop_waiting(|ledger, waiting| ledger.failures.holds_back(waiting.token));
        if let Some(contact) = &mut self.contact {
            // The coordinator does not confirm claims. So the member claims no reserved message, and gets it anew.
            *contact = Contact::new(now);
            self.messages.clear();
            self.ledger.forget_all_reserved();
        }
        let (held, credit) = self.ledger.rejoin(self.unstored.since(), now);
        let join = Join { held, credit, takes_recalls: true, ..join.clone() };
        if self.cluster.is_none() {
            return join;
        }
        // With these, the coordinator creates the group again if its records are lost.
        let GroupDefinition { patterns, key_partitions, options, seeks } = self.definition.clone();
        let options = options.into_iter().collect();
        Join { patterns, key_partitions, options, seeks, is_rejoin: true, ..join }
    }

    /// Handles an encoded response of the current stream.
    ///
    /// # Errors
    /// When the membership cannot continue.
    pub fn handle_response(&mut self, bytes: &Bytes, now: Instant) -> Result<(), GroupError> {
        self.take(Response::decode(bytes)?, now)
    }

    /// Takes the next gap or message. The next request confirms a gap, and reports the expired messages that this call has skipped.
    pub fn take_next(&mut self, now: impl Fn() -> Instant) -> Option<Next> {
        if self.is_draining {
            return None;
        }
        if let Some((_, gap)) = self.gaps.pop_first() {
            self.taken_gaps.insert(gap.vbucket, gap);
            return Some(Next::Gap(gap));
        }
        loop {
            let index = self.messages.iter().position(|waiting| !self.ledger.failures.holds_back(waiting.token))?;
            let mut waiting = self.messages.remove(index)?;
            if waiting.expires_at.is_none_or(|end| now() < end) {
                waiting.attempt = self.ledger.attempt(waiting.delivery).unwrap_or(waiting.attempt);
                return Some(Next::Message(waiting));
            }
            if self.has_recalls && self.epoch.is_some() {
                self.ledger.forget(waiting.delivery);
                self.answers.expired.push(waiting.delivery.id.place());
            } else {
                self.ledger.settle(waiting.delivery, Decision::Ack, now());
            }
        }
    }

    pub(super) fn use_reservations(&mut self, now: Instant) {
        self.contact.get_or_insert_with(|| Contact::new(now));
    }

    /// Returns whether the application may begin a message that it has taken.
    pub(super) fn begin_work(&mut self, delivery: Delivery, now: Instant) -> bool {
        let may_begin = !self.is_over
            && self.ledger.is_current(delivery)
            && self.contact.as_mut().is_none_or(|contact| contact.check(now, self.definition.ack_deadline()));
        if may_begin {
            self.ledger.mark_begun(delivery.id);
        } else {
            self.ledger.forget(delivery);
        }
        may_begin
    }

    /// Notes that the process runs. Returns the time until the next call, if the member needs one.
    pub(super) fn tick(&mut self, now: Instant) -> Option<Duration> {
        Some(self.contact.as_mut()?.tick(now, self.definition.ack_deadline()))
    }

    /// Notes that the current stream has ended.
    pub(super) fn handle_break(&mut self) {
        if let Some(contact) = &mut self.contact {
            contact.is_in_doubt = true;
        }
    }

    /// Whether the member can begin no message until it has a new stream.
    pub(super) fn is_in_doubt(&self) -> bool {
        !self.is_over && self.contact.as_ref().is_some_and(|contact| contact.is_in_doubt)
    }

    /// Whether the member keeps the order of work within each key_partition.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.ledger.failures.is_answered()
    }

    /// The number of messages that wait for the application.
    pub(super) fn waiting(&self) -> usize {
        self.messages.len()
    }

    /// Queues the application's decision about a message.
    pub fn settle(&mut self, delivery: Delivery, decision: Decision, now: Instant) {
        self.ledger.settle(delivery, decision, now);
    }

    /// Adds a reason to the settlement that [`Membership::settle`] has just queued.
    pub(super) fn explain(&mut self, delivery: Delivery, error: String) {
        self.ledger.explain(delivery.id, error);
    }

    /// Stops handing out messages, and asks the coordinator to recall the waiting ones.
    pub fn drain(&mut self) {
        self.answers.drain |= !std::mem::replace(&mut self.is_draining, true);
    }

    /// Whether a draining member can leave: the application has settled its messages, and a coordinator listens.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.is_draining && self.epoch.is_some() && self.ledger.held() == self.messages.len()
    }

    pub(super) fn set_credit(&mut self, credit: u64) {
        self.ledger.set_credit(credit);
    }

    /// Asks the coordinator to restart the ack deadline of a message.
    pub fn extend(&mut self, delivery: Delivery) {
        self.ledger.extend(delivery);
    }

    pub(super) fn definition(&self) -> &GroupDefinition {
        &self.definition
    }

    /// Takes all waiting gaps. The next request confirms them.
    pub(super) fn take_gaps(&mut self) -> Vec<Gap> {
        let gaps = self.gaps.values().copied().collect();
        self.taken_gaps.append(&mut self.gaps);
        gaps
    }

    /// Like [`Membership::prepare_leave`], without a nack for any message.
    pub(super) fn prepare_release(&mut self) {
        self.prepare_leave();
        self.ledger.release_all();
    }

    /// Ends the membership. Returns the waiting messages, which the caller can free without a lock.
    pub(super) fn end(&mut self) -> VecDeque<Delivered> {
        self.is_over = true;
        self.gaps.clear();
        std::mem::take(&mut self.messages)
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    /// Whether the member has taken its last request.
    pub(super) fn has_left(&self) -> bool {
        self.last_request == LastRequest::Sent
    }

    pub(super) fn take(&mut self, response: Response, now: Instant) -> Result<(), GroupError> {
        self.unstored.handle_response(now, response.joined.is_some());
        if let Some(contact) = &mut self.contact {
            contact.handle_response(now);
        }
        if let Some((epoch, cluster)) = response.joined {
            self.epoch = Some(epoch);
            if let Some(loss) = self.loss(cluster, response.lineage) {
                // The group has lost its progress and started anew. Discard the member's settlements, which belong to
                // the old group, and leave. The application gets the error, and can join again.
                self.ledger = Ledger::new(0);
                self.taken_gaps.clear();
                self.prepare_leave();
                return Err(loss);
            }
            self.has_recalls = response.sends_recalls;
            (self.cluster, self.lineage) = (Some(cluster), response.lineage.or(self.lineage));
        }
        if let Some(definition) = response.definition {
            self.handle_definition(definition);
        }
        if response.joined.is_some() {
            self.ledger.failures.set_answered(self.has_recalls && self.definition.is_ordered());
        }
        let Some(coordinator) = self.epoch else {
            return Err(invalid("a response before the confirmation"));
        };
        if self.is_over || self.last_request != LastRequest::NotDue {
            return Ok(());
        }
        for gap in response.gaps {
            let known = self.gaps.entry(gap.vbucket).or_insert(gap);
            *known = Gap { from: known.from.min(gap.from), to: known.to.max(gap.to), ..gap };
        }
        self.handle_recalls(&response.recalled);
        response.unacked.into_iter().for_each(|id| self.ledger.handle_unacked(id));
        for arrived in response.messages {
            if arrived.is_retried {
                self.ledger.handle_retried(arrived.id);
            }
            if let Some(delivery) = self.ledger.handle_message(arrived.id, arrived.token, arrived.attempt, now) {
                let expires_at = arrived.life.and_then(|life| now.checked_add(life));
                let Arrived { token, attempt, message, .. } = arrived;
                self.messages.push_back(Delivered { delivery, token, expires_at, attempt, coordinator, message });
            }
        }
        if self.ledger.held() > HELD_MAX {
            return Err(invalid("more messages than the credit allows"));
        }
        Ok(())
    }

    /// Returns the recalled messages that wait, and keeps those that the application has begun.
    fn handle_recalls(&mut self, recalled: &[MessageId]) {
        if recalled.is_empty() {
            return;
        }
        let wanted: FxHashSet<_> = recalled.iter().collect();
        let returned = self.drop_waiting(|_, waiting| wanted.contains(&waiting.delivery.id));
        self.answers.returned.extend(returned.into_iter().map(MessageId::place));
        for id in recalled {
            self.ledger.failures.handle_recall(*id);
            if self.contact.is_some() && self.ledger.forget_reserved(*id) {
                self.answers.returned.push(id.place());
            }
            self.answers.kept.extend(self.ledger.holds(*id).then(|| id.place()));
        }
    }

    /// Forgets some of the waiting messages, and returns their ids.
    fn drop_waiting(&mut self, is_dropped: impl Fn(&Ledger, &Delivered) -> bool) -> Vec<MessageId> {
        let mut dropped = Vec::new();
        self.messages.retain(|waiting| {
            let stays = !is_dropped(&self.ledger, waiting);
            if !stays {
                self.ledger.forget(waiting.delivery);
                dropped.push(waiting.delivery.id);
            }
            stays
        });
        dropped
    }

    fn handle_definition(&mut self, definition: GroupDefinition) {
        if definition.seeks != self.definition.seeks {
            self.messages.drain(..).for_each(|waiting| self.ledger.forget(waiting.delivery));
            self.ledger.handle_seek();
        }
        self.definition = definition;
    }

    /// Returns an error if the group has lost its stored progress since the member's previous join. After such a loss,
    /// the cluster has a new id, or the vbucket that stores the progress has a new lineage.
    fn loss(&self, cluster: ClusterId, lineage: Option<Lineage>) -> Option<GroupError> {
        if self.cluster.is_some_and(|known| known != cluster) {
            return Some(GroupError::ClusterLost);
        }
        (self.lineage? != lineage?).then_some(GroupError::PositionLost)
    }

    /// Makes the next request tell the coordinator that the member leaves. That request nacks the unsettled messages
    /// that the application has taken. Messages still in the queue get no nack, so they use up none of their
    /// `max_attempts`.
    pub fn prepare_leave(&mut self) {
        if !self.is_over && self.last_request == LastRequest::NotDue {
            self.messages.iter().for_each(|waiting| self.ledger.forget(waiting.delivery));
            self.last_request = LastRequest::Due;
        }
    }

    /// The next request to the coordinator, if there is something to send.
    pub fn next_request(&mut self) -> Option<Request> {
        // Send nothing until the coordinator has reported its epoch, because it ignores settlements without that epoch.
        let epoch = self.epoch?;
        let leave = self.last_request == LastRequest::Due;
        if leave {
            self.ledger.nack_all();
            self.last_request = LastRequest::Sent;
        }
        let settlements = self.ledger.take_settlements();
        if leave || !settlements.is_empty() || !self.taken_gaps.is_empty() || self.answers != Settle::default() {
            let gaps = std::mem::take(&mut self.taken_gaps).into_values().map(confirmation).collect();
            return Some(Request::Settle(Settle {
                epoch: epoch.0,
                settlements,
                gaps,
                leave,
                ..std::mem::take(&mut self.answers)
            }));
        }
        let credit = if self.is_over || self.is_draining { 0 } else { self.ledger.take_credit() };
        (credit > 0).then_some(Request::Credit(credit))
    }
}

fn confirmation(gap: Gap) -> v1::Gap {
    v1::Gap { vbucket: gap.vbucket.0.into(), from: gap.from.0, to: gap.to.0, ..v1::Gap::default() }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    /// A member with reservations, whose application has taken two messages and has begun the first one.
    fn with_reservation(now: Instant) -> (Membership, Delivery) {
        let mut membership = Membership::new(&Join { credit: 2, ..Join::default() });
        membership.epoch = Some(Epoch(1));
        membership.use_reservations(now);
        let [begun, reserved] = [0, 1].map(|offset| {
            let id = MessageId { vbucket: VBucketId(0), offset: broky_proto::id::Offset(offset) };
            membership.ledger.handle_message(id, Token(0), 1, now).unwrap()
        });
        assert!(membership.begin_work(begun, now));
        (membership, reserved)
    }

    #[test]
    fn new_stream_ends_a_reservation() {
        let now = Instant::now();
        let (mut membership, reserved) = with_reservation(now);
        assert_eq!(membership.begin(&Join::default(), now).held.len(), 1);
        assert!(!membership.begin_work(reserved, now));
        assert!(!membership.is_in_doubt());
    }

    #[test]
    fn recall_ends_a_reservation() {
        let now = Instant::now();
        let (mut membership, reserved) = with_reservation(now);
        membership.handle_recalls(&[reserved.id]);
        assert_eq!(membership.answers.returned, [reserved.id.place()]);
        assert!(!membership.begin_work(reserved, now));
    }

    #[test]
    fn reservation_needs_responses_and_a_running_process() {
        for (hears, runs) in [(true, true), (true, false), (false, true)] {
            let mut now = Instant::now();
            let (mut membership, reserved) = with_reservation(now);
            for _ in 0..3 {
                now += Duration::from_secs(1);
                if runs {
                    membership.tick(now);
                }
            }
            if hears {
                membership.handle_response(&Bytes::new(), now).unwrap();
            }
            assert_eq!(membership.begin_work(reserved, now), hears && runs);
            assert_ne!(membership.is_in_doubt(), hears && runs);
        }
    }

    #[test]
    fn redeliveries_to_an_idle_application_take_bounded_memory() {
        let mut membership = Membership::new(&Join { credit: 1, ..Join::default() });
        membership.epoch = Some(Epoch(1));
        for attempt in 1..100 {
            let (messages, attempts) = (vec![v1::Message::default()], vec![attempt]);
            let response = v1::ConsumeResponse { messages, attempts, ..v1::ConsumeResponse::default() };
            membership.handle_response(&response.encode_to_vec().into(), Instant::now()).unwrap();
        }
        assert_eq!(membership.messages.len(), 1);
    }
}
