//! Simulated connections: how they open, carry data and close, and which links the nodes keep open. The *dialler* opens
//! a connection, and the *listener* accepts it. [`super::frames`] handles the frames that arrive.

use std::collections::btree_map::Entry;
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::relay::decode_history;
use broky_proto::time::Timestamp;
use broky_proto::v1::Open;
use broky_replication::link::Path;
use broky_shard::{HistoryId, InboundId, SessionId, UpstreamId};
use prost::Message as _;

use super::blocks::Passages;
use super::frames::deframed;
use super::network::Place;
use super::streams::{Credit, End, Item, Kind, Party, Side, StreamId};
use super::worker::{Link, Purpose, Timer, WorkerId};
use super::world::{Event, World};

/// Time limit for a listener to answer a new connection.
const DIAL_TIMEOUT: Duration = Duration::from_millis(800);
/// During a network partition, the side that opened a connection closes it after this time.
const DIALLER_PATIENCE: Duration = Duration::from_secs(3);
/// During a network partition, the side that accepted a connection closes it after this time.
const LISTENER_PATIENCE: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A node can fetch past messages from another node's log for a subscriber. The node pauses this fetch while this many
/// deliveries wait for the subscriber.
const BACKLOG_MAX: usize = 2;
/// When the receiver of a connection has no room for the next item, the simulator tries to deliver the item again after
/// this time.
const ROOM: Duration = Duration::from_millis(10);
/// A frame crosses a narrow link in parts of this size.
const PART_BYTES: usize = 8 << 10;

impl World {
    /// Opens a connection. The connection is usable when the listener has accepted it.
    pub(super) fn dial(&mut self, kind: Kind, from: Party, to: WorkerId) -> StreamId {
        let to = Party::Worker(to);
        let lives = (self.life_of(from.place()), self.life_of(to.place()));
        let id = self.streams.open(kind, (from, lives.0), (to, lives.1));
        self.send(id, Side::Listener, Item::Hello);
        self.schedule.after(DIAL_TIMEOUT, Event::DialTimeout(id));
        id
    }

    /// Sends an item to one side of a connection.
    pub(super) fn send(&mut self, id: StreamId, to: Side, item: Item) {
        let now = self.now();
        let Some(stream) = self.streams.get_mut(id) else { return };
        let way = stream.way_to(to);
        let delay = self.network.delay(way.0, way.1);
        let mut put = |leaves: Timestamp, item| {
            let at = stream.end_mut(to).put(leaves.plus(delay), item);
            self.schedule.at(at, Event::Arrive(id, to));
        };
        match &item {
            Item::Frame(frame) if self.network.is_narrow(way) => {
                for parts in 1..=frame.len() / PART_BYTES {
                    put(self.network.enqueue(now, way, id, PART_BYTES), Item::Part(parts * PART_BYTES));
                }
                put(self.network.enqueue(now, way, id, frame.len() % PART_BYTES), item);
            }
            Item::Shared(frame) if self.network.is_narrow(way) => {
                put(self.network.enqueue(now, way, id, frame.len()), item)
            }
            _ => put(now, item),
        }
    }

    /// Lets a follower report that bytes arrive. `bytes` has those of an incomplete frame and those of a whole one. It is
    /// `None` for a frame of the shared connection, whose bytes the link does not count.
    fn count_arrival(&mut self, id: StreamId, side: Side, bytes: Option<(usize, usize)>) {
        // Acknowledgements are signs of life too. That matters only while one link to a node stalls, and others work.
        let Some(stream) = self.streams.get(id).filter(|_| side == Side::Listener || !self.network.blocks.is_empty())
        else {
            return;
        };
        let (&Kind::Replicate { inbound, .. }, Some(at)) = (&stream.kind, stream.end(side).worker) else { return };
        let now = self.clock(at);
        if let Some(sender) = stream.end(side.other()).worker.and_then(|from| self.nodes[from.node].member()) {
            self.workers_of(at.node).for_each(|worker| self.worker_mut(worker).core.shard.note_heard(now, sender));
        }
        let Some((part, frame)) = bytes.filter(|_| side == Side::Listener) else { return };
        let end = self.streams.get_mut(id).unwrap().end_mut(side);
        end.received_bytes += frame as u64;
        if let Some(bytes) = end.arrivals.handle_bytes(now, end.received_bytes + part as u64) {
            self.act(at, |shard, _, _| shard.handle_arrival(inbound, bytes));
        }
    }

