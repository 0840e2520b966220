//! Sends the messages of a session, and takes their acknowledgements.
//!
//! Deliveries with QoS 1 and 2 have rising numbers. An attachment names the last one that its connection has had. So a new
//! connection gets all open deliveries again, and one whose host has moved gets none twice (4.4.0-1).

use std::sync::Arc;
use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_proto::v1::SettleKind;

use super::Common;
use super::queue::Keeper;
use super::session::MqttSession;
use crate::bodies::Lookup;
use crate::codec::{Header, PacketId, QoS, Reason, Reply, Step};
use crate::driver::Context;
use crate::link::{Ack, Address, Down, Signal, Terms};
use crate::message::Message;
use crate::records::{Flight, Kind, Lane};
use crate::report::Loss;
use crate::table::trim;
use crate::topic::GAPS;

/// The cost of the messages between a hub and one socket.
pub(crate) const WINDOW_BYTES: usize = 256 << 10;
/// The cost of the messages that wait for one client's acknowledgement.
const FLIGHT_BYTES_MAX: usize = 4 << 20;
const FULL_LINK_PAUSE: Duration = Duration::from_millis(20);
/// Full memory drops no notice. So further ones wait while a client has not acknowledged this many.
const NOTICES_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct Attachment {
    pub(super) address: Address,
    pub(super) terms: Terms,
    /// The last delivery that the connection has had.
    pub(super) received: u64,
    pub(super) unwritten_bytes: usize,
    /// Whether the last message was a notice. Constant losses must leave room for other messages.
    pub(super) has_noticed: bool,
}

impl MqttSession {
    /// Returns when to try again, if the link to the front is full.
    pub(super) fn send(&mut self, cx: &mut Context<'_>, hub: &mut Common) -> Option<Timestamp> {
        let mut to = self.attachment?;
        if to.has_full_link(cx) {
            return Some(cx.now.plus(FULL_LINK_PAUSE));
        }
        while to.unwritten_bytes < WINDOW_BYTES {
            let is_sent = match self.flights.back().is_some_and(|(flight, _)| flight.delivery > to.received) {
                true => self.resend(cx, hub, &mut to),
                false => self.send_next(cx, hub, &mut to),
            };
            if !is_sent {
                break;
            }
        }
        self.attachment = Some(to);
        self.values.trim();
        self.live.trim();
        trim(&mut self.flights);
        None
    }

    /// Whether the client can take a message of any QoS.
    pub(super) fn can_send(&self, cx: &mut Context<'_>) -> bool {
        let Some(to) = &self.attachment else { return false };
        to.unwritten_bytes < WINDOW_BYTES && self.has_flight_room(to) && !to.has_full_link(cx)
    }

    fn has_flight_room(&self, to: &Attachment) -> bool {
        self.flights.len() < to.terms.receive_max as usize && self.flight_bytes < FLIGHT_BYTES_MAX
    }

    /// Returns false when the client's window is full, or a body must come first.
    fn resend(&mut self, cx: &mut Context<'_>, hub: &mut Common, to: &mut Attachment) -> bool {
        let at = self.flights.partition_point(|(flight, _)| flight.delivery <= to.received);
        let Some((flight, slot)) = self.flights.get_mut(at) else { unreachable!("no flight is unsent") };
        if let Some(entry) = slot {
            if at >= to.terms.receive_max as usize {
                return false;
            }
            let loss = match hub.look_up(cx, entry) {
                Lookup::Here(message) if to.takes(&entry.header, &message) => {
                    to.publish(hub, &entry.header, message, Some(flight), true);
                    return true;
                }
                Lookup::Here(_) => Loss::TooLarge,
                Lookup::Lost => Loss::CopiesLost,
                Lookup::AtStore => {
                    self.fetch_bodies(cx, hub, to.received);
                    return false;
                }
            };
            self.flight_bytes -= hub.pool.cost(entry);
            slot.take().into_iter().for_each(|entry| self.drop_entry(cx, hub, entry, loss));
            return true;
        }
        if std::mem::take(&mut flight.is_shed) && !flight.is_released {
            self.lose(cx, hub, Loss::MemoryFull, 1);
            return true;
        }
        if flight.qos == QoS::ExactlyOnce {
            // The client may hold the packet id of a lost message, and would ignore the next message with it.
            flight.is_released = true;
            to.received = flight.delivery;
            hub.out.push((to.address, Down::Signal(Signal::Release(flight.delivery, flight.id))));
        } else {
            self.flights.remove(at);
        }
        hub.touch(self.key, Kind::Sent);
        true
    }

