//! Drives a simulated worker's shard and router: fires their timers, passes pushes to them, and carries out the actions
//! that they request. In a real node, a worker thread does this work.

use std::time::Duration;

use broky_delivery::{HEARTBEAT_SLOTS, Poll};
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_proto::wire::{Push, scan_push};
use broky_proto::{forward, frame};
use broky_ring::command::Command;
use broky_shard::{
    Collector, DepartureReason, Handed, Handling, LinkNotice, NOTICE_DELAY, Outbox, Part, PartId, PartOutcome,
    Proposals, PushSteps, ReaderId, Routed, Router, Shard, ShardId, TICK, Target, Ticket, Waits, Whole,
};
use bytes::Bytes;

use super::frames::joined;
use super::inbox::{Sender, ToWorker};
use super::streams::{Item, Kind, Party, Side, StreamId};
use super::worker::{Timer, Waiting, WorkerId};
use super::world::{Event, Message, World};

/// The largest message that a client may push, in bytes.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The true wall clock at the virtual time 0.
const WALL_ORIGIN_NS: i64 = 1_700_000_000_000_000_000;
const HEARTBEAT: Duration = Duration::from_millis(900 / HEARTBEAT_SLOTS as u64);

impl World {
    /// Schedules a timer of a worker. `wait` is measured by the node's own clock.
    pub(super) fn timer(&mut self, at: WorkerId, wait: Duration, timer: Timer) {
        let node = &self.nodes[at.node];
        let (wait, life) = (node.clock.takes(wait), node.life);
        self.schedule.after(wait, Event::Worker(at, life, timer));
    }

    pub(super) fn handle_timer(&mut self, at: WorkerId, timer: Timer) {
        match timer {
            Timer::Tick => {
                let now = self.clock(at);
                let worker = self.worker_mut(at);
                // This timer fires every `TICK`. But while all followers are in sync, the shard can ask for a longer
                // pause between ticks. So tick only when that pause has passed.
                let due = worker.timers.ticked_at.plus(worker.shard.tick_pause());
                if now >= due {
                    worker.timers.ticked_at = now;
                    self.act(at, |shard, out, now| shard.handle_tick(now, due, out));
                }
                self.timer(at, TICK, Timer::Tick);
            }
            Timer::Flush => {
                self.worker_mut(at).timers.is_flush_due = false;
                self.act(at, |shard, out, _| shard.flush(out));
            }
            Timer::Notice => {
                self.worker_mut(at).timers.is_notice_due = false;
                self.act(at, |shard, out, _| shard.send_late_notices(out));
            }
            Timer::Heartbeat => {
                self.act(at, |shard, out, _| shard.handle_heartbeat(out));
                self.squeeze(at);
                if self.options.shop_every_ms > 0 || self.options.has_teams() {
                    let time = self.push_time(at);
                    self.act(at, |shard, out, now| {
                        shard.handle_time(now);
                        shard.announce_expired(time, out);
                        shard.evict_values(time, out);
                        shard.expire_values(time.cluster_ns);
                    });
                }
                self.timer(at, HEARTBEAT, Timer::Heartbeat);
            }
            Timer::Retries => {
                self.act(at, |shard, out, _| shard.age_retries(out));
                self.timer(at, broky_replication::retry_window_step(), Timer::Retries);
            }
            Timer::Reroute => {
                self.worker_mut(at).timers.is_reroute_due = false;
                self.route(at, |router, now, out| router.handle_timeout(now, out));
            }
            Timer::Link(purpose, member) => self.dial_link(at, purpose, member),
        }
    }

    /// The wall clock of a worker's node, in Unix nanoseconds.
    pub(super) fn wall_clock(&self, at: WorkerId) -> i64 {
        WALL_ORIGIN_NS + i64::try_from(self.clock(at).0).unwrap() + self.nodes[at.node].wall_error_ns
    }

    /// Runs a step of a worker's shard, checks the invariants, and carries out the effects.
    pub(super) fn act<T>(&mut self, at: WorkerId, act: impl FnOnce(&mut Shard, &mut Outbox, Timestamp) -> T) -> T {
        let now = self.clock(at);
        let shard = &mut self.worker_mut(at).shard;
        let mut out = Outbox::default();
        if shard.tick_pause() == broky_shard::IDLE_PERIOD {
            shard.handle_time(now);
        }
        let done = act(shard, &mut out, now);
        self.look_at(at);
        self.record_node(at.node);
        for reply in &out.replies {
            self.see_answer(at, reply);
            self.record_answer(at, &reply.outcome);
        }
        if self.output.is_ruled {
            self.worker(at).shard.check_invariants();
        }
        self.carry_out(at, out);
        done
    }