    /// Handles the next item that arrived at one side of a connection. The item waits while a network partition blocks
    /// it, and while the receiver is paused.
    pub(super) fn arrive(&mut self, id: StreamId, side: Side) {
        let now = self.now();
        let Some(stream) = self.streams.get(id) else { return };
        let ((from, place), life) = (stream.way_to(side), stream.end(side).life);
        if !self.network.passes(from, place) || self.is_paused(stream.end(side)) {
            return;
        }
        let passages = self.passages(stream);
        let passes = |item: &Item| passages.admit(item);
        if !self.has_room(id, side) {
            return self.schedule.after(ROOM, Event::Arrive(id, side));
        }
        let item = self.streams.get_mut(id).and_then(|stream| stream.end_mut(side).take(now, passes));
        if passages != Passages::OPEN {
            self.watch_stall(id);
        }
        let Some(item) = item else { return };
        if self.streams.get(id).is_some_and(|stream| stream.end(side).has_arrived(now, passes)) {
            self.schedule.at(now, Event::Arrive(id, side));
        }
        self.say(|| format!("{id:?} to {side:?} at {place:?}: {}", show(&item)));
        let is_there =
            self.streams.get(id).is_some_and(|stream| stream.end(side).is_open) && self.life_of(place) == life;
        match item {
            Item::Hello => self.greet(id),
            Item::Closed => self.end(id, side),
            _ if !is_there => {}
            Item::Welcome => self.welcome(id),
            Item::Refused => self.refused(id),
            Item::Part(bytes) => {
                self.network.parts += 1;
                self.count_arrival(id, side, Some((bytes, 0)));
            }
            Item::Frame(bytes) => {
                self.count_arrival(id, side, Some((0, bytes.len())));
                self.take_from_path(id, side, Path::Own, bytes);
            }
            Item::Shared(bytes) => {
                self.count_arrival(id, side, None);
                self.take_from_path(id, side, Path::Shared, bytes);
            }
            Item::Room => self.make_room(id),
            Item::Cursors => self.ask_cursors(id),
            Item::Done => self.finish_history(id),
        }
    }

    /// Whether one side of a connection belongs to a living worker that handles no events now.
    fn is_paused(&self, end: &End) -> bool {
        end.worker.is_some_and(|at| self.nodes[at.node].life == end.life && self.is_held_up(at))
    }

    /// Whether one side of a connection can take the next item now. The result is false in these cases:
    /// - A leader holds too many forwarded pushes.
    /// - A node fetches past messages for a subscriber, and [`BACKLOG_MAX`] deliveries already wait for the subscriber.
    /// - A slow reader is still busy with the previous delivery.
    fn has_room(&self, id: StreamId, side: Side) -> bool {
        let Some(stream) = self.streams.get(id) else { return true };
        let end = stream.end(side);
        let is_alive = |at: &WorkerId| self.nodes[at.node].life == end.life && self.nodes[at.node].process.is_some();
        let shard = end.worker.filter(is_alive).map(|at| &self.worker(at).core.shard);
        match (&stream.kind, side, shard) {
            (Kind::History { name, .. }, Side::Dialler, Some(shard)) => {
                shard.history_backlog(*name).is_none_or(|backlog| backlog < BACKLOG_MAX)
            }
            (Kind::Forward { .. }, Side::Listener, Some(shard)) => shard.takes_forwarded(),
            (Kind::Subscribe { reader, .. }, Side::Dialler, _) => self.readers[*reader].busy_until <= self.now(),
            _ => true,
        }
    }

