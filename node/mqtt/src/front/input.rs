//! Handles the packets of a client, in order. A packet that must wait stays in the driver's buffer.

use super::attach::fault_of;
use super::connection::{Connection, limit_expiry};
use super::{Common, Input};
use crate::codec::{
    ALIASES_MAX, Fault, LISTED_MAX, Options, Packet, PacketId, Publish, QoS, Reason, Reply, Step, Version, decode,
    property,
};
use crate::driver::{Context, MESSAGE_BYTES_MAX};
use crate::link::{Ack, Change, Ending, Request};
use crate::message::Pushed;
use crate::producer::Failure;
use crate::table::trim;
use crate::topic::{grant, may_publish, split_shared};

/// The limits for the unanswered packets of one connection.
const SLOTS_MAX: usize = 512;
const REQUESTS_MAX: usize = 1_024;
const CHANGES_MAX: usize = 64;
const OPEN_BYTES_MAX: usize = 256 << 10;
/// A client that reads nothing can make this many packets wait. Its window has fewer messages.
const OUTPUT_MAX: usize = 4_096;
/// When the publishes of a worker are at their limit, each connection may still have one of this size.
const SMALL_BYTES: usize = 2 << 10;
/// The memory of a publish besides its message.
const SLOT_BYTES: usize = 128;

/// A publish, until it is answered.
pub(super) struct Slot {
    serial: u64,
    qos: QoS,
    id: PacketId,
    bytes: usize,
    /// Whether the publish is denied, and that must not end the connection.
    is_dropped: bool,
    result: Option<Result<(), Failure>>,
}

impl Connection {
    pub(super) fn handle_bytes(&mut self, cx: &mut Context<'_>, worker: &mut Common, bytes: &[u8]) -> Input {
        let mut rest = bytes;
        let is_blocked = self.read(cx, worker, &mut rest).unwrap_or_else(|fault| {
            self.fail(cx, worker, fault);
            true
        });
        let taken_bytes = bytes.len() - rest.len();
        if std::mem::replace(&mut self.partial_bytes, rest.len()) != rest.len() || taken_bytes > 0 {
            self.heard_at = cx.now;
        }
        worker.has_work |= taken_bytes > 0;
        self.blocked_at = is_blocked.then(|| self.blocked_at.filter(|_| taken_bytes == 0).unwrap_or(cx.now));
        if self.ending.is_none() && self.stuck_at().is_some_and(|at| self.timer.is_none_or(|timer| at < timer)) {
            worker.due.push(self.id);
        }
        Input { taken_bytes, is_blocked }
    }

    /// Returns whether the next packet must wait.
    fn read(&mut self, cx: &mut Context<'_>, worker: &mut Common, rest: &mut &[u8]) -> Result<bool, Fault> {
        while self.greeting.is_none() && self.ending.is_none() {
            let Some((packet, bytes)) = decode(rest, self.version, cx.settings.packet_bytes_max)? else {
                return Ok(false);
            };
            if !self.has_room(worker, &packet, bytes) {
                self.drops_will = matches!(packet, Packet::Disconnect { reason: Reason::SUCCESS, .. });
                break;
            }
            *rest = rest.split_at(bytes).1;
            self.handle_packet(cx, worker, packet, bytes)?;
        }
        Ok(!rest.is_empty())
    }

    /// Publishes and changes of filters wait for each other, so that they take effect in the client's order.
    fn has_room(&self, worker: &mut Common, packet: &Packet<'_>, bytes: usize) -> bool {
        let has_room = match packet {
            Packet::Publish(_) if worker.is_full() && (bytes > SMALL_BYTES || !self.slots.is_empty()) => {
                worker.waiting.insert(self.id);
                false
            }
            Packet::Publish(_) => {
                self.changes.is_empty() && self.slots.len() < SLOTS_MAX && self.publish_bytes < OPEN_BYTES_MAX
            }
            Packet::Subscribe(..) | Packet::Unsubscribe(..) => {
                self.slots.is_empty()
                    && self.changes.len() < CHANGES_MAX
                    && self.changes.iter().sum::<usize>() + self.reason_bytes < OPEN_BYTES_MAX
            }
            Packet::Disconnect { .. } => return self.changes.is_empty(),
            Packet::Step(..) | Packet::Ping => true,
        };
        has_room && self.output.len() < OUTPUT_MAX && self.requests.len() < REQUESTS_MAX
    }

