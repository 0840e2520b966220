//! The MQTT broker of one worker: routes each input to the front or to a host.

use std::collections::BinaryHeap;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use bytes::Bytes;

use crate::codec::{Connect, Fault};
use crate::driver::{Action, Context, Node, Outbox, Settings, Ticket, User};
use crate::front::{ConnectionId, Front, Input, Output};
use crate::host::Hosts;
use crate::hub::Hub;
use crate::link::{Address, Item, LinkId, decode_frame};
use crate::records::HostId;
use crate::report::{Note, SessionReport, Stats};
use crate::room::{Allowance, Usage};
use crate::table::earliest;

const PACKET_BYTES_MAX: usize = 2 << 20;

/// The MQTT broker of one worker.
///
/// After each call, the driver carries out [`Broker::actions`]. It calls [`Broker::turn`] at [`Broker::next_timeout`], and when
/// the broker [has work](Broker::has_work). It first passes all other inputs that are ready, so that they share one batch.
pub struct Broker {
    settings: Settings,
    out: Outbox,
    parts: Parts,
}

struct Parts {
    front: Front,
    hosts: Hosts,
    allowance: Allowance,
}

impl Broker {
    /// Creates a broker. Its first input must be [`Broker::handle_map`].
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let parts = Parts { front: Front::new(&settings), hosts: Hosts::default(), allowance: Allowance::default() };
        let settings = Settings { packet_bytes_max: settings.packet_bytes_max.min(PACKET_BYTES_MAX), ..settings };
        Self { settings, out: Outbox::default(), parts }
    }

    /// The actions that the driver has not taken out yet, in order.
    pub fn actions(&mut self) -> &mut Vec<Action> {
        &mut self.out.actions
    }

    /// Begins a connection of an identified user. Others must not be able to guess `random`. The id stays valid until
    /// [`Broker::handle_socket_end`].
    pub fn connect(
        &mut self,
        node: &dyn Node,
        connect: &Connect<'_>,
        user: Box<dyn User>,
        random: [u128; 2],
    ) -> ConnectionId {
        self.with(node, |parts, cx| parts.front.connect(cx, connect, user, random))
    }

    /// Counts and logs a connection that the driver has refused before [`Broker::connect`].
    pub fn note_refused(&mut self, client: String, fault: Fault) {
        self.out.stats.faults += 1;
        self.out.actions.push(Action::Note(Note::Closed(client, fault)));
    }

    /// Takes packets from the unread bytes of a connection.
    pub fn handle_bytes(&mut self, node: &dyn Node, id: ConnectionId, bytes: &[u8]) -> Input {
        self.with(node, |parts, cx| parts.front.handle_bytes(cx, id, bytes))
    }

    /// Appends the next packets of a connection to an empty buffer. Call this only when the socket has taken the last ones.
    pub fn write(&mut self, node: &dyn Node, id: ConnectionId, buffer: &mut Vec<u8>) -> Output {
        self.with(node, |parts, cx| parts.front.write(cx, id, buffer))
    }

    /// Whether [`Broker::write`] has packets.
    #[must_use]
    pub fn has_output(&self, id: ConnectionId) -> bool {
        self.parts.front.has_output(id)
    }

    /// Whether the connection takes no more packets. The driver closes it soon, also if the client reads nothing.
    #[must_use]
    pub fn is_ending(&self, id: ConnectionId) -> bool {
        self.parts.front.is_ending(id)
    }

    /// Ends a connection for a cause that only the driver knows.
    pub fn fail(&mut self, node: &dyn Node, id: ConnectionId, fault: Fault) {
        self.with(node, |parts, cx| parts.front.fail(cx, id, fault));
    }

    /// The driver does not read a connection until this time, so its keep-alive begins then.
    pub fn handle_delay(&mut self, id: ConnectionId, until: Timestamp) {
        self.parts.front.handle_delay(id, until);
    }

    /// The socket of a connection is closed. Call this exactly once.
    pub fn handle_socket_end(&mut self, node: &dyn Node, id: ConnectionId) {
        self.with(node, |parts, cx| parts.front.handle_socket_end(cx, id));
    }

    /// The worker's shard has applied a new cluster map.
    pub fn handle_map(&mut self, node: &dyn Node) {
        let dead: Vec<_> = self.out.links.dialled().filter(|(place, _)| !node.is_alive(place.member)).collect();
        dead.into_iter().for_each(|(_, link)| self.handle_link_end(node, link));
        self.input(node, |parts, cx| {
            parts.hosts.handle_map(cx);
            parts.front.handle_map(cx);
        });
    }

    /// The outcome of a [`broky_records::Action::Push`].
    pub fn handle_pushed(&mut self, node: &dyn Node, ticket: Ticket, response: &Result<PushResponse, Refusal>) {
        self.input(node, |parts, cx| match ticket.host {
            None => parts.front.handle_pushed(cx, ticket, response),
            Some(id) => parts.hosts.find(id).into_iter().for_each(|host| host.handle_pushed(cx, ticket, response)),
        });
    }

    /// A `Delivery` with its gRPC prefix, or the end of its subscription.
    pub fn handle_delivery(&mut self, node: &dyn Node, ticket: Ticket, frame: &Result<Bytes, Refusal>) {
        self.input(node, |parts, cx| {
            parts.hub(ticket.host).into_iter().for_each(|it| it.handle_delivery(cx, ticket, frame))
        });
    }

    /// A `ConsumeResponse` with its gRPC prefix, or the end of its call.
    pub fn handle_response(&mut self, node: &dyn Node, ticket: Ticket, frame: &Result<Bytes, Refusal>) {
        self.input(node, |parts, cx| {
            parts.hub(ticket.host).into_iter().for_each(|it| it.handle_response(cx, ticket, frame))
        });
    }

    /// Begins this end of a link that a worker has dialled.
    pub fn accept_link(&mut self) -> LinkId {
        self.out.accept_link()
    }

    /// The next frame for the other end of a link. It has a gRPC prefix, and less than 4 MiB.
    pub fn next_frame(&mut self, link: LinkId) -> Option<Bytes> {
        self.out.links.next_frame(link)
    }

    /// A frame from the other end of a link. An invalid one ends the link.
    pub fn handle_frame(&mut self, node: &dyn Node, link: LinkId, frame: &[u8]) {
        let Some(items) = self.out.links.is_open(link).and_then(|_| decode_frame(frame)) else {
            return self.handle_link_end(node, link);
        };
        self.input(node, |parts, cx| {
            for item in items {
                match item {
                    Item::Greeting => cx.out.handle_greeting(link),
                    Item::Up(host, seat, up) => parts.hosts.handle_up(cx, host, Address { link: Some(link), seat }, up),
                    Item::Down(seat, down) => parts.front.handle_down(cx, seat, down),
                }
            }
        });
    }

    /// A link has ended, or could not be opened. A repeated call has no effect.
    pub fn handle_link_end(&mut self, node: &dyn Node, link: LinkId) {
        let Some(was_open) = self.out.links.is_open(link) else { return };
        self.out.links.remove(link);
        self.out.actions.push(Action::EndLink(link));
        self.input(node, |parts, cx| {
            parts.front.handle_link_end(cx, link, was_open);
            parts.hosts.handle_link_end(cx, link);
        });
    }

    /// Whether an input has left work for [`Broker::turn`].
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.parts.front.has_work()
    }

    /// Fires the timers, and sends the messages, pushes and records that have gathered.
    pub fn turn(&mut self, node: &dyn Node) {
        self.with(node, |parts, cx| {
            parts.front.turn(cx);
            parts.hosts.turn(cx);
            let excess_bytes = parts.allowance.review(cx, parts.usage());
            if excess_bytes > 0 {
                parts.shed(cx, excess_bytes);
            }
        });
    }

    /// `None` for a broker without clients.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        earliest([self.parts.front.next_timeout(), self.parts.hosts.next_timeout(), self.parts.allowance.next_at])
    }

    /// Whether a connection is open, or still has pushes or requests without an answer.
    #[must_use]
    pub fn has_connections(&self) -> bool {
        !self.parts.front.is_empty()
    }

    /// The counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let persistent_sessions = self.parts.hosts.hubs().map(|hub| hub.queues().len()).sum();
        Stats { persistent_sessions, heap_bytes: self.parts.usage().total(), ..self.out.stats }
    }

    /// The clean sessions of this worker's connections, and the persistent sessions of its hosts.
    pub fn sessions(&self) -> impl Iterator<Item = SessionReport> {
        self.parts.hubs().flat_map(Hub::reports)
    }

    /// Visits every queued message.
    ///
    /// # Panics
    /// The counts of a hub contradict its queues.
    pub fn check_invariants(&self) {
        self.parts.hubs().for_each(Hub::check_invariants);
    }

    /// An input that always needs a turn.
    fn input(&mut self, node: &dyn Node, step: impl FnOnce(&mut Parts, &mut Context<'_>)) {
        self.parts.front.common.has_work = true;
        self.with(node, step);
    }

    fn with<T>(&mut self, node: &dyn Node, step: impl FnOnce(&mut Parts, &mut Context<'_>) -> T) -> T {
        step(&mut self.parts, &mut Context { node, now: node.now(), settings: &self.settings, out: &mut self.out })
    }
}

impl Parts {
    fn hub(&mut self, host: Option<HostId>) -> Option<&mut Hub> {
        match host {
            None => Some(&mut self.front.common.hub),
            Some(id) => self.hosts.find(id).map(|host| &mut host.hub),
        }
    }

    fn hubs(&self) -> impl Iterator<Item = &Hub> {
        self.hosts.hubs().chain([&self.front.common.hub])
    }

    fn usage(&self) -> Usage {
        Usage::of(&self.front.common.hub, self.front.common.publish_bytes).plus(self.hosts.usage)
    }

    /// Drops spare messages, and then the oldest ones of the longest queues.
    fn shed(&mut self, cx: &mut Context<'_>, mut excess_bytes: usize) {
        self.front.common.has_work = true;
        for host in HostId::all().map(Some).chain([None]) {
            let Some(hub) = self.hub(host) else { continue };
            let before = hub.queue_bytes();
            hub.drop_spare(cx);
            excess_bytes = excess_bytes.saturating_sub(before - hub.queue_bytes());
        }
        let queues = self.hubs().flat_map(|hub| hub.queues().map(|(bytes, key)| (bytes, hub.common.changes.host, key)));
        let mut longest: BinaryHeap<_> = queues.filter(|(bytes, ..)| *bytes > 0).collect();
        while excess_bytes > 0
            && let Some((1.., host, key)) = longest.pop()
            && let Some(hub) = self.hub(host)
        {
            let before = hub.queue_bytes();
            longest.push((hub.shed(cx, key), host, key));
            excess_bytes = excess_bytes.saturating_sub(before - hub.queue_bytes());
        }
    }
}