    /// The listener accepts or refuses a new connection.
    fn greet(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(id) else { return };
        let (dialler, listener) = (stream.end(Side::Dialler).place, stream.end(Side::Listener).clone());
        let kind = stream.kind.clone();
        let Some(at) = listener.worker else { return };
        if !stream.end(Side::Dialler).is_open {
            self.streams.get_mut(id).unwrap().end_mut(Side::Listener).is_open = false;
            return self.streams.forget(id);
        }
        let life = self.nodes[at.node].life;
        let is_here = self.nodes[at.node].is_at_work() && listener.life == life;
        let is_meant = |member: &Member| self.nodes[at.node].member() == Some(*member);
        let is_meant = match &kind {
            Kind::Replicate { member, .. } | Kind::Forward { member } => is_meant(member),
            Kind::Relay { member, .. } | Kind::History { member, .. } => is_meant(member),
            Kind::Push { .. } | Kind::Subscribe { .. } | Kind::Consume { .. } => self.nodes[at.node].process.is_some(),
            Kind::Mqtt(channel) => listener.is_open && self.takes_channel(at, *channel),
        };
        if !is_here || !is_meant {
            self.streams.get_mut(id).unwrap().end_mut(Side::Listener).is_open = false;
            return self.send(id, Side::Dialler, Item::Refused);
        }
        self.send(id, Side::Dialler, Item::Welcome);
        match kind {
            Kind::Replicate { inbound, .. } => {
                let Place::Node(from) = dialler else { return };
                let Some(leader) = self.nodes[from].member() else { return };
                self.worker_mut(at).connections.inbound.insert(inbound, id);
                self.act(at, |shard, out, _| shard.handle_inbound_open(inbound, leader, out));
            }
            Kind::Forward { .. } | Kind::Consume { .. } => {}
            Kind::Mqtt(channel) => self.accept_channel(at, id, channel),
            Kind::Push { .. } => {
                self.worker_mut(at).unanswered.insert(id, Default::default());
            }
            Kind::Relay { .. } => {
                let opened = self.act(at, |shard, _, _| shard.open_relay());
                self.worker_mut(at).connections.relays.insert(opened, id);
                if let Kind::Relay { relay, .. } = &mut self.streams.get_mut(id).unwrap().kind {
                    *relay = Some(opened);
                }
            }
            Kind::History { request, .. } => {
                let history = decode_history(deframed(request)).unwrap();
                let opened = self.act(at, |shard, out, _| shard.open_history(&history, out));
                self.serve(id, at, opened.ok());
            }
            Kind::Subscribe { open, .. } => {
                let open = Open::decode(open).unwrap();
                self.streams.get_mut(id).unwrap().credit = (open.credit > 0).then(|| Credit::new(open.credit));
                let opened = self.act(at, |shard, out, _| shard.open_subscription(open, out));
                if let Err(refusal) = &opened {
                    let words = format!("{id:?} refused: {refusal:?}");
                    self.say(|| words);
                }
                self.serve(id, at, opened.ok());
            }
        }
    }

    /// Starts to serve a subscription. If the shard rejected the subscription, closes the connection instead.
    fn serve(&mut self, id: StreamId, at: WorkerId, opened: Option<broky_shard::ReaderId>) {
        let Some(opened) = opened else { return self.close(id, Side::Listener, false) };
        self.worker_mut(at).connections.subscriptions.insert(opened, id);
        if let Kind::Subscribe { subscription, .. } | Kind::History { subscription, .. } =
            &mut self.streams.get_mut(id).unwrap().kind
        {
            *subscription = Some(opened);
        }
        self.schedule.after(Duration::ZERO, Event::Pump(id));
    }

    /// Handles the news that the listener accepted a connection. The dialler, which opened the connection, can now use
    /// it.
    fn welcome(&mut self, id: StreamId) {
        let stream = self.streams.get_mut(id).unwrap();
        stream.is_welcome = true;
        let (kind, place) = (stream.kind.clone(), stream.end(Side::Dialler).worker);
        match (kind, place) {
            (Kind::Replicate { member, session, .. }, Some(at)) => {
                let worker = self.worker_mut(at);
                worker.connections.sessions.insert(session, id);
                self.note_linked(at, Purpose::Replicate, member);
                self.act(at, |shard, out, now| shard.handle_session_open(now, session, member, out));
            }
            (Kind::Relay { member, upstream, .. }, Some(at)) => {
                self.worker_mut(at).connections.upstreams.insert(upstream, id);
                self.note_linked(at, Purpose::Relay, member);
                self.act(at, |shard, out, _| shard.handle_upstream_open(upstream, member, out));
            }
            (Kind::Forward { .. }, Some(at)) => {
                let unsent = self.worker_mut(at).forwarding.unsent.remove(&id).unwrap_or_default();
                unsent.into_iter().for_each(|frame| self.send(id, Side::Listener, Item::Frame(frame)));
            }
            (Kind::Push { producer }, _) => self.connected(producer, id),
            (Kind::Consume { member }, _) => self.join_group(member, id),
            (Kind::History { .. } | Kind::Subscribe { .. } | Kind::Mqtt(_), _) => {}
            (_, None) => {}
        }
    }