    fn handle_packet(
        &mut self,
        cx: &mut Context<'_>,
        worker: &mut Common,
        packet: Packet<'_>,
        bytes: usize,
    ) -> Result<(), Fault> {
        let serial = cx.serial();
        let (listed, change) = match packet {
            Packet::Subscribe(id, filters) => {
                let granted = filters.iter().take(LISTED_MAX).map(|(text, options)| self.grant(text, *options));
                (filters.len(), Change::Subscribe(id, granted.collect()))
            }
            Packet::Unsubscribe(id, filters) => (
                filters.len(),
                Change::Unsubscribe(id, filters.into_iter().take(LISTED_MAX).map(str::to_owned).collect()),
            ),
            Packet::Publish(publish) => return self.handle_publish(cx, worker, serial, &publish),
            Packet::Disconnect { reason, session_expiry_s } => {
                let is_valid = self.terms.session_expiry_s > 0 || session_expiry_s.is_none_or(|seconds| seconds == 0);
                Reason::PROTOCOL_ERROR.unless(is_valid, "a DISCONNECT gives a clean session an expiry")?;
                let session_expiry_s = session_expiry_s.map(|seconds| limit_expiry(cx.settings, seconds));
                self.end(cx, worker, Ending { drops_will: reason == Reason::SUCCESS, session_expiry_s });
                return Ok(());
            }
            Packet::Step(step, id, reason) => {
                self.handle_step(cx, worker, serial, Ack { step, id, reason, received: self.received });
                return Ok(());
            }
            Packet::Ping => {
                self.reply(cx, Reply::Pong);
                return Ok(());
            }
        };
        Reason::QUOTA_EXCEEDED.unless(listed <= LISTED_MAX, "a packet lists more than 16,384 filters")?;
        self.changes.push_back(bytes);
        match self.session {
            Some(key) => worker.hub.handle_change(cx, key, serial, change),
            None => self.request(cx, serial, Request::Change(change)),
        }
        Ok(())
    }

    fn grant(&self, filter: &str, options: Options) -> Result<(String, Options), Reason> {
        // A bridge must not get its own messages back, and passes retained ones on as such.
        let of_bridge = Options { no_local: split_shared(filter).is_none(), retain_as_published: true, ..options };
        let granted = grant(&*self.user, filter, if self.is_bridge { of_bridge } else { options });
        if granted == Err(Reason::NOT_AUTHORIZED) {
            self.user.note_denied(&format!("subscribe to {filter:?}"));
            // Programs from MQTT 3.1.1, such as the suites of Paho, know only this code for a refused filter.
            return Err(Reason::UNSPECIFIED);
        }
        granted.map(|options| (filter.to_owned(), options))
    }

    fn handle_step(&mut self, cx: &mut Context<'_>, worker: &mut Common, serial: u64, ack: Ack) {
        match (self.session, ack.step == Step::Rel) {
            (None, true) => self.request(cx, serial, Request::Release(ack.id)),
            (None, false) => self.request(cx, serial, Request::Ack(ack)),
            (Some(key), false) => worker.hub.handle_ack(key, ack).into_iter().for_each(|reply| self.reply(cx, reply)),
            (Some(_), true) => {
                let reason = if self.unreleased.remove(&mut worker.hub, ack.id) {
                    Reason::SUCCESS
                } else {
                    Reason::UNKNOWN_PACKET_ID
                };
                self.reply(cx, Reply::Step(Step::Comp, ack.id, reason));
            }
        }
    }

