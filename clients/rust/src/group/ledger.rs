//! The messages that a member holds, its settlements, and its credit. A *settlement* is the application's decision
//! about a message: ack, nack or dead letter. This module does no I/O.
//!
//! The ledger hides two kinds of redelivery from the application:
//!
//! - Settled messages. The coordinator does not confirm settlements, and a failover can lose the latest ones. So the
//!   ledger remembers them ([`Recent`]). At a rejoin, the member claims to still hold these messages, and then settles
//!   them again. If the coordinator redelivers one anyway, the ledger repeats its settlement.
//!   Nacks with a delay count as such settlements until the delay is over.
//! - Messages that the member still holds. After a missed deadline or a broken stream, the coordinator can take them
//!   back, and then deliver them to the same member again. The application's settlement then applies to that delivery.
//!
//! **Invariant:** the held messages, plus those that the node may still send, do not exceed `credit_max`. The exception
//! is a rejoin, which must grant credit for at least one message even when the member is full.

use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::job::ENQUEUED;
use broky_proto::v1::{HeldMessage, MessagePlace, SettleKind, Settlement};
use rustc_hash::{FxHashMap, FxHashSet};

use super::failures::Failures;
use super::recent::{Recent, Settled};

/// Identifies a message by its position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct MessageId {
    /// The vbucket of the log.
    pub vbucket: VBucketId,
    /// The offset in the log.
    pub offset: Offset,
}

/// One delivery of a message to the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Delivery {
    /// The delivered message.
    pub id: MessageId,
    /// The serial number of this delivery among all deliveries to this member.
    number: u64,
}

/// A decision of the application about a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// The message is processed.
    Ack,
    /// The message cannot be processed.
    DeadLetter,
    /// The group delivers the message again, after this time.
    Nack(Duration),
    /// The same, but the delivery does not count as an attempt.
    Postpone(Duration),
}

/// A nack without a delay.
const NACK: Decision = Decision::Nack(Duration::ZERO);

/// One request has reasons of about this size, so that it stays below the limit of the nodes: 1 MiB.
const ERRORS_BYTES_MAX: usize = 1 << 20;

struct Held {
    delivery: u64,
    token: Token,
    attempt: u32,
    /// Whether the group has delivered the message only before its latest seek. The coordinator then expects no
    /// settlement, and a remembered one would hide the replay of the message.
    is_outdated: bool,
    /// Whether the application has announced its work on the message. Only a member with reservations does that.
    is_begun: bool,
}

/// Tracks the messages, settlements and credit of one member.
#[derive(Default)]
pub(super) struct Ledger {
    /// The maximum number of messages that the application wants to hold.
    credit_max: u64,
    /// The number of messages that the node may still send.
    credit_left: u64,
    held: FxHashMap<MessageId, Held>,
    deliveries: u64,
    recent: Recent,
    /// Settlements that wait for the next request. Each delivery adds at most one.
    unsent: Vec<Settlement>,
    /// The size of their reasons.
    error_bytes: usize,
    /// The next request extends the deadlines of these messages.
    extended: FxHashSet<MessageId>,
    /// Follows the nacks in `unsent`.
    pub(super) failures: Failures,
}

impl Ledger {
    pub(super) fn new(credit_max: u64) -> Self {
        Self { credit_max, ..Self::default() }
    }

    /// Handles a message from the node. Returns `None` for a duplicate, which the application must not get:
    /// - The application has already settled the message. The next request repeats the settlement.
    /// - The member still holds the message.
    pub(super) fn handle_message(
        &mut self,
        id: MessageId,
        token: Token,
        attempt: u32,
        now: Instant,
    ) -> Option<Delivery> {
        self.credit_left = self.credit_left.saturating_sub(1);
        if let Some(held) = self.held.get_mut(&id) {
            (held.attempt, held.is_outdated) = (attempt, false);
            return None;
        }
        if let Some(decision) = self.recent.find(id).and_then(|settled| settled.to_repeat(now)) {
            self.send(id, token, decision);
            return None;
        }
        self.deliveries += 1;
        self.held.insert(id, Held { delivery: self.deliveries, token, attempt, is_outdated: false, is_begun: false });
        Some(Delivery { id, number: self.deliveries })
    }