    /// Polls a subscription, and carries out the effects. A poll changes no log, so this skips the checks of
    /// [`World::act`].
    pub(super) fn poll_subscription(&mut self, at: WorkerId, id: ReaderId) -> Poll {
        let (time, mut out) = (self.cluster_clock(at), Outbox::default());
        let poll = self.worker_mut(at).shard.poll_subscription(&|| time, id, &mut out);
        if !out.is_empty() {
            self.carry_out(at, out);
        }
        poll
    }

    pub(super) fn carry_out(&mut self, at: WorkerId, mut out: Outbox) {
        let time = self.cluster_clock(at);
        for (to, post) in self.worker_mut(at).shard.take_posts(&|| time, &mut out) {
            self.post(Sender::Worker(at.shard), WorkerId { shard: to.0, ..at }, ToWorker::Post(post));
        }
        self.use_connections(at, &mut out);
        for notice in out.link_notices.drain(..) {
            self.say(|| format!("{at:?}: {notice:?}"));
            match notice {
                LinkNotice::Saturated { .. } => self.checks.coverage.saturations += 1,
                LinkNotice::Departure { reason, .. } => {
                    self.checks.coverage.departures += 1;
                    self.checks.coverage.slow_departures += u64::from(reason == DepartureReason::Slow);
                }
            }
        }
        self.propose(at, std::mem::take(&mut out.proposals));
        for (name, member, request) in out.histories.drain(..) {
            self.fetch_history(at, name, member, request);
        }
        if out.has_new_wants {
            self.link_up(at);
        }
        for reply in out.replies.drain(..) {
            self.reply(at, reply.ticket.waits, reply.outcome);
        }
        out.handed.drain(..).for_each(|handed| self.take_handed(at, handed));
        if out.wants_floors {
            self.hasten_floors(at.node);
        }
        if out.has_recovered {
            let shard = &mut self.worker_mut(at).shard;
            let leader = shard.config().me;
            shard.take_recovered().into_iter().for_each(|recovered| self.judge_recovery(leader, recovered));
            self.look_at(at);
            self.follow_map_with_groups(at);
            self.follow_map_with_broker(at);
        }
        let worker = self.worker_mut(at);
        if worker.shard.needs_flush() && !std::mem::replace(&mut worker.timers.is_flush_due, true) {
            let wait = Duration::from_nanos(self.rngs.nodes.below(100_000));
            self.timer(at, wait, Timer::Flush);
        }
    }

    /// Carries out the actions that wake readers, send frames and close connections.
    fn use_connections(&mut self, at: WorkerId, out: &mut Outbox) {
        let records = &self.worker(at).records;
        let tickets = out.wake.iter().chain(&out.cut).filter_map(|reader| records.ticket_of(*reader));
        let (of_groups, of_mqtt): (Vec<_>, Vec<_>) =
            tickets.partition(|it| matches!(it, super::records::Ticket::Group(_)));
        of_mqtt.into_iter().for_each(|ticket| self.wake_owner(at, ticket));
        let worker = self.worker_mut(at);
        let connections = &worker.connections;
        let stream_of = |id| connections.subscriptions.get(&id).copied();
        let woken = out.wake.drain(..).filter_map(stream_of).collect::<Vec<_>>();
        let cut = out.cut.drain(..).filter_map(stream_of).collect::<Vec<_>>();
        let relays =
            out.wake_relays.drain(..).filter_map(|id| connections.relays.get(&id).copied()).collect::<Vec<_>>();
        let down = out.to_followers.drain(..).filter_map(|(id, frame)| Some((*connections.sessions.get(&id)?, frame)));
        let up = out.to_leaders.drain(..).filter_map(|(id, frame)| Some((*connections.inbound.get(&id)?, frame)));
        let asks = out.to_upstreams.drain(..).filter_map(|(id, frame)| Some((*connections.upstreams.get(&id)?, frame)));
        let down: Vec<_> = down.map(|it| (Side::Listener, it)).collect();
        let up: Vec<_> = up.map(|it| (Side::Dialler, it)).collect();
        let asks: Vec<_> = asks.map(|it| (Side::Listener, it)).collect();
        let sessions = out.close_sessions.drain(..).filter_map(|id| connections.sessions.get(&id).copied());
        let closed: Vec<_> = sessions.map(|id| (id, Side::Dialler)).collect();
        let inbound = out.close_inbound.drain(..).filter_map(|(id, _)| connections.inbound.get(&id).copied());
        let closed: Vec<_> = closed.into_iter().chain(inbound.map(|id| (id, Side::Listener))).collect();
        if std::mem::take(&mut out.has_late_notices) && !std::mem::replace(&mut worker.timers.is_notice_due, true) {
            self.timer(at, NOTICE_DELAY, Timer::Notice);
        }
        for id in woken.into_iter().chain(relays) {
            self.schedule.after(Duration::ZERO, Event::Pump(id));
        }
        of_groups.into_iter().for_each(|ticket| self.wake_owner(at, ticket));
        for (side, (id, frame)) in down.into_iter().chain(up).chain(asks) {
            self.send_frame(id, side, joined(&frame));
        }
        cut.into_iter().for_each(|id| self.close(id, Side::Listener, true));
        closed.into_iter().for_each(|(id, side)| self.close(id, side, false));
    }

