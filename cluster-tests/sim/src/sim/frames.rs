//! Passes each arriving frame to its receiver: a shard, a router or a client. Sends readers the frames that are ready.

use std::time::Duration;

use broky_delivery::Poll;
use broky_proto::frame;
use broky_proto::relay::{decode_to_owner, decode_to_relay};
use broky_proto::replicate::{decode_to_follower, decode_to_leader};
use broky_shard::{Frame, InboundId};
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;

use super::streams::{Item, Kind, Side, StreamId};
use super::worker::WorkerId;
use super::world::{Event, World};

/// A frame's bytes, as sent over the wire.
pub(super) fn joined(frame: &Frame) -> Bytes {
    if frame.body.is_empty() {
        return frame.head.clone();
    }
    let mut bytes = BytesMut::with_capacity(frame.head.len() + frame.body.len());
    bytes.put_slice(&frame.head);
    bytes.put_slice(&frame.body);
    bytes.freeze()
}

/// The message in a frame, without the length prefix of gRPC.
pub(super) fn deframed(bytes: Bytes) -> Bytes {
    let mut deframer = frame::Deframer::new(usize::MAX);
    deframer.push(bytes);
    deframer.next_message().unwrap().unwrap()
}

impl World {
    /// Handles a frame that arrived at one side of a connection.
    pub(super) fn take(&mut self, id: StreamId, side: Side, bytes: Bytes) {
        let stream = self.streams.get(id).unwrap();
        let (kind, place) = (stream.kind.clone(), stream.end(side).worker);
        if let Kind::Mqtt(channel) = kind {
            return self.take_from_channel(place, (id, side), channel, Some(bytes));
        }
        let Some(at) = place else {
            match kind {
                Kind::Push { producer } => self.take_response(producer, id, bytes),
                Kind::Subscribe { reader, .. } => self.take_delivery(reader, id, bytes),
                Kind::Consume { member } => self.take_consumed(member, id, bytes),
                _ => {}
            }
            return;
        };
        let message = deframed(bytes);
        let is_sound = match (kind, side) {
            (Kind::Replicate { inbound, .. }, Side::Listener) => self.take_block(at, inbound, message),
            (Kind::Replicate { session, .. }, Side::Dialler) => {
                let frame = decode_to_leader(message).unwrap();
                self.act(at, |shard, out, now| shard.handle_to_leader(now, session, frame, out)).is_ok()
            }
            (Kind::Forward { .. }, Side::Listener) => {
                self.drive(at, |core, node, out| core.handle_forwarded(node, message, id, out)).is_ok()
            }
            (Kind::Forward { .. }, Side::Dialler) => {
                self.drive(at, |core, node, out| core.handle_forward_outcome(node, message, out)).unwrap();
                true
            }
            (Kind::Relay { relay: Some(relay), .. }, Side::Listener) => {
                let frame = decode_to_owner(message).unwrap();
                // Schedule a poll of the relay, in case it is new. The shard wakes a relay for new messages only after
                // a poll of that relay has returned nothing. Without a first poll, a new relay would never be woken.
                self.schedule.after(Duration::ZERO, Event::Pump(id));
                self.act(at, |shard, out, _| shard.handle_to_upstream(relay, frame, out)).is_ok()
            }
            (Kind::Relay { upstream, .. }, Side::Dialler) => {
                let frame = decode_to_relay(message).unwrap();
                self.send(id, Side::Listener, Item::Room);
                self.checks.coverage.relayed += 1;
                self.act(at, |shard, out, _| shard.handle_to_relay(upstream, frame, out)).is_ok()
            }
            (Kind::History { name, .. }, Side::Dialler) => {
                self.send(id, Side::Listener, Item::Room);
                self.act(at, |shard, out, _| shard.handle_history(name, message, out));
                true
            }
            (Kind::Push { .. }, Side::Listener) => self.take_push(at, id, message),
            (Kind::Consume { member }, Side::Listener) => {
                self.pass_to_coordinator(at, member, id, Some(message));
                true
            }
            (Kind::Relay { .. } | Kind::History { .. } | Kind::Subscribe { .. }, _) => true,
            (Kind::Push { .. } | Kind::Consume { .. } | Kind::Mqtt(_), _) => true,
        };
        if !is_sound {
            self.close(id, side, false);
        }
    }

