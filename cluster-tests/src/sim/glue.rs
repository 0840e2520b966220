//! Drives a simulated node's shard and router: fires their timers, passes pushes to them, and carries out the actions
//! that they request. In a real node, a worker thread does this work.

use std::time::Duration;

use broky_delivery::HEARTBEAT_SLOTS;
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_proto::wire::{Push, scan_push};
use broky_proto::{forward, frame};
use broky_ring::command::Command;
use broky_shard::{
    Collector, NOTICE_DELAY, Outbox, Part, PartId, PartOutcome, Routed, Router, Shard, ShardId, TICK, Target, Ticket,
    Waits, Whole,
};
use bytes::Bytes;

use super::frames::joined;
use super::metadata::BEAT;
use super::network::Place;
use super::node::{Process, Timer, Waiting};
use super::streams::{Item, Kind, Side, StreamId};
use super::world::{Event, Message, World};

/// The largest message that a client may push, in bytes.
const REQUEST_BYTES_MAX: usize = 4 << 20;
const HEARTBEAT: Duration = Duration::from_millis(900 / HEARTBEAT_SLOTS as u64);
const REGISTER: Duration = Duration::from_millis(100);

/// Creates the ticket that the shard returns with the outcome of a push. `waits` identifies the waiting request. The
/// ticket always names shard 0, because a simulated node has only one shard.
pub(super) fn ticket(waits: Waits) -> Ticket {
    Ticket { home: ShardId(0), waits }
}

impl World {
    /// Schedules a timer of a node. `wait` is measured by the node's own clock.
    pub(super) fn timer(&mut self, at: usize, wait: Duration, timer: Timer) {
        let node = &self.nodes[at];
        let (wait, life) = (node.clock.takes(wait), node.life);
        self.schedule.after(wait, Event::Node(at, life, timer));
    }

    pub(super) fn handle_timer(&mut self, at: usize, timer: Timer) {
        match timer {
            Timer::Register => {
                if self.nodes[at].process.is_none() {
                    let boot = self.nodes[at].boot;
                    self.tell(at, Message::Register(boot));
                    self.timer(at, REGISTER, Timer::Register);
                }
            }
            Timer::Beat => {
                self.beat(at);
                self.timer(at, BEAT, Timer::Beat);
            }
            Timer::Tick => {
                let now = self.nodes[at].clock.shows(self.now());
                let process = self.process(at);
                // This timer fires every `TICK`. But while all followers are in sync, the shard can ask for a longer
                // pause between ticks. So tick only when that pause has passed.
                let due = process.timers.ticked_at.plus(process.shard.tick_pause());
                if now >= due {
                    process.timers.ticked_at = now;
                    self.act(at, |shard, out, now| shard.handle_tick(now, due, out));
                }
                let process = self.process(at);
                if now >= process.timers.compares_at {
                    process.timers.compares_at = now.plus(process.rounds.next_wait());
                    self.gossip(at);
                }
                self.timer(at, TICK, Timer::Tick);
            }
            Timer::Flush => {
                self.process(at).timers.is_flush_due = false;
                self.act(at, |shard, out, _| shard.flush(out));
            }
            Timer::Notice => {
                self.process(at).timers.is_notice_due = false;
                self.act(at, |shard, out, _| shard.send_late_notices(out));
            }
            Timer::Heartbeat => {
                self.act(at, |shard, out, _| shard.delivery_mut().handle_heartbeat(&mut out.wake));
                self.timer(at, HEARTBEAT, Timer::Heartbeat);
            }
            Timer::Reroute => {
                self.process(at).timers.is_reroute_due = false;
                self.route(at, |router, now, out| router.handle_timeout(now, out));
            }
            Timer::Link(purpose, member) => self.dial_link(at, purpose, member),
        }
    }

    fn process(&mut self, at: usize) -> &mut Process {
        self.nodes[at].process.as_mut().unwrap()
    }

    /// Runs a step of a node's shard, checks the invariants, and carries out the effects.
    pub(super) fn act<T>(&mut self, at: usize, act: impl FnOnce(&mut Shard, &mut Outbox, Timestamp) -> T) -> Option<T> {
        let now = self.nodes[at].clock.shows(self.now());
        let process = self.nodes[at].process.as_mut()?;
        let mut out = Outbox::default();
        if process.shard.tick_pause() == broky_shard::IDLE_PERIOD {
            process.shard.handle_time(now);
        }
        let done = act(&mut process.shard, &mut out, now);
        self.look_at(at);
        self.record_node(at);
        if self.output.is_ruled
            && let Some(process) = &self.nodes[at].process
        {
            process.shard.check_invariants();
        }
        self.carry_out(at, out);
        Some(done)
    }