    fn propose(&mut self, at: WorkerId, Proposals { isr_changes, resign, extend, undrain }: Proposals) {
        let leader = self.worker(at).shard.config().me;
        if !isr_changes.is_empty() {
            self.send_control(at.node, Message::Propose(Command::AlterIsr { leader, changes: isr_changes }));
        }
        if !resign.is_empty() {
            self.send_control(at.node, Message::Propose(Command::Resign { leader, vbuckets: resign }));
        }
        for (vbucket, epoch, end) in extend {
            self.send_control(at.node, Message::Propose(Command::ExtendLineage { leader, vbucket, epoch, end }));
        }
        for node in undrain {
            self.send_control(at.node, Message::Propose(Command::Undrain { node }));
        }
    }

    fn fetch_history(&mut self, at: WorkerId, name: broky_shard::HistoryId, member: Member, request: Bytes) {
        let kind = Kind::History { member, name, request, subscription: None };
        match self.node_of(member) {
            Some(to) => {
                let id = self.dial(kind, Party::Worker(at), WorkerId { node: to, ..at });
                self.worker_mut(at).connections.histories.insert(name, id);
            }
            None => self.act(at, |shard, out, _| shard.handle_history_end(name, false, out)),
        }
    }

    /// Runs a step of a worker's router, and carries out the effects.
    pub(super) fn route(&mut self, at: WorkerId, decide: impl FnOnce(&mut Router, Timestamp, &mut Routed)) {
        let now = self.clock(at);
        let mut routed = Routed::default();
        decide(&mut self.worker_mut(at).router, now, &mut routed);
        if !routed.outcomes.is_empty() {
            let mut out = Outbox::default();
            out.replies = routed.outcomes;
            self.carry_out(at, out);
        }
        if let Some(Whole { ticket, bytes, push }) = routed.whole {
            self.store(at, &bytes, &push, ticket);
        }
        for Part { id, to, request, push } in routed.parts {
            match to {
                Target::Local => {
                    self.store(at, &request, &push, Ticket { home: ShardId(at.shard), waits: Waits::Part(id) })
                }
                Target::Node(member) => self.forward(at, member, id, &request, &push),
            }
        }
        let worker = self.worker_mut(at);
        if let Some(next) = worker.router.next_timeout()
            && !std::mem::replace(&mut worker.timers.is_reroute_due, true)
        {
            self.timer(at, next.since(now).max(Duration::from_millis(1)), Timer::Reroute);
        }
    }

    /// Divides a request among the shards of a worker's node.
    pub(super) fn hand_out(&mut self, at: WorkerId, request: Bytes, push: Push, how: (Waits, Handling)) {
        let mut out = Outbox::default();
        let own = self.worker(at).shard.hand_out(request, push, how, &mut out);
        out.handed.extend(own);
        self.carry_out(at, out);
    }

    fn take_handed(&mut self, at: WorkerId, Handed { ticket, handling, request, push }: Handed) {
        match handling {
            Handling::Route => self.route(at, |router, now, out| router.push(|| now, ticket, request, push, out)),
            Handling::Refuse => unreachable!("a simulated node has room for every request"),
            Handling::Store => self.store(at, &request, &push, ticket),
        }
    }

    fn store(&mut self, at: WorkerId, request: &Bytes, push: &Push, ticket: Ticket) {
        let time = self.push_time(at);
        self.checks.time_to_live.note_offered(request, push);
        self.await_answer(at, request, push, ticket);
        self.act(at, |shard, out, now| {
            shard.handle_time(now);
            shard.push(time, request, push, ticket, out);
        });
    }

