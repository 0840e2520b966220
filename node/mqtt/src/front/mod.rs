//! The front: the connections of one worker, their producer, and the hub of their clean sessions.
//!
//! A connection outlives its socket until its pushes have their outcomes, and its host has stored its end.

mod attach;
mod connection;
mod input;

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use broky_records::Lead;
use bytes::Bytes;

use self::connection::Connection;
pub(crate) use self::connection::limit_expiry;
use crate::codec::{Connect, Fault, Reason};
use crate::driver::{Action, Context, Settings, Ticket, User};
use crate::hub::Hub;
use crate::link::{Down, Ending, LinkId, Seat};
use crate::producer::Producer;
use crate::records::HostId;
use crate::table::{Key, Table, Timers, earliest, stable_hash};
use crate::topic::may_publish;

/// The unanswered publishes of all connections of a worker.
const PUBLISH_BYTES_MAX: usize = 2 << 20;

/// Identifies a connection at its worker.
pub type ConnectionId = Key<'c'>;

/// The result of [`Broker::handle_bytes`](crate::Broker::handle_bytes).
#[derive(Clone, Copy, Debug)]
pub struct Input {
    /// The driver keeps the other bytes, and offers them again.
    pub taken_bytes: usize,
    /// Whether the driver must not read from the socket before the next [`Action::Wake`].
    pub is_blocked: bool,
}

/// The result of [`Broker::write`](crate::Broker::write).
#[derive(Debug)]
pub struct Output {
    /// These bytes follow the buffer.
    pub payload: Bytes,
    /// Whether the driver must call again when the socket has room.
    pub has_more: bool,
    /// Whether the driver must close the socket after the last bytes.
    pub is_ending: bool,
}

pub(crate) struct Front {
    /// In boxes, because the table has spare entries.
    connections: Table<'c', Box<Connection>>,
    pub(crate) common: Common,
}

/// The parts of a front that its connections use.
pub(crate) struct Common {
    pub(crate) hub: Hub,
    /// Whether the hub or the producer needs a turn.
    pub(crate) has_work: bool,
    /// Whether a write has made room in the window of a clean session.
    has_new_window: bool,
    pub(crate) publish_bytes: usize,
    producer: Producer<(ConnectionId, u64)>,
    timers: Timers<ConnectionId>,
    /// The leads that connections have found for their hosts. A map that changes none of them needs no visit of a connection.
    leads: Vec<(HostId, Option<Lead>)>,
    /// The connections that the next turn reviews.
    due: Vec<ConnectionId>,
    /// The connections that wait until `publish_bytes` falls.
    waiting: BTreeSet<ConnectionId>,
}

impl Front {
    pub(crate) fn new(settings: &Settings) -> Self {
        let common = Common {
            hub: Hub::new(None),
            has_work: false,
            has_new_window: false,
            publish_bytes: 0,
            producer: Producer::new(stable_hash(&("front", settings.me)), None, 0),
            timers: Timers::default(),
            leads: Vec::new(),
            due: Vec::new(),
            waiting: BTreeSet::new(),
        };
        Self { connections: Table::default(), common }
    }

    pub(crate) fn connect(
        &mut self,
        cx: &mut Context<'_>,
        connect: &Connect<'_>,
        user: Box<dyn User>,
        random: [u128; 2],
    ) -> ConnectionId {
        let id = self.connections.insert(|id| Box::new(Connection::new(cx, id, connect, user, random)));
        cx.out.stats.connections += 1;
        self.common.due.push(id);
        if let Some(will) = &connect.will {
            let connection = &mut self.connections[id];
            if !may_publish(&*connection.user, will.topic) {
                connection.note_denied(will.topic);
                if connection.drops_denied(will.topic) {
                    connection.forget_will();
                } else {
                    let fault = Reason::NOT_AUTHORIZED.because("the user may not publish to the topic of the will");
                    self.fail(cx, id, fault);
                }
            } else if will.payload.len() > cx.settings.packet_bytes_max {
                self.fail(cx, id, Reason::TOO_LARGE.because("the will is larger than --message-max"));
            }
        }
        id
    }

    pub(crate) fn handle_bytes(&mut self, cx: &mut Context<'_>, id: ConnectionId, bytes: &[u8]) -> Input {
        self.connections[id].handle_bytes(cx, &mut self.common, bytes)
    }

    pub(crate) fn write(&mut self, cx: &mut Context<'_>, id: ConnectionId, buffer: &mut Vec<u8>) -> Output {
        let output = self.connections[id].write(cx, &mut self.common, buffer);
        // With one window for each turn, a subscriber could not keep up with many publishers.
        if std::mem::take(&mut self.common.has_new_window) {
            self.common.hub.serve_sessions(cx);
            self.deliver(cx);
        }
        Output { has_more: self.has_output(id), ..output }
    }