    fn note_linked(&mut self, at: WorkerId, purpose: Purpose, member: Member) {
        let worker = self.worker_mut(at);
        if let Some(link) = worker.links.get_mut(&(purpose, member)) {
            link.backoff = BACKOFF_MIN;
        }
    }

    fn refused(&mut self, id: StreamId) {
        self.lose(id, true);
    }

    pub(super) fn give_up_dialling(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(id) else { return };
        let end = stream.end(Side::Dialler);
        if stream.is_welcome || !end.is_open || self.life_of(end.place) != end.life {
            return;
        }
        if let Some(at) = end.worker
            && self.is_paused(end)
        {
            return self.nodes[at.node].deferred.push(Event::DialTimeout(id));
        }
        self.lose(id, false);
        self.send(id, Side::Listener, Item::Closed);
    }

    /// Closes the dialler's end of a connection, and notifies the dialler. Also handles a failed attempt to connect.
    fn lose(&mut self, id: StreamId, is_refused: bool) {
        let Some(stream) = self.streams.get_mut(id) else { return };
        if !std::mem::replace(&mut stream.end_mut(Side::Dialler).is_open, false) {
            return;
        }
        let (kind, place, was_welcome) = (stream.kind.clone(), stream.end(Side::Dialler).worker, stream.is_welcome);
        self.streams.forget(id);
        match (kind, place) {
            (Kind::Replicate { member, session, .. }, Some(at)) => {
                let worker = self.worker_mut(at);
                worker.connections.sessions.remove(&session);
                if was_welcome {
                    self.act(at, |shard, _, now| shard.handle_session_closed(now, session, false));
                } else {
                    self.act(at, |shard, _, _| shard.note_absent(member, is_refused));
                    self.report(at.node, member, is_refused);
                }
                self.link_again(at, Purpose::Replicate, member);
            }
            (Kind::Relay { member, upstream, .. }, Some(at)) => {
                self.worker_mut(at).connections.upstreams.remove(&upstream);
                if was_welcome {
                    self.act(at, |shard, out, _| shard.handle_upstream_closed(upstream, out));
                } else {
                    self.report(at.node, member, is_refused);
                }
                self.link_again(at, Purpose::Relay, member);
            }
            (Kind::Forward { member }, Some(at)) => {
                let worker = self.worker_mut(at);
                worker.forwarding.unsent.remove(&id);
                if worker.forwarding.outgoing.get(&member) == Some(&id) {
                    worker.forwarding.outgoing.remove(&member);
                    if !was_welcome {
                        self.report(at.node, member, is_refused);
                    }
                    self.drive(at, |core, node, out| core.handle_forward_end(node, member, was_welcome, out));
                }
            }
            (Kind::History { name, .. }, Some(at)) => self.end_history(at, name, false),
            (Kind::Push { producer }, _) => self.disconnected(producer, id),
            (Kind::Subscribe { reader, .. }, _) => self.unsubscribed(reader, id),
            (Kind::Consume { member }, _) => self.lose_group(member, id),
            (Kind::Mqtt(channel), at) => self.take_from_channel(at, (id, Side::Dialler), channel, None),
            (_, None) => {}
        }
    }

    /// Closes the listener's end of a connection, and frees the listener's state for this connection.
    fn drop_served(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(id) else { return };
        if !std::mem::replace(&mut stream.end_mut(Side::Listener).is_open, false) {
            return;
        }
        let (kind, end) = (stream.kind.clone(), stream.end(Side::Listener).clone());
        self.streams.forget(id);
        let Some(at) = end.worker else { return };
        if self.nodes[at.node].life != end.life || self.nodes[at.node].process.is_none() {
            return;
        }
        let worker = self.worker_mut(at);
        match kind {
            Kind::Replicate { inbound, .. } => {
                worker.connections.inbound.remove(&inbound);
                self.act(at, |shard, _, _| shard.handle_inbound_closed(inbound));
            }
            Kind::Push { .. } => drop(worker.unanswered.remove(&id)),
            Kind::Relay { relay: Some(relay), .. } => {
                worker.connections.relays.remove(&relay);
                self.act(at, |shard, _, _| shard.close_relay(relay));
            }
            Kind::History { subscription: Some(subscription), .. }
            | Kind::Subscribe { subscription: Some(subscription), .. } => {
                worker.connections.subscriptions.remove(&subscription);
                self.act(at, |shard, out, _| shard.close_subscription(subscription, out));
            }
            Kind::Consume { member } => self.pass_to_coordinator(at, member, id, None),
            Kind::Mqtt(channel) => self.take_from_channel(Some(at), (id, Side::Listener), channel, None),
            Kind::Forward { .. } | Kind::Relay { .. } | Kind::History { .. } | Kind::Subscribe { .. } => {}
        }
    }

