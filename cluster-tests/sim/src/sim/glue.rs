//! Drives a simulated worker's core: fires its timers, shows each step to the checks, and carries out the effects. In a real
//! node, `node::worker` does this work.

use std::time::Duration;

use broky_delivery::{HEARTBEAT_SLOTS, Poll};
use broky_proto::forward;
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_shard::{DepartureReason, LinkNotice, NOTICE_DELAY, Outbox, ReaderId, Shard, TICK};
use bytes::Bytes;

use super::frames::{deframed, joined};
use super::inbox::{Sender, ToWorker};
use super::runtime::StepRuntime;
use super::streams::{Item, Kind, Party, Side};
use super::worker::{Core, Effects, Timer, WorkerId};
use super::world::{Event, Message, World};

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
                let due = worker.timers.ticked_at.plus(worker.core.shard.tick_pause());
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
                    self.drive(at, |core, node, out| core.expire_values(node, node.time, out));
                }
                self.timer(at, HEARTBEAT, Timer::Heartbeat);
            }
            Timer::Retries => {
                self.act(at, |shard, out, _| shard.age_retries(out));
                self.timer(at, broky_replication::retry_window_step(), Timer::Retries);
            }
            Timer::Reroute => {
                self.worker_mut(at).timers.is_reroute_due = false;
                self.drive(at, |core, node, out| core.handle_timeout(node, out));
            }
            Timer::Link(purpose, member) => self.dial_link(at, purpose, member),
        }
    }

    /// The wall clock of a worker's node, in Unix nanoseconds.
    pub(super) fn wall_clock(&self, at: WorkerId) -> i64 {
        WALL_ORIGIN_NS + i64::try_from(self.clock(at).0).unwrap() + self.nodes[at.node].wall_error_ns
    }

    /// Calls `change` on a worker's shard, checks the invariants, and carries out the effects.
    pub(super) fn act<T>(&mut self, at: WorkerId, change: impl FnOnce(&mut Shard, &mut Outbox, Timestamp) -> T) -> T {
        self.drive(at, |core, node, out| {
            let now = node.now;
            core.act(node, out, |shard, out| change(shard, out, now))
        })
    }

    /// Runs a step of a worker's core, checks the invariants, and carries out the effects.
    pub(super) fn drive<T>(
        &mut self,
        at: WorkerId,
        step: impl FnOnce(&mut Core, &mut StepRuntime, &mut Effects) -> T,
    ) -> T {
        let mut node = self.runtime(at);
        let mut out = Effects::default();
        let core = &mut self.worker_mut(at).core;
        if core.shard.tick_pause() == broky_shard::IDLE_PERIOD {
            core.shard.handle_time(node.now);
        }
        let done = step(core, &mut node, &mut out);
        self.end_step(at, node);
        self.carry_out(at, out);
        done
    }

    /// Runs a poll of a worker's core, which changes no log and can only send posts.
    pub(super) fn poll_core<T>(&mut self, at: WorkerId, poll: impl FnOnce(&mut Core, &mut StepRuntime) -> T) -> T {
        let mut node = self.runtime(at);
        let done = poll(&mut self.worker_mut(at).core, &mut node);
        self.end_step(at, node);
        done
    }

    pub(super) fn poll_subscription(&mut self, at: WorkerId, id: ReaderId) -> Poll {
        self.poll_core(at, |core, node| core.poll_subscription(node, id))
    }

    fn runtime(&self, at: WorkerId) -> StepRuntime {
        let waiting_bytes = self.worker(at).waiting_bytes;
        StepRuntime { now: self.clock(at), time: self.push_time(at), waiting_bytes, ..StepRuntime::default() }
    }

    /// Shows a step to the checks, and sends its posts.
    fn end_step(&mut self, at: WorkerId, node: StepRuntime) {
        self.worker_mut(at).waiting_bytes = node.waiting_bytes;
        for (request, push, ticket) in &node.stored {
            self.checks.time_to_live.note_offered(request, push);
            self.await_answer(at, request, push, *ticket);
        }
        if let Some(replies) = &node.replies {
            self.look_at(at);
            self.record_node(at.node);
            for reply in replies {
                self.see_answer(at, reply);
                self.record_answer(at, &reply.outcome);
            }
            if self.output.is_ruled {
                self.worker(at).core.shard.check_invariants();
            }
        }
        for (to, post) in node.posts {
            self.post(Sender::Worker(at.shard), WorkerId { shard: to.0, ..at }, ToWorker::Post(post));
        }
    }

    fn carry_out(&mut self, at: WorkerId, mut effects: Effects) {
        let has_recovered = effects.shard.has_recovered;
        effects.woken_sources.into_iter().for_each(|ticket| self.wake_owner(at, ticket));
        self.carry_out_for_shard(at, &mut effects.shard);
        for (stream, outcome) in effects.to_forwarders {
            if self.streams.get(stream).is_some_and(|it| it.end(Side::Listener).is_open) {
                self.send(stream, Side::Dialler, Item::Frame([outcome.head, outcome.body].concat().into()));
            }
        }
        effects.forwards.into_iter().for_each(|(member, part)| self.forward(at, member, part.encode()));
        // A caller may send its next request at once, which must not overtake the forwarded parts.
        effects.answers.into_iter().for_each(|answer| self.answer(at, answer));
        self.checks.coverage.overloads += u64::from(effects.has_refused);
        if has_recovered {
            self.handle_recovered(at);
        }
        self.start_timers(at, effects.is_rerouting);
        let worker = self.worker(at);
        assert!(worker.waiting_bytes == 0 || worker.core.requests.count() > 0, "{at} counts answered requests");
    }

    fn carry_out_for_shard(&mut self, at: WorkerId, out: &mut Outbox) {
        self.use_connections(at, out);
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
        let leader = self.worker(at).core.shard.config().me;
        for command in std::mem::take(&mut out.proposals).into_commands(leader) {
            self.send_control(at.node, Message::Propose(command));
        }
        for (name, member, request) in out.histories.drain(..) {
            self.fetch_history(at, name, member, request);
        }
        if out.has_new_wants {
            self.link_up(at);
        }
        if out.wants_floors {
            self.hasten_floors(at.node);
        }
    }

    fn handle_recovered(&mut self, at: WorkerId) {
        let shard = &mut self.worker_mut(at).core.shard;
        let leader = shard.config().me;
        shard.take_recovered().into_iter().for_each(|recovered| self.judge_recovery(leader, recovered));
        self.look_at(at);
        self.follow_map_with_groups(at);
        self.follow_map_with_broker(at);
    }

    fn start_timers(&mut self, at: WorkerId, is_rerouting: bool) {
        let worker = self.worker_mut(at);
        if worker.core.shard.needs_flush() && !std::mem::replace(&mut worker.timers.is_flush_due, true) {
            let wait = Duration::from_nanos(self.rngs.nodes.below(100_000));
            self.timer(at, wait, Timer::Flush);
        }
        let worker = self.worker_mut(at);
        if let Some(next) = worker.core.router().next_timeout().filter(|_| is_rerouting)
            && !std::mem::replace(&mut worker.timers.is_reroute_due, true)
        {
            self.timer(at, next.since(self.clock(at)).max(Duration::from_millis(1)), Timer::Reroute);
        }
    }

    /// Carries out the actions that wake readers, send frames and close connections.
    fn use_connections(&mut self, at: WorkerId, out: &mut Outbox) {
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
        for (side, (id, frame)) in down.into_iter().chain(up).chain(asks) {
            self.send_frame(id, side, joined(&frame));
        }
        cut.into_iter().for_each(|id| self.close(id, Side::Listener, true));
        closed.into_iter().for_each(|(id, side)| self.close(id, side, false));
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

    fn forward(&mut self, at: WorkerId, member: Member, frame: Bytes) {
        let (.., push) = forward::decode(deframed(frame.clone())).unwrap();
        self.count_forwarded(&push);
        let id = match self.worker_mut(at).forwarding.outgoing.get(&member).copied() {
            Some(id) => id,
            None => {
                let Some(to) = self.node_of(member) else {
                    return self.drive(at, |core, node, out| core.handle_forward_end(node, member, false, out));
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
}