    pub(crate) fn is_ending(&self, id: ConnectionId) -> bool {
        self.connections[id].ending.is_some()
    }

    pub(crate) fn has_output(&self, id: ConnectionId) -> bool {
        !self.connections[id].output.is_empty()
    }

    pub(crate) fn fail(&mut self, cx: &mut Context<'_>, id: ConnectionId, fault: Fault) {
        self.connections[id].fail(cx, &mut self.common, fault);
    }

    pub(crate) fn handle_delay(&mut self, id: ConnectionId, until: Timestamp) {
        self.connections[id].heard_at = until;
    }

    pub(crate) fn handle_socket_end(&mut self, cx: &mut Context<'_>, id: ConnectionId) {
        let connection = &mut self.connections[id];
        connection.end(cx, &mut self.common, Ending::default());
        connection.has_socket = false;
        connection.output.clear();
        cx.out.stats.connections -= 1;
        self.common.due.push(id);
    }

    pub(crate) fn handle_down(&mut self, cx: &mut Context<'_>, seat: Seat, down: Down) {
        let connection = self.connections.find(seat.connection);
        if let Some(connection) = connection.filter(|it| it.attachment.way().is_some_and(|way| way.seat == seat)) {
            connection.handle_down(cx, &mut self.common, down);
        }
    }

    pub(crate) fn handle_pushed(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        response: &Result<PushResponse, Refusal>,
    ) {
        let mut settled = self.common.producer.handle_pushed(cx, ticket, response).into_iter().peekable();
        while let Some(((id, serial), result)) = settled.next() {
            let connection = &mut self.connections[id];
            connection.pushes -= 1;
            connection.settle(cx, &mut self.common, serial, result);
            if settled.peek().is_none_or(|((next, _), _)| *next != id) {
                connection.unblock(cx);
                self.common.due.extend(connection.ending.map(|_| id));
            }
        }
    }

    pub(crate) fn handle_map(&mut self, cx: &mut Context<'_>) {
        let outdated = self.common.leads.extract_if(.., |(host, lead)| cx.lead_of(*host) != *lead);
        let moved: BTreeMap<_, _> = outdated.map(|(host, _)| (host, cx.lead_of(host))).collect();
        if moved.is_empty() {
            return;
        }
        for connection in self.connections.values_mut() {
            let Some(lead) = moved.get(&connection.host) else { continue };
            match connection.attachment.way() {
                Some(way) if Some(way.lead) == *lead => {}
                // A link that opens later still carries the attachment.
                Some(_) => connection.detach(cx, &mut self.common, true),
                None => connection.review_soon(cx, &mut self.common),
            }
        }
    }

    pub(crate) fn handle_link_end(&mut self, cx: &Context<'_>, link: LinkId, was_open: bool) {
        for connection in
            self.connections.values_mut().filter(|it| it.attachment.way().is_some_and(|way| way.link == link))
        {
            connection.detach(cx, &mut self.common, was_open);
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.common.has_work || !self.common.due.is_empty()
    }

    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        let worker = &mut self.common;
        worker.has_work = false;
        worker.due.extend(worker.timers.take_due(cx.now));
        for id in std::mem::take(&mut worker.due) {
            if self.connections.find(id).is_some_and(|connection| connection.review(cx, worker)) {
                let ended = self.connections.remove(id);
                worker.publish_bytes -= ended.publish_bytes;
                ended.unreleased.end(&mut worker.hub);
                worker.hub.common.fixed_bytes -= ended.aliases.values().map(|topic| topic.len()).sum::<usize>();
            }
        }
        worker.hub.turn(cx);
        self.deliver(cx);
        let worker = &mut self.common;
        worker.producer.turn(cx);
        if worker.publish_bytes < PUBLISH_BYTES_MAX {
            cx.out.actions.extend(std::mem::take(&mut worker.waiting).into_iter().map(Action::Wake));
        }
    }

    fn deliver(&mut self, cx: &mut Context<'_>) {
        for (address, down) in std::mem::take(&mut self.common.hub.common.out) {
            if let Some(connection) = self.connections.find(address.seat.connection) {
                connection.handle_down(cx, &mut self.common, down);
            }
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        let worker = &self.common;
        earliest([worker.timers.next(), worker.hub.next_timeout(), worker.producer.next_timeout()])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.connections.len() == 0
    }
}

impl Common {
    /// The lead of a host. When a map changes it, the front reviews the host's connections.
    fn watch_lead(&mut self, cx: &Context<'_>, host: HostId) -> Option<Lead> {
        let lead = cx.lead_of(host);
        if !self.leads.contains(&(host, lead)) {
            self.leads.push((host, lead));
        }
        lead
    }

    fn is_full(&self) -> bool {
        self.publish_bytes >= PUBLISH_BYTES_MAX
    }
}
