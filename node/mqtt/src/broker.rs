//! The MQTT broker of one worker: routes each input to the front or to a host.

use std::collections::BinaryHeap;
use std::time::Duration;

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
use crate::records::{HostId, HostVBuckets, Number};
use crate::report::{Note, Place, Remedy, Selection, SessionCursor, SessionReport, Stats};
use crate::room::{Allowance, Usage, fair_queue_bytes};
use crate::table::earliest;

const PACKET_BYTES_MAX: usize = 2 << 20;
/// A worker without connections and references closes its links after this time, because their pings keep nodes awake.
const LINKS_IDLE: Duration = Duration::from_secs(10);

/// The MQTT broker of one worker.
///
/// After each call, the driver carries out [`Broker::actions`]. It calls [`Broker::turn`] at [`Broker::next_timeout`], and when
/// the broker [has work](Broker::has_work). It first passes all other inputs that are ready, so that they share one batch.
pub struct Broker {
    settings: Settings,
    out: Outbox,
    parts: Parts,
    close_links_at: Option<Timestamp>,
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
        let mut out = Outbox::default();
        out.vbuckets = HostVBuckets::new(settings.vbuckets);
        Self { settings, out, parts, close_links_at: None }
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
            // The last turn may be long ago.
            cx.out.fair_queue_bytes = fair_queue_bytes(node.shard().tightest_room());
            parts.hub(ticket.host).into_iter().for_each(|it| it.handle_delivery(cx, ticket, frame))
        });
    }

    /// A `ConsumeResponse` with its gRPC prefix, or the end of its call.
    pub fn handle_response(&mut self, node: &dyn Node, ticket: Ticket, frame: &Result<Bytes, Refusal>) {
        self.input(node, |parts, cx| {
            if ticket.session.is_none() {
                return cx.act(Action::EndCall(ticket));
            }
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
        let Some(items) =
            self.out.links.is_open(link).and_then(|_| decode_frame(node.now(), frame, &mut self.out.cache))
        else {
            return self.handle_link_end(node, link);
        };
        self.input(node, |parts, cx| {
            for item in items {
                match item {
                    Item::Greeting => cx.out.handle_greeting(link),
                    Item::Up(host, seat, up) => parts.hosts.handle_up(cx, host, Address { link: Some(link), seat }, up),
                    Item::Down(seat, down) => parts.front.handle_down(cx, seat, down),
                    Item::ToStore(channel, request) => parts.hosts.handle_to_store(cx, link, channel, request),
                    Item::ToHolder(channel, answer) => parts.hosts.handle_to_holder(cx, link, channel, answer),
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

    /// The node has reloaded its access file.
    pub fn handle_users(&mut self, node: &dyn Node) {
        self.input(node, |parts, cx| parts.hosts.handle_users(cx));
    }

    /// Disconnects or deletes the selected sessions of this worker's hosts, also clean ones. Returns their number.
    pub fn end_sessions(&mut self, node: &dyn Node, selection: &Selection, remedy: Remedy) -> usize {
        self.parts.front.common.has_work = true;
        self.with(node, |parts, cx| parts.hosts.end_sessions(cx, selection, remedy))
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
            cx.out.cache.turn(cx.now);
            let is_review_due = parts.allowance.next_at.is_some_and(|at| at <= cx.now);
            let excess_bytes = parts.allowance.review(cx, parts.usage(), parts.front.common.hub.common.fixed_bytes);
            if excess_bytes > 0 {
                parts.shed(cx, excess_bytes);
            }
            if is_review_due && parts.usage().queue_bytes > cx.out.fair_queue_bytes {
                parts.shorten_long_queues(cx);
            }
        });
        self.close_idle_links(node);
    }

    fn close_idle_links(&mut self, node: &dyn Node) {
        if self.has_connections() || self.out.links.dialled().next().is_none() {
            self.close_links_at = None;
            return;
        }
        let now = node.now();
        if self.close_links_at.take_if(|at| *at <= now).is_some() && self.stats().body_references == 0 {
            let dialled: Vec<_> = self.out.links.dialled().collect();
            return dialled.into_iter().for_each(|(_, link)| self.handle_link_end(node, link));
        }
        self.close_links_at.get_or_insert(now.plus(LINKS_IDLE));
    }

    /// `None` for a broker without clients.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        let Parts { front, hosts, allowance } = &self.parts;
        earliest([
            front.next_timeout(),
            hosts.next_timeout(),
            allowance.next_at,
            self.out.cache.clear_at,
            self.close_links_at,
        ])
    }

    /// Whether a connection is open, or still has pushes or requests without an answer.
    #[must_use]
    pub fn has_connections(&self) -> bool {
        !self.parts.front.is_empty()
    }

    /// The counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let heap_bytes = self.parts.usage().heap_bytes() + self.out.cache.bytes;
        let mut stats = Stats { heap_bytes, ..self.out.stats };
        self.parts.hosts.running().for_each(|host| stats += host.stats());
        stats
    }

    /// The counters of events, without the sizes for which [`Broker::stats`] visits all hosts.
    #[must_use]
    pub fn counters(&self) -> Stats {
        self.out.stats
    }

    /// The counters for [`Figures`](crate::Figures). Unlike [`Broker::stats`], this visits no host.
    #[must_use]
    pub fn traffic(&self) -> [u64; 3] {
        let Stats { connections, received_messages, sent_messages, .. } = self.out.stats;
        [connections as u64, received_messages, sent_messages]
    }

    /// The selected clean sessions of this worker's connections, and persistent sessions of its hosts.
    #[must_use]
    pub fn sessions(&self, cluster_ns: i64, selection: &Selection) -> Vec<SessionReport> {
        self.sessions_from(SessionCursor::default(), cluster_ns, selection).filter_map(|(_, report)| report).collect()
    }

    /// Like [`Broker::sessions`], for a caller that works in steps. Yields each place from `first` on, with a report if it has a
    /// selected session.
    pub fn sessions_from(
        &self,
        first: SessionCursor,
        cluster_ns: i64,
        selection: &Selection,
    ) -> impl Iterator<Item = (SessionCursor, Option<SessionReport>)> {
        let (index, first_host, first_number) = match first.0 {
            Place::Clean { index } => (Some(index), None, Number::default()),
            Place::Persistent(host, number) => (None, Some(host), number),
        };
        let clean = index.into_iter().flat_map(|index| self.parts.front.common.hub.reports(index, selection));
        let hosts = self.parts.hosts.running_with_ids().filter(move |(id, _)| Some(*id) >= first_host);
        let persistent = hosts.flat_map(move |(id, host)| {
            let first = if Some(id) == first_host { first_number } else { Number::default() };
            let reports = host.reports(first, &self.settings, cluster_ns, selection);
            reports.map(move |(number, report)| (SessionCursor(Place::Persistent(id, number)), report))
        });
        clean.map(|(index, report)| (SessionCursor(Place::Clean { index }), report)).chain(persistent)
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
        self.hosts.running().map(|host| &host.hub).chain([&self.front.common.hub])
    }

    fn usage(&self) -> Usage {
        Usage::of(&self.front.common.hub, self.front.common.publish_bytes).plus(self.hosts.usage)
    }

    /// A queue that gets no new message must give way too.
    fn shorten_long_queues(&mut self, cx: &mut Context<'_>) {
        self.front.common.has_work = true;
        for host in HostId::all().map(Some).chain([None]) {
            self.hub(host).into_iter().for_each(|hub| hub.shorten_long_queues(cx));
        }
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
            longest.extend(hub.shed(cx, key).map(|bytes| (bytes, host, key)));
            excess_bytes = excess_bytes.saturating_sub(before - hub.queue_bytes());
        }
    }
}