    fn carry_out(&mut self, at: usize, mut out: Outbox) {
        let process = self.nodes[at].process.as_mut().unwrap();
        let groups = process.coordinators.reading(out.wake.iter().chain(&out.cut));
        let connections = &process.connections;
        let stream_of = |id| connections.subscriptions.get(&id).copied();
        let woken = out.wake.drain(..).filter_map(stream_of).collect::<Vec<_>>();
        let cut = out.cut.drain(..).filter_map(stream_of).collect::<Vec<_>>();
        let relays =
            out.wake_relays.drain(..).filter_map(|id| connections.relays.get(&id).copied()).collect::<Vec<_>>();
        let down = out.to_followers.drain(..).filter_map(|(id, frame)| Some((*connections.sessions.get(&id)?, frame)));
        let up = out.to_leaders.drain(..).filter_map(|(id, frame)| Some((*connections.inbound.get(&id)?, frame)));
        let asks = out.to_owners.drain(..).filter_map(|(id, frame)| Some((*connections.upstreams.get(&id)?, frame)));
        let down: Vec<_> = down.map(|it| (Side::Listener, it)).collect();
        let up: Vec<_> = up.map(|it| (Side::Dialler, it)).collect();
        let asks: Vec<_> = asks.map(|it| (Side::Listener, it)).collect();
        let sessions = out.close_sessions.drain(..).filter_map(|id| connections.sessions.get(&id).copied());
        let closed: Vec<_> = sessions.map(|id| (id, Side::Dialler)).collect();
        let inbound = out.close_inbound.drain(..).filter_map(|(id, _)| connections.inbound.get(&id).copied());
        let closed: Vec<_> = closed.into_iter().chain(inbound.map(|id| (id, Side::Listener))).collect();
        let leader = process.member;
        if std::mem::take(&mut out.has_late_notices) && !std::mem::replace(&mut process.timers.is_notice_due, true) {
            self.timer(at, NOTICE_DELAY, Timer::Notice);
        }
        for id in woken.into_iter().chain(relays) {
            self.schedule.after(Duration::ZERO, Event::Pump(id));
        }
        groups.into_iter().for_each(|group| self.give_turn(at, group, Duration::ZERO));
        for (side, (id, frame)) in down.into_iter().chain(up).chain(asks) {
            self.send(id, side, Item::Frame(joined(&frame)));
        }
        cut.into_iter().for_each(|id| self.close(id, Side::Listener, true));
        closed.into_iter().for_each(|(id, side)| self.close(id, side, false));
        if !out.proposals.isr_changes.is_empty() {
            self.tell(
                at,
                Message::Propose(Command::AlterIsr { leader, changes: std::mem::take(&mut out.proposals.isr_changes) }),
            );
        }
        if !out.proposals.resign.is_empty() {
            self.tell(
                at,
                Message::Propose(Command::Resign { leader, vbuckets: std::mem::take(&mut out.proposals.resign) }),
            );
        }
        for (vbucket, epoch, end) in out.proposals.extend.drain(..) {
            self.tell(at, Message::Propose(Command::ExtendLineage { leader, vbucket, epoch, end }));
        }
        for (name, member, request) in out.histories.drain(..) {
            self.fetch_history(at, name, member, request);
        }
        for reply in out.replies.drain(..) {
            self.reply(at, reply.ticket, reply.outcome);
        }
        let Some(process) = &mut self.nodes[at].process else { return };
        if process.shard.needs_flush() && !std::mem::replace(&mut process.timers.is_flush_due, true) {
            let wait = Duration::from_nanos(self.rngs.nodes.below(100_000));
            self.timer(at, wait, Timer::Flush);
        }
    }

    fn fetch_history(&mut self, at: usize, name: broky_shard::HistoryId, member: Member, request: Bytes) {
        let kind = Kind::History { member, name, request, subscription: None };
        match self.node_of(member) {
            Some(to) => {
                let id = self.dial(kind, Place::Node(at), Place::Node(to));
                self.process(at).connections.histories.insert(name, id);
            }
            None => drop(self.act(at, |shard, out, _| shard.handle_history_end(name, false, out))),
        }
    }