    /// The number of the group's deliveries of a held message, including those that the ledger has hidden.
    pub(super) fn attempt(&self, delivery: Delivery) -> Option<u32> {
        self.held.get(&delivery.id).filter(|held| held.delivery == delivery.number).map(|held| held.attempt)
    }

    /// Whether the member holds a message.
    pub(super) fn holds(&self, id: MessageId) -> bool {
        self.held.contains_key(&id)
    }

    /// Whether the member still holds the message of this delivery.
    pub(super) fn is_current(&self, delivery: Delivery) -> bool {
        self.attempt(delivery).is_some()
    }

    /// Queues the application's decision about a message for the next request.
    pub(super) fn settle(&mut self, delivery: Delivery, decision: Decision, now: Instant) {
        let id = delivery.id;
        let Entry::Occupied(held) = self.held.entry(id) else { return };
        if held.get().delivery != delivery.number {
            return;
        }
        let Held { token, attempt, is_outdated: false, .. } = held.remove() else { return };
        self.send(id, token, decision);
        // `recent` hides redeliveries from the application. A nack without a delay asks for one, so do not record it.
        if decision != NACK {
            self.recent.insert(Settled { id, token, attempt, decision, at: now });
        }
    }

    /// Adds a reason to the latest settlement, if that is the one of this message.
    pub(super) fn explain(&mut self, id: MessageId, error: String) {
        if let Some(last) =
            self.unsent.last_mut().filter(|it| (it.vbucket, it.offset) == (id.vbucket.0.into(), id.offset.0))
            && self.error_bytes < ERRORS_BYTES_MAX
        {
            self.error_bytes += error.len();
            last.error = error;
        }
    }

    /// Forgets a dead letter or a delay, because an operator has retried the message.
    pub(super) fn handle_retried(&mut self, id: MessageId) {
        self.recent.find(id).filter(|it| it.decision != Decision::Ack).into_iter().for_each(|it| it.decision = NACK);
    }

    /// Forgets an acknowledgement that `broky chaos` has lost, so that the application gets the message again.
    pub(super) fn handle_unacked(&mut self, id: MessageId) {
        self.recent.find(id).into_iter().for_each(|it| it.decision = NACK);
    }

    /// Forgets all settlements, because after a seek the group delivers settled messages again.
    pub(super) fn handle_seek(&mut self) {
        self.recent = Recent::default();
        self.failures.clear();
        self.unsent.clear();
        self.extended.clear();
        self.held.values_mut().for_each(|held| held.is_outdated = true);
    }

    /// Gives up all held messages, without a failure. Only enqueued jobs get a settlement: their group must know that they have
    /// begun, for the outcome of a cancellation.
    pub(super) fn release_all(&mut self) {
        self.held.retain(|id, _| id.vbucket == ENQUEUED);
        self.return_all(Decision::Postpone(Duration::ZERO));
    }

    /// Forgets a delivery that never reached the application. Sends no settlement for it.
    pub(super) fn forget(&mut self, delivery: Delivery) {
        if self.is_current(delivery) {
            self.held.remove(&delivery.id);
        }
    }

    /// Notes that the application begins a held message.
    pub(super) fn mark_begun(&mut self, id: MessageId) {
        self.held.entry(id).and_modify(|held| held.is_begun = true);
    }

    /// Forgets a held message that is not begun. Returns false for other messages.
    pub(super) fn forget_reserved(&mut self, id: MessageId) -> bool {
        self.held.get(&id).is_some_and(|held| !held.is_begun) && self.held.remove(&id).is_some()
    }

    /// Forgets all messages that are not begun.
    pub(super) fn forget_all_reserved(&mut self) {
        self.held.retain(|_, held| held.is_begun);
    }

    /// Returns all held messages to the group.
    pub(super) fn nack_all(&mut self) {
        self.return_all(NACK);
    }

    fn return_all(&mut self, decision: Decision) {
        let current = self.held.drain().filter(|(_, held)| !held.is_outdated);
        let mut ids: Vec<_> = current.map(|(id, held)| (held.delivery, id)).collect();
        // The group redelivers messages in the order of the nacks. So nack the messages in the order in which the
        // member received them.
        ids.sort_unstable_by_key(|(delivery, _)| *delivery);
        self.unsent.extend(ids.into_iter().map(|(_, id)| settlement(id, decision)));
    }