    /// Returns false when nothing can leave the queues.
    fn send_next(&mut self, cx: &mut Context<'_>, hub: &mut Common, to: &mut Attachment) -> bool {
        let has_room = self.has_flight_room(to);
        let has_turn = has_room && self.values.bytes == 0 && (!to.has_noticed || self.live.bytes == 0);
        if !self.losses.is_empty() && has_turn && self.open_notices(hub) < NOTICES_MAX {
            to.has_noticed = true;
            self.enqueue_notice(hub);
        }
        // Live messages wait for a lookup, because a retained value must not follow a newer message (4.6.0-5).
        let lane = if self.values.bytes > 0 || self.lookup.is_some() { Lane::Values } else { Lane::Live };
        let queue = if lane == Lane::Live { &self.live } else { &self.values };
        let Some(first) = queue.entries().front().filter(|entry| has_room || !entry.header.is_acknowledged()) else {
            return false;
        };
        let pooled = hub.pool.of(first);
        let is_returned = matches!(pooled.keeper, Keeper::Group(call) if !self.members.has(call));
        let is_expired = pooled.message.expires_ns.is_some_and(|at| at < cx.node.cluster_ns());
        let found = match (!is_returned && !is_expired).then(|| hub.look_up(cx, first)) {
            None => Err(None),
            Some(Lookup::Here(message)) if to.takes(&first.header, &message) => Ok(message),
            // A notice that is too large must not cause the next one.
            Some(Lookup::Here(message)) => Err((message.topic() != GAPS.as_bytes()).then_some(Loss::TooLarge)),
            Some(Lookup::Lost) => Err(Some(Loss::CopiesLost)),
            Some(Lookup::AtStore) => {
                self.fetch_bodies(cx, hub, to.received);
                return false;
            }
        };
        let Some(entry) = self.lane(lane).pop(&hub.pool) else { unreachable!("the lane had a first entry") };
        to.has_noticed &= lane == Lane::Values;
        if lane == Lane::Values {
            self.filters.prolong_wait(cx.now);
        }
        match found {
            Ok(message) if entry.header.is_acknowledged() => {
                let flight = self.next_flight(entry.header.qos);
                to.publish(hub, &entry.header, message, Some(&flight), false);
                self.flight_bytes += hub.pool.cost(&entry);
                self.flights.push_back((flight, Some(entry)));
                hub.touch(self.key, Kind::Sent);
            }
            Ok(message) => {
                to.publish(hub, &entry.header, message, None, false);
                self.release(hub, entry, SettleKind::Ack);
            }
            Err(Some(loss)) => self.drop_entry(cx, hub, entry, loss),
            Err(None) => self.release(hub, entry, SettleKind::Ack),
        }
        true
    }

    fn open_notices(&self, hub: &Common) -> usize {
        let entries = self.flights.iter().filter_map(|(_, entry)| entry.as_ref());
        entries.filter(|entry| hub.pool.of(entry).message.is_notice()).count()
    }

    /// Call this when a recovery has restored records that are older than the connection's last delivery.
    ///
    /// Nobody knows how many deliveries since then are open, so the connection ends. The client may keep their packet ids,
    /// so new deliveries skip them.
    pub(super) fn end_newer_connection(&mut self, hub: &mut Common, received: u64) {
        let steps = u64::from(self.id.0).saturating_add(received - self.delivery);
        self.id = PacketId(u16::try_from((steps - 1) % u64::from(u16::MAX) + 1).unwrap_or(u16::MAX));
        self.delivery = received;
        hub.touch(self.key, Kind::Sent);
        self.signal(hub, Signal::End(Reason::UNAVAILABLE));
    }