    /// Runs a step of a node's router, and carries out the effects.
    pub(super) fn route(&mut self, at: usize, decide: impl FnOnce(&mut Router, Timestamp, &mut Routed)) {
        let now = self.nodes[at].clock.shows(self.now());
        let mut routed = Routed::default();
        decide(&mut self.process(at).router, now, &mut routed);
        for done in routed.outcomes {
            self.tell_client(at, done.request, done.outcome);
        }
        if let Some(Whole { request, bytes, push }) = routed.whole {
            self.store(at, &bytes, &push, ticket(Waits::Request(request)));
        }
        for Part { id, to, request, push } in routed.parts {
            match to {
                Target::Shard(_) => self.store(at, &request, &push, ticket(Waits::Part(id))),
                Target::Node(member) => self.forward(at, member, id, &request, &push),
            }
        }
        let process = self.nodes[at].process.as_mut().unwrap();
        if let Some(next) = process.router.next_timeout()
            && !std::mem::replace(&mut process.timers.is_reroute_due, true)
        {
            self.timer(at, next.since(now).max(Duration::from_millis(1)), Timer::Reroute);
        }
    }

    fn store(&mut self, at: usize, request: &Bytes, push: &Push, ticket: Ticket) {
        let wall = i64::try_from(self.now().0).unwrap();
        self.act(at, |shard, out, _| shard.push(wall, request, push, ticket, out));
    }

    fn forward(&mut self, at: usize, member: Member, PartId(part): PartId, request: &Bytes, push: &Push) {
        let frame = forward::encode(part, request, push);
        let id = match self.process(at).forwarding.outgoing.get(&member).copied() {
            Some(id) => id,
            None => {
                let Some(to) = self.node_of(member) else {
                    let unsent = [PartId(part)];
                    return self.route(at, |router, now, out| router.handle_link_down(now, member, &unsent, out));
                };
                let id = self.dial(Kind::Forward { member }, Place::Node(at), Place::Node(to));
                self.process(at).forwarding.outgoing.insert(member, id);
                id
            }
        };
        if self.streams.get(id).is_some_and(|stream| stream.is_welcome) {
            self.send(id, Side::Listener, Item::Frame(frame));
        } else {
            self.process(at).forwarding.unsent.entry(id).or_default().push(frame);
        }
    }

    /// Stores a part of a request that another node forwarded.
    pub(super) fn take_forwarded(&mut self, at: usize, stream: StreamId, message: Bytes) -> bool {
        let Ok((part, request, push)) = forward::decode(message) else { return false };
        let process = self.process(at);
        let key = usize::try_from(process.next()).unwrap();
        process.forwarding.waiting.insert(key, Waiting { part, stream, collector: Collector::new(&push) });
        self.store(at, &request, &push, ticket(Waits::Forwarded(key)));
        true
    }

    /// Handles a client's push request.
    pub(super) fn take_push(&mut self, at: usize, stream: StreamId, request: Bytes) -> bool {
        let Ok(push) = scan_push(&request, REQUEST_BYTES_MAX) else { return false };
        let process = self.process(at);
        let number = usize::try_from(process.next()).unwrap();
        process.requests.add(number, stream, Collector::new(&push));
        self.route(at, |router, now, out| router.push(|| now, number, request, push, out));
        true
    }

    fn reply(&mut self, at: usize, ticket: Ticket, outcome: PartOutcome) {
        self.record_answer(at, &outcome);
        match ticket.waits {
            Waits::Part(id) => self.route(at, |router, now, out| router.handle_outcome(now, id, outcome, out)),
            Waits::Request(number) => self.tell_client(at, number, outcome),
            Waits::Forwarded(key) => {
                let process = self.process(at);
                let Some(waiting) = process.forwarding.waiting.get_mut(&key) else { return };
                if waiting.collector.take(outcome) {
                    let Waiting { part, stream, collector } = process.forwarding.waiting.remove(&key).unwrap();
                    let told = frame::encode(&collector.into_part().into_forwarded(part));
                    self.send(stream, Side::Dialler, Item::Frame(told));
                }
            }
        }
    }

    /// Adds an outcome to the response for a client's request. Then sends every complete response. Each connection gets
    /// its responses in the order of its requests.
    fn tell_client(&mut self, at: usize, number: usize, outcome: PartOutcome) {
        let process = self.process(at);
        if process.coordinators.has_pushed(number) {
            return self.take_group_outcome(at, number, outcome);
        }
        let Some((stream, responses)) = process.requests.handle_outcome(number, outcome) else { return };
        responses.into_iter().for_each(|response| self.send(stream, Side::Dialler, Item::Frame(response)));
    }
}