    fn handle_publish(
        &mut self,
        cx: &mut Context<'_>,
        worker: &mut Common,
        serial: u64,
        publish: &Publish<'_>,
    ) -> Result<(), Fault> {
        let mut topic = publish.topic;
        if let Some(alias) = publish.properties.number(property::ALIAS) {
            Reason::BAD_ALIAS.unless((1..=ALIASES_MAX.into()).contains(&alias), "the topic alias is not 1 to 16")?;
            if !topic.is_empty() {
                worker.hub.common.fixed_bytes += topic.len();
                worker.hub.common.fixed_bytes -= self.aliases.insert(alias, topic.into()).map_or(0, |old| old.len());
            }
            topic = self.aliases.get(&alias).ok_or(Reason::PROTOCOL_ERROR.because("the topic alias is unknown"))?;
        }
        let is_allowed = may_publish(&*self.user, topic);
        if !is_allowed {
            self.note_denied(topic);
        }
        let is_dropped = !is_allowed && self.drops_denied(topic);
        let message = Pushed::new(publish, topic, self.publisher, self.user.identity().0, &cx.settings.order);
        Reason::TOO_LARGE.unless(message.len() < MESSAGE_BYTES_MAX, "a message with its headers is too large")?;
        self.user.note_published(topic, message.len());
        let is_exact = publish.qos == QoS::ExactlyOnce;
        let is_repeat = is_exact && self.unreleased.ids().contains(&publish.id);
        if is_exact && self.session.is_some() && !is_repeat {
            if self.unreleased.room(cx, self.terms.version) == 0 {
                return Err(fault_of(Reason::RECEIVE_MAX_EXCEEDED));
            }
            self.unreleased.insert(&mut worker.hub, publish.id);
        }
        let bytes = message.len() + SLOT_BYTES;
        cx.out.stats.received_messages += 1;
        self.publish_bytes += bytes;
        worker.publish_bytes += bytes;
        self.slots.push_back(Slot { serial, qos: publish.qos, id: publish.id, bytes, is_dropped, result: None });
        if is_exact && self.session.is_none() {
            self.request(cx, serial, Request::Publish(publish.id, is_allowed.then_some(message)));
        } else if is_repeat {
            self.settle(cx, worker, serial, Ok(()));
        } else if !is_allowed {
            self.settle(cx, worker, serial, Err(Failure::Rejected(Reason::NOT_AUTHORIZED)));
        } else {
            self.pushes += 1;
            worker.producer.push(cx, (self.id, serial), message, None);
        }
        Ok(())
    }

    /// Records the outcome of a publish. The client gets the answers in the order of its publishes (4.6.0-2).
    pub(super) fn settle(
        &mut self,
        cx: &mut Context<'_>,
        worker: &mut Common,
        serial: u64,
        result: Result<(), Failure>,
    ) {
        let is_first = self.slots.front().is_some_and(|slot| slot.serial == serial);
        let at = if is_first { Ok(0) } else { self.slots.binary_search_by_key(&serial, |slot| slot.serial) };
        at.ok().and_then(|at| self.slots.get_mut(at)).into_iter().for_each(|slot| slot.result = Some(result));
        while let Some(&Slot { qos, id, bytes, is_dropped, result: Some(result), .. }) = self.slots.front() {
            self.slots.pop_front();
            self.publish_bytes -= bytes;
            worker.publish_bytes -= bytes;
            let step = if qos == QoS::ExactlyOnce { Step::Rec } else { Step::Ack };
            let has_code = qos > QoS::AtMostOnce && self.terms.version == Version::V5;
            match result {
                Ok(()) if qos == QoS::AtMostOnce => {}
                Ok(()) => self.reply(cx, Reply::Step(step, id, Reason::SUCCESS)),
                Err(_) if is_dropped && qos == QoS::AtMostOnce => {}
                Err(failure @ (Failure::Rejected(_) | Failure::ValuesFull)) if has_code || is_dropped => {
                    self.unreleased.remove(&mut worker.hub, id);
                    self.reply(cx, Reply::Step(step, id, failure.fault().reason));
                }
                Err(failure) => {
                    self.abandon_pushes(worker);
                    self.fail(cx, worker, failure.fault());
                }
            }
        }
        if self.slots.is_empty() {
            trim(&mut self.slots);
        }
    }
}

impl Failure {
    pub(crate) fn fault(self) -> Fault {
        match self {
            Self::Rejected(reason @ Reason::NOT_AUTHORIZED) => {
                reason.because("the topic is reserved, or the user may not publish to it")
            }
            Self::Rejected(reason @ Reason::QUOTA_EXCEEDED) => {
                reason.because("a backlog or the retained values are full")
            }
            Self::ValuesFull => Reason::QUOTA_EXCEEDED.because("the retained values are full"),
            Self::Rejected(reason) => reason.because("the cluster has rejected a publish"),
            Self::Unknown => Reason::UNSPECIFIED.because("the outcome of a publish is unknown"),
        }
    }
}
