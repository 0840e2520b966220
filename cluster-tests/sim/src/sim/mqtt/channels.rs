//! Carries the sockets, links and calls of the brokers over simulated connections. These always have room.

use broky_group::{GroupName, vbucket_of};
use broky_mqtt::codec::decode_connect;
use broky_mqtt::{ConnectionId, LinkId, Ticket};
use broky_proto::error::Refusal;
use broky_proto::id::Member;
use broky_proto::v1::ErrorCode;
use broky_records::WorkerAddress;
use bytes::Bytes;

use super::node::{Reader, rights_of};
use crate::mqtt::SocketId;
use crate::sim::groups::Call;
use crate::sim::inbox::{Sender, ToWorker};
use crate::sim::streams::{Item, Kind, Party, Side, StreamId};
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

#[derive(Clone, Copy, Debug)]
pub(in crate::sim) enum Channel {
    Socket(SocketId),
    /// From a front to the hosts of a worker of this process.
    Link(Member),
    /// From a hub to the coordinator of a shared subscription.
    Call(Ticket),
}

#[derive(Default)]
pub(super) struct Socket {
    /// `None` until the CONNECT is complete.
    pub(super) connection: Option<ConnectionId>,
    unread: Vec<u8>,
    is_blocked: bool,
}

impl World {
    pub(super) fn dial_host(&mut self, at: WorkerId, link: LinkId, WorkerAddress { member, worker }: WorkerAddress) {
        let Some(node) = self.node_of(member) else {
            return self.tell_broker(at, |broker, node| broker.handle_link_end(node, link));
        };
        let id = self.dial(Kind::Mqtt(Channel::Link(member)), Party::Worker(at), WorkerId { node, shard: worker });
        self.driver(at).links.insert(link, (id, Side::Dialler));
    }

    pub(super) fn dial_coordinator(&mut self, at: WorkerId, ticket: Ticket, group: &str) {
        let vbucket = vbucket_of(&GroupName::new(group).unwrap(), self.vbuckets);
        let leader = self.worker(at).map.vbucket(vbucket).and_then(|it| self.node_of(it.leader?));
        let to = WorkerId { node: leader.unwrap_or(at.node), shard: vbucket.0 % self.shards() };
        let id = self.dial(Kind::Mqtt(Channel::Call(ticket)), Party::Worker(at), to);
        self.driver(at).calls.insert(ticket, id);
    }

    pub(in crate::sim) fn takes_channel(&self, at: WorkerId, channel: Channel) -> bool {
        let Some(process) = &self.nodes[at.node].process else { return false };
        let has_broker = process.workers.get(usize::from(at.shard)).is_some_and(|worker| worker.mqtt.is_some());
        has_broker && !matches!(channel, Channel::Link(member) if member != process.member)
    }

    pub(in crate::sim) fn accept_channel(&mut self, at: WorkerId, id: StreamId, channel: Channel) {
        match channel {
            Channel::Socket(_) => drop(self.driver(at).sockets.insert(id, Socket::default())),
            Channel::Link(_) => {
                let link = self.tell_broker(at, |broker, _| broker.accept_link());
                self.driver(at).links.insert(link, (id, Side::Listener));
            }
            Channel::Call(_) => {}
        }
    }

    /// Handles a frame at one end of a channel. A frame of `None` ends the channel.
    pub(in crate::sim) fn take_from_channel(
        &mut self,
        at: Option<WorkerId>,
        (id, side): (StreamId, Side),
        channel: Channel,
        frame: Option<Bytes>,
    ) {
        match (channel, at.filter(|at| self.worker(*at).mqtt.is_some())) {
            (Channel::Socket(socket), _) if side == Side::Dialler => self.tell_fleet(|fleet, now| match frame {
                Some(bytes) => fleet.handle_bytes(now, socket, &bytes),
                None => fleet.handle_end(now, socket),
            }),
            (_, None) => {}
            (Channel::Socket(_), Some(at)) => self.take_from_socket(at, id, frame),
            (Channel::Link(_), Some(at)) => {
                let Some((&link, _)) = self.driver(at).links.iter().find(|(_, end)| **end == (id, side)) else {
                    return;
                };
                self.tell_broker(at, |broker, node| match frame {
                    Some(frame) => broker.handle_frame(node, link, &frame),
                    None => broker.handle_link_end(node, link),
                });
            }
            (Channel::Call(_), Some(at)) if side == Side::Listener => {
                self.post(Sender::Worker(at.shard), at, ToWorker::Call(Call::Request { stream: id, frame }));
            }
            (Channel::Call(ticket), Some(at)) => {
                let frame = frame.ok_or_else(|| Refusal::new(ErrorCode::NotLeader, "the call has ended"));
                self.tell_broker(at, |broker, node| broker.handle_response(node, ticket, &frame));
            }
        }
    }

    fn take_from_socket(&mut self, at: WorkerId, id: StreamId, bytes: Option<Bytes>) {
        let sockets = &mut self.driver(at).sockets;
        if let Some(bytes) = bytes {
            let socket = sockets.get_mut(&id).unwrap();
            socket.unread.extend_from_slice(&bytes);
            if !socket.is_blocked {
                self.read_socket(at, id);
            }
        } else if let Some(connection) = sockets.remove(&id).and_then(|socket| socket.connection) {
            self.tell_broker(at, |broker, node| broker.handle_socket_end(node, connection));
        }
    }

    fn read_socket(&mut self, at: WorkerId, id: StreamId) {
        let mut socket = self.driver(at).sockets.remove(&id).unwrap();
        self.tell_broker(at, |broker, node| {
            if socket.connection.is_none()
                && let Some((connect, bytes)) = decode_connect(&socket.unread).unwrap()
            {
                let user = Box::new(Reader(node.user(&rights_of(connect.user_name))));
                socket.connection = Some(broker.connect(node, &connect, user, [id.0.into(); 2]));
                socket.unread.drain(..bytes);
            }
            if let Some(connection) = socket.connection {
                let input = broker.handle_bytes(node, connection, &socket.unread);
                socket.unread.drain(..input.taken_bytes);
                socket.is_blocked = input.is_blocked;
            }
        });
        self.driver(at).sockets.insert(id, socket);
    }

    pub(super) fn wake_socket(&mut self, at: WorkerId, connection: ConnectionId) {
        let mut sockets = self.driver(at).sockets.iter();
        let Some((&id, _)) = sockets.find(|(_, socket)| socket.connection == Some(connection)) else { return };
        self.read_socket(at, id);
        loop {
            let mut buffer = Vec::new();
            let output = self.tell_broker(at, |broker, node| broker.write(node, connection, &mut buffer));
            for bytes in [buffer.into(), output.payload].into_iter().filter(|bytes| !bytes.is_empty()) {
                self.send(id, Side::Dialler, Item::Frame(bytes));
            }
            match (output.has_more, output.is_ending) {
                (true, _) => {}
                (false, true) => return self.close(id, Side::Listener, false),
                (false, false) => return,
            }
        }
    }
}