    /// Asks the coordinator, in the next request, to restart the ack deadline of a message.
    pub(super) fn extend(&mut self, delivery: Delivery) {
        if self.is_current(delivery) {
            self.extended.insert(delivery.id);
        }
    }

    /// The settlements for the next request.
    pub(super) fn take_settlements(&mut self) -> Vec<Settlement> {
        self.error_bytes = 0;
        let mut settlements = std::mem::take(&mut self.unsent);
        let extended = self.extended.drain().filter(|id| self.held.get(id).is_some_and(|held| !held.is_outdated));
        settlements.extend(extended.map(|id| Settlement { kind: SettleKind::Extend.into(), ..settlement(id, NACK) }));
        settlements
    }

    /// Returns how much additional credit the next request grants to the node, and counts it as granted.
    ///
    /// To save requests, the member grants credit in large steps. The result is 0 until the grant would at least double
    /// the node's remaining credit.
    pub(super) fn take_credit(&mut self) -> u64 {
        let free = self.credit_free();
        if free < self.credit_left {
            return 0;
        }
        self.credit_left += free;
        free
    }

    /// Prepares the member for a new stream. Returns the `held` list and the credit for the join request.
    ///
    /// The list contains the unsettled messages, and those that the application settled at `since` or later. After the
    /// join, the member repeats these settlements, because the coordinator may not know them. The list omits nacked
    /// messages whose delay is over, so the group redelivers them at once.
    pub(super) fn rejoin(&mut self, since: Option<Instant>, now: Instant) -> (Vec<HeldMessage>, u64) {
        self.credit_left = 0;
        self.credit_left = self.credit_free().max(1);
        self.extended.clear();
        self.unsent.clear();
        self.failures.clear();
        self.recent.drop_index();
        let mut reported = Vec::new();
        for settled in self.recent.since(since) {
            let Some(decision) = settled.to_repeat(now) else { continue };
            reported.push(held_message(settled.id, settled.token, settled.attempt));
            self.unsent.push(settlement(settled.id, decision));
            self.failures.note(settled.id, settled.token, decision);
        }
        // The coordinator's deadlines assume that the member processes the list in order.
        let mut current: Vec<_> = self.held.iter().filter(|(_, held)| !held.is_outdated).collect();
        current.sort_unstable_by_key(|(_, held)| held.delivery);
        reported.extend(current.into_iter().map(|(id, held)| held_message(*id, held.token, held.attempt)));
        (reported, self.credit_left)
    }

    /// Sets the number of messages that the member may hold. Credit that it has granted remains.
    pub(super) fn set_credit(&mut self, credit_max: u64) {
        self.credit_max = credit_max;
    }

    /// The number of messages that the member holds.
    pub(super) fn held(&self) -> usize {
        self.held.len()
    }

    fn send(&mut self, id: MessageId, token: Token, decision: Decision) {
        self.unsent.push(settlement(id, decision));
        self.failures.note(id, token, decision);
    }

    /// The credit that the member can add: `credit_max`, less the messages that the member holds, and less the messages
    /// that the node may still send.
    fn credit_free(&self) -> u64 {
        self.credit_max.saturating_sub(self.held.len() as u64 + self.credit_left)
    }
}

impl MessageId {
    pub(super) fn place(self) -> MessagePlace {
        MessagePlace { vbucket: self.vbucket.0.into(), offset: self.offset.0 }
    }
}

fn held_message(id: MessageId, token: Token, attempt: u32) -> HeldMessage {
    HeldMessage { vbucket: id.vbucket.0.into(), offset: id.offset.0, token: token.0, attempt }
}

fn settlement(id: MessageId, decision: Decision) -> Settlement {
    let (kind, delay) = match decision {
        Decision::Ack => (SettleKind::Ack, Duration::ZERO),
        Decision::DeadLetter => (SettleKind::DeadLetter, Duration::ZERO),
        Decision::Nack(delay) => (SettleKind::Nack, delay),
        Decision::Postpone(delay) => (SettleKind::Postpone, delay),
    };
    let delay_ms = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
    Settlement { vbucket: id.vbucket.0.into(), offset: id.offset.0, kind: kind.into(), delay_ms, error: String::new() }
}

#[cfg(test)]
#[path = "ledger_tests.rs"]
mod tests;