    fn forward(&mut self, at: WorkerId, member: Member, PartId(part): PartId, request: &Bytes, push: &Push) {
        self.count_forwarded(push);
        let frame = forward::encode(part, request, push);
        let id = match self.worker_mut(at).forwarding.outgoing.get(&member).copied() {
            Some(id) => id,
            None => {
                let Some(to) = self.node_of(member) else {
                    let unsent = [PartId(part)];
                    return self.route(at, |router, now, out| router.handle_link_down(now, member, &unsent, out));
                };
                let id = self.dial(Kind::Forward { member }, Party::Worker(at), WorkerId { node: to, ..at });
                self.worker_mut(at).forwarding.outgoing.insert(member, id);
                id
            }
        };
        if self.streams.get(id).is_some_and(|stream| stream.is_welcome) {
            self.send(id, Side::Listener, Item::Frame(frame));
        } else {
            self.worker_mut(at).forwarding.unsent.entry(id).or_default().push(frame);
        }
    }

    /// Stores a part of a request that another node forwarded.
    pub(super) fn take_forwarded(&mut self, at: WorkerId, stream: StreamId, message: Bytes) -> bool {
        let Ok((part, request, push)) = forward::decode(message) else { return false };
        let worker = self.worker_mut(at);
        let key = usize::try_from(worker.next()).unwrap();
        worker.forwarding.waiting.insert(key, Waiting { part, stream, collector: Collector::new(&push) });
        self.hand_out(at, request, push, (Waits::Forwarded(key), Handling::Store));
        true
    }

    /// Handles a client's push request.
    pub(super) fn take_push(&mut self, at: WorkerId, stream: StreamId, request: Bytes) -> bool {
        let Ok(push) = scan_push(&request, REQUEST_BYTES_MAX) else { return false };
        let worker = self.worker_mut(at);
        let number = usize::try_from(worker.next()).unwrap();
        worker.requests.add(number, stream, Collector::new(&push));
        // The simulator's requests are small, so it cuts some of them into far smaller steps than a node does.
        let work_max = if number.is_multiple_of(8) { PushSteps::work_of(&push).div_ceil(3) } else { usize::MAX };
        let mut steps = PushSteps::new(push);
        while let Some(step) = steps.take(work_max) {
            self.hand_out(at, request.clone(), step, (Waits::Request(number), Handling::Route));
        }
        true
    }

    fn reply(&mut self, at: WorkerId, waits: Waits, outcome: PartOutcome) {
        match waits {
            Waits::Part(id) => self.route(at, |router, now, out| router.handle_outcome(now, id, outcome, out)),
            Waits::Request(number) => self.answer_client(at, number, outcome),
            Waits::Forwarded(key) => {
                let worker = self.worker_mut(at);
                let Some(waiting) = worker.forwarding.waiting.get_mut(&key) else { return };
                if waiting.collector.take(outcome) {
                    let Waiting { part, stream, collector } = worker.forwarding.waiting.remove(&key).unwrap();
                    let told = frame::encode(&collector.into_part().into_forwarded(part));
                    self.send(stream, Side::Dialler, Item::Frame(told));
                }
            }
        }
    }

    /// Adds an outcome to the response for a client's request. Then sends every complete response. Each connection gets
    /// its responses in the order of its requests.
    fn answer_client(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        if let Some(writer) = self.writer_of(at, number) {
            return self.take_write_outcome(writer, outcome);
        }
        if let Some(caller) = self.caller_of(at, number) {
            return self.take_batch_outcome(caller, outcome);
        }
        if self.is_team_write(at, number) {
            return self.take_team_outcome(outcome);
        }
        if self.is_hoard_write(at, number) {
            return self.take_hoard_outcome(outcome);
        }
        if let Some(read) = self.read_of(at, number) {
            return self.take_read_outcome(read, outcome);
        }
        let worker = self.worker_mut(at);
        if worker.groups.reads_ends.contains_key(&number) {
            return self.take_group_ends(at, number, outcome);
        }
        if worker.records.has_pushed(number) {
            return self.take_owner_outcome(at, number, outcome);
        }
        let Some((stream, responses)) = worker.requests.handle_outcome(number, outcome) else { return };
        responses.into_iter().for_each(|response| self.send(stream, Side::Dialler, Item::Frame(response)));
    }
}