    /// Ends one side of a connection.
    fn end(&mut self, id: StreamId, side: Side) {
        match side {
            Side::Dialler => self.lose(id, false),
            Side::Listener => self.drop_served(id),
        }
    }

    /// Closes a connection from one side. A reset also drops all frames in flight to the opposite side.
    pub(super) fn close(&mut self, id: StreamId, side: Side, is_reset: bool) {
        let Some(stream) = self.streams.get_mut(id).filter(|stream| stream.end(side).is_open) else { return };
        if is_reset {
            stream.end_mut(side.other()).forget_frames();
        }
        self.send(id, side.other(), Item::Closed);
        self.end(id, side);
    }

    /// Closes all connections of a process that has died, and notifies the opposite side of each, as the kernel would.
    /// Without power, the frames on their way vanish, and the notices wait until the machine is back.
    pub(super) fn hang_up(&mut self, place: Place) {
        for (id, side) in self.streams.at(place) {
            let is_silent = self.network.powerless.contains(&place);
            if is_silent {
                self.schedule.after(patience(side.other()), Event::Starve(id, side.other()));
            }
            let is_reset = is_silent || self.rngs.nodes.chance(500);
            let stream = self.streams.get_mut(id).unwrap();
            if is_reset {
                stream.end_mut(side.other()).forget_frames();
            }
            stream.end_mut(side).is_open = false;
            self.send(id, side.other(), Item::Closed);
            self.streams.forget(id);
        }
    }

    /// Closes a connection from one side if a network partition still blocks the connection.
    pub(super) fn starve(&mut self, id: StreamId, side: Side) {
        let Some(stream) = self.streams.get(id) else { return };
        let (from, to) = stream.way_to(side);
        if !self.network.connects(from, to) {
            self.time_out(id, side, Event::Starve(id, side));
        }
    }

    /// Closes a silent connection from one side. A paused worker gets the event `again` later instead.
    pub(super) fn time_out(&mut self, id: StreamId, side: Side, again: Event) {
        let end = self.streams.get(id).unwrap().end(side).clone();
        if !end.is_open || self.life_of(end.place) != end.life {
            return;
        }
        if let Some(at) = end.worker
            && self.is_paused(&end)
        {
            return self.nodes[at.node].deferred.push(again);
        }
        self.close(id, side, true);
    }

    /// Runs when a network partition between two parties begins. Schedules the time-outs of their connections.
    pub(super) fn watch_starving(&mut self, from: Place, to: Place) {
        for id in self.streams.ids() {
            let Some(stream) = self.streams.get(id) else { continue };
            let (dialler, listener) = (stream.end(Side::Dialler).place, stream.end(Side::Listener).place);
            if [(dialler, listener), (listener, dialler)].contains(&(from, to)) {
                for side in [Side::Dialler, Side::Listener] {
                    self.schedule.after(patience(side), Event::Starve(id, side));
                }
            }
        }
    }

    /// Runs when a network partition or a node's pause ends. Schedules the arrival of the waiting items on all
    /// connections that `is_concerned` selects.
    pub(super) fn catch_up(&mut self, is_concerned: impl Fn(Place, Place) -> bool) {
        for id in self.streams.ids() {
            for side in [Side::Dialler, Side::Listener] {
                let Some(stream) = self.streams.get(id) else { continue };
                let (from, to) = stream.way_to(side);
                if is_concerned(from, to) {
                    let wait = self.network.delay(from, to);
                    self.schedule.after(wait, Event::Arrive(id, side));
                }
            }
        }
    }