    /// Passes a replication frame from a leader to the follower `at`. Returns false if the follower rejects the
    /// frame, and the caller then closes the connection. A rejection does not fail the run: a former leader keeps
    /// sending frames until it learns of the leader change.
    fn take_block(&mut self, at: WorkerId, inbound: InboundId, message: Bytes) -> bool {
        let frame = decode_to_follower(message).unwrap();
        self.act(at, |shard, out, now| shard.handle_to_follower(now, inbound, frame, out)).is_ok()
    }

    /// Simulates flow control: the side that opened the connection has read a frame, so the other side can send one
    /// more. A subscriber with a credit also returns the credit of that frame.
    pub(super) fn make_room(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(id) else { return };
        stream.unread = stream.unread.saturating_sub(1);
        let at = stream.end(Side::Listener).worker;
        if let (Some(credit), Kind::Subscribe { subscription: Some(read), .. }, Some(at)) =
            (&mut stream.credit, &stream.kind, at)
        {
            // After the faults, the subscriber must catch up in time, so its credit becomes large.
            let messages =
                credit.unread.pop_front().unwrap_or_default() + if self.nemesis.is_calm { 1 << 20 } else { 0 };
            let read = *read;
            credit.left += messages;
            self.worker_mut(at).core.shard.add_credit(read, messages);
        }
        self.pump(id);
    }

    /// Handles a subscriber's request for its cursors.
    pub(super) fn ask_cursors(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(id) else { return };
        if let (&Kind::Subscribe { subscription: Some(read), .. }, Some(at)) =
            (&stream.kind, stream.end(Side::Listener).worker)
        {
            self.act(at, |shard, out, _| shard.ask_cursors(read, out));
        }
    }

    /// Sends all frames that are ready to the dialler, the side that opened the connection. Stops when the dialler has
    /// as many unread frames as the window allows.
    pub(super) fn pump(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(id) else { return };
        let end = stream.end(Side::Listener);
        let Some(at) = end.worker else { return };
        if !end.is_open || end.life != self.nodes[at.node].life || self.nodes[at.node].process.is_none() {
            return;
        }
        if self.is_held_up(at) {
            return self.nodes[at.node].deferred.push(Event::Pump(id));
        }
        loop {
            let stream = self.streams.get_mut(id).unwrap();
            if stream.unread >= self.options.window {
                return;
            }
            let frame = match stream.kind {
                Kind::Relay { relay: Some(relay), .. } => match self.worker_mut(at).core.shard.poll_relay(relay) {
                    Some(frame) => joined(&frame),
                    None => return,
                },
                Kind::History { subscription: Some(read), .. } | Kind::Subscribe { subscription: Some(read), .. } => {
                    match self.poll_subscription(at, read) {
                        Poll::Frame(frame) => frame,
                        Poll::Pending => return,
                        Poll::Yield => return self.schedule.after(Duration::ZERO, Event::Pump(id)),
                        Poll::Done => {
                            self.send(id, Side::Dialler, Item::Done);
                            return self.close(id, Side::Listener, false);
                        }
                        Poll::Ended(refusal) => {
                            self.say(|| format!("{id:?} ended: {refusal:?}"));
                            return self.close(id, Side::Listener, false);
                        }
                    }
                }
                _ => return,
            };
            let stream = self.streams.get_mut(id).unwrap();
            stream.unread += 1;
            if let Some(credit) = &mut stream.credit {
                let messages =
                    broky_proto::v1::Delivery::decode(&frame[frame::PREFIX_LEN..]).unwrap().messages.len() as u64;
                assert!(messages <= credit.left, "{id:?} gets {messages} messages with a credit of {}", credit.left);
                credit.left -= messages;
                credit.unread.push_back(messages);
            }
            self.send(id, Side::Dialler, Item::Frame(frame));
        }
    }
}