    fn next_flight(&mut self, qos: QoS) -> Flight {
        self.delivery += 1;
        let may_collide = self.flights.front().is_some_and(|(oldest, _)| self.delivery - oldest.delivery > 1 << 15);
        loop {
            self.id = PacketId(self.id.0.checked_add(1).unwrap_or(1));
            if !may_collide || self.flights.iter().all(|(flight, _)| flight.id != self.id) {
                return Flight { delivery: self.delivery, id: self.id, qos, is_released: false, is_shed: false };
            }
        }
    }

    fn enqueue_notice(&mut self, hub: &mut Common) {
        let Some(options) = [GAPS, "$broky/+", "$broky/#"].into_iter().find_map(|it| self.filters.options(it)) else {
            return;
        };
        for (loss, count) in std::mem::take(&mut self.losses) {
            let count = if loss == Loss::CopiesLost { "null".to_owned() } else { count.to_string() };
            let notice = Message::own(GAPS, &format!(r#"{{"reason":"{}","count":{count}}}"#, loss.name()));
            if let Some(header) = Header::merge(&notice, Lane::Values, [&options].into_iter()) {
                self.enqueue_value(hub, Arc::new(notice), header);
            }
        }
        hub.touch(self.key, Kind::Losses);
    }

    /// Returns the answer to the client.
    pub(super) fn handle_ack(&mut self, hub: &mut Common, ack: Ack) -> Option<Reply> {
        let goes_on = ack.step == Step::Rec && !ack.reason.is_error();
        let Some((at, (flight, entry))) = self.flights.iter_mut().enumerate().find(|(_, (it, _))| it.id == ack.id)
        else {
            return goes_on.then_some(Reply::Step(Step::Rel, ack.id, Reason::UNKNOWN_PACKET_ID));
        };
        if flight.delivery > ack.received {
            return None;
        }
        let is_in_order = match ack.step {
            Step::Ack => flight.qos == QoS::AtLeastOnce,
            Step::Rec => flight.qos == QoS::ExactlyOnce,
            Step::Comp => flight.is_released,
            Step::Rel => false,
        };
        if !is_in_order {
            self.signal(hub, Signal::End(Reason::PROTOCOL_ERROR));
            return None;
        }
        flight.is_released = true;
        if let Some(entry) = entry.take() {
            self.flight_bytes -= hub.pool.cost(&entry);
            self.release(hub, entry, SettleKind::Ack);
        }
        if !goes_on {
            self.flights.remove(at);
        }
        hub.touch(self.key, Kind::Sent);
        self.wake(hub);
        goes_on.then_some(Reply::Step(Step::Rel, ack.id, Reason::SUCCESS))
    }
}

impl Attachment {
    fn has_full_link(&self, cx: &mut Context<'_>) -> bool {
        self.address.link.is_some_and(|link| cx.out.links.is_full(link))
    }

    pub(super) fn takes(&self, header: &Header, message: &Message) -> bool {
        let Terms { packet_bytes_max: max, version, .. } = self.terms;
        max == u32::MAX || header.packet_bytes(message, version) <= max as usize
    }

    pub(super) fn publish(
        &mut self,
        hub: &mut Common,
        header: &Header,
        message: Arc<Message>,
        flight: Option<&Flight>,
        is_repeat: bool,
    ) {
        let (delivery, id) = flight.map_or((0, PacketId(0)), |flight| (flight.delivery, flight.id));
        self.received = self.received.max(delivery);
        self.unwritten_bytes += message.cost();
        hub.out.push((self.address, Down::Publish(delivery, Header { id, is_repeat, ..header.clone() }, message)));
    }
}