    /// Ends a history stream that has delivered all its messages. On a history stream, a node fetches past messages
    /// from another node's log for a subscriber.
    fn finish_history(&mut self, id: StreamId) {
        let stream = self.streams.get_mut(id).unwrap();
        stream.end_mut(Side::Dialler).is_open = false;
        let (Kind::History { name, .. }, Some(at)) = (stream.kind.clone(), stream.end(Side::Dialler).worker) else {
            return;
        };
        self.streams.forget(id);
        self.checks.coverage.histories += 1;
        self.end_history(at, name, true);
    }

    fn end_history(&mut self, at: WorkerId, name: HistoryId, is_whole: bool) {
        self.worker_mut(at).connections.histories.remove(&name);
        self.act(at, |shard, out, _| shard.handle_history_end(name, is_whole, out));
    }

    /// Makes the links of a worker match the needs of its shard: opens missing links, and closes unneeded ones.
    pub(super) fn link_up(&mut self, at: WorkerId) {
        let worker = self.worker_mut(at);
        let replicate = worker.core.shard.wanted_sessions().iter().map(|member| (Purpose::Replicate, *member));
        let relay = worker.core.shard.wanted_upstreams().into_iter().map(|member| (Purpose::Relay, member));
        let wanted: Vec<_> = replicate.chain(relay).collect();
        let unwanted: Vec<_> = worker.links.keys().filter(|link| !wanted.contains(link)).copied().collect();
        for link in unwanted {
            let worker = self.worker_mut(at);
            let stream = worker.links.remove(&link).and_then(|link| link.stream);
            stream.into_iter().for_each(|id| self.close(id, Side::Dialler, false));
        }
        for link in wanted {
            let worker = self.worker_mut(at);
            if let Entry::Vacant(place) = worker.links.entry(link) {
                place.insert(Link { stream: None, backoff: BACKOFF_MIN });
                self.dial_link(at, link.0, link.1);
            }
        }
    }

    /// Opens a link to another node, unless the link is in use or the shard no longer needs it.
    pub(super) fn dial_link(&mut self, at: WorkerId, purpose: Purpose, member: Member) {
        let to = self.node_of(member);
        let worker = self.worker_mut(at);
        let (session, name) = (worker.next(), worker.next());
        if worker.links.get(&(purpose, member)).is_none_or(|link| link.stream.is_some()) {
            return;
        }
        let Some(to) = to else { return self.link_again(at, purpose, member) };
        let kind = match purpose {
            // The leader identifies a link by a `SessionId`, and the follower by an `InboundId`. In a real cluster,
            // each node chooses its own id. Here the leader chooses both. It puts its node index into the `InboundId`,
            // so that ids from different leaders do not collide at the follower.
            Purpose::Replicate => {
                let inbound = InboundId((at.node as u64) << 32 | name);
                Kind::Replicate { member, session: SessionId(session), inbound }
            }
            Purpose::Relay => Kind::Relay { member, upstream: UpstreamId(session), relay: None },
        };
        let id = self.dial(kind, Party::Worker(at), WorkerId { node: to, ..at });
        let worker = self.worker_mut(at);
        worker.links.get_mut(&(purpose, member)).unwrap().stream = Some(id);
    }

    /// Schedules the next attempt to reopen a link that ended.
    fn link_again(&mut self, at: WorkerId, purpose: Purpose, member: Member) {
        let Some(link) = self.worker_mut(at).links.get_mut(&(purpose, member)) else { return };
        link.stream = None;
        let wait = link.backoff;
        link.backoff = (link.backoff * 2).min(BACKOFF_MAX);
        self.timer(at, wait, Timer::Link(purpose, member));
    }

    /// The index of the node that runs or ran the process `member`.
    pub(super) fn node_of(&self, member: Member) -> Option<usize> {
        let name = &self.metadata.map().node(member.node)?.name;
        self.nodes.iter().position(|node| node.name == *name)
    }
}

/// The time after which one side closes a connection that carries nothing.
pub(super) fn patience(side: Side) -> Duration {
    match side {
        Side::Dialler => DIALLER_PATIENCE,
        Side::Listener => LISTENER_PATIENCE,
    }
}

fn show(item: &Item) -> String {
    match item {
        Item::Frame(bytes) => format!("a frame of {} bytes", bytes.len()),
        Item::Shared(bytes) => format!("a shared frame of {} bytes", bytes.len()),
        other => format!("{other:?}"),
    }
}
