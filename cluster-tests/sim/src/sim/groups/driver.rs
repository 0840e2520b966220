//! Drives the real [`Coordinator`] of a simulated worker: passes inputs to it, fires its timeouts, and carries out its
//! actions. In a real node, `node::worker::groups` does this work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_group::{Action, CallId, Coordinator, Ends, Host, Settings};
use broky_host::shard_view::MappedShard;
use broky_host::worker::OwnerTicket;
use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use broky_shard::Shard;
use bytes::Bytes;

use super::host::{SimHost, SimShard};
use super::observer::Observer;
use crate::sim::checks::View;
use crate::sim::desk::Scene;
use crate::sim::streams::StreamId;
use crate::sim::worker::WorkerId;
use crate::sim::world::{Event, World};

/// The simulator checks the invariants of a group only while it holds at most this many messages, because the check visits
/// every message.
const CHECKED_MAX: usize = 256;
/// A turn that is later than this has waited for the end of a pause.
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// The same for a stall, which a coordinator may notice.
const STALL_MIN: Duration = Duration::from_millis(45);
/// For this time after a pause, a worker has unread input.
const UNREAD_FOR: Duration = Duration::from_millis(20);
/// About the memory of a message besides its payload, with its share of the records that it causes.
const MESSAGE_OVERHEAD_BYTES: u64 = 1_000;
/// The shortest time between two turns of a driver.
const TURN_MIN: Duration = Duration::from_micros(10);
/// A coordinator *spins* when it asks for so many turns in a row without a pause, beside the steps of its bulk work.
const HURRIED_TURNS_MAX: u64 = 10_000;
/// A load is the longest bulk work. It visits each job at most so often.
const VISITS_PER_JOB: u64 = 4;

/// The coordinator of a worker, with its calls.
pub(in crate::sim) struct Driver {
    coordinator: Coordinator,
    /// The connections of the members' calls. An operator's call has none.
    pub(super) calls: BTreeMap<CallId, StreamId>,
    /// The outcomes of pushes, for the next turn.
    pub(in crate::sim) pushed: Vec<(broky_group::Ticket, PushResponse)>,
    /// The subscriptions that the next turn polls.
    pub(in crate::sim) woken: BTreeSet<OwnerTicket>,
    /// The answers to questions for ends, for the next turn.
    pub(super) ends: Vec<(CallId, Result<Ends, Refusal>)>,
    /// The model of each group that runs here, or has run here.
    pub(super) views: BTreeMap<usize, View>,
    /// When the driver runs next.
    turn_at: Option<Timestamp>,
    /// Until this time, the input of the latest pause counts as unread.
    unread_until: Timestamp,
    /// When the latest stall or pause has ended.
    late_at: Timestamp,
    /// The turns in a row after which the next one was due at once.
    hurried_turns: u64,
    /// The jobs that one step of bulk work visits. Some worlds have tiny steps.
    step_jobs: u64,
}

impl Driver {
    pub(in crate::sim) fn new(settings: Settings) -> Self {
        Self {
            step_jobs: settings.step_jobs as u64,
            coordinator: Coordinator::new(settings),
            calls: BTreeMap::new(),
            pushed: Vec::new(),
            woken: BTreeSet::new(),
            ends: Vec::new(),
            views: BTreeMap::new(),
            turn_at: None,
            unread_until: Timestamp::default(),
            late_at: Timestamp::default(),
            hurried_turns: 0,
        }
    }
}

impl World {
    /// Schedules a turn of a worker's driver after `wait`, unless an earlier turn is already scheduled.
    pub(in crate::sim) fn give_turn(&mut self, at: WorkerId, wait: Duration) {
        let (turn, life) = (self.now().plus(wait), self.nodes[at.node].life);
        let driver = &mut self.worker_mut(at).groups;
        if driver.turn_at.is_none_or(|known| turn < known) {
            driver.turn_at = Some(turn);
            self.schedule.at(turn, Event::Group(at, life));
        }
    }

    pub(in crate::sim) fn follow_map_with_groups(&mut self, at: WorkerId) {
        if self.options.has_records() {
            self.note_living(at.node);
            self.tell(at, Coordinator::handle_map);
        }
    }

    /// Passes the waiting outcomes and deliveries to a coordinator, and fires its timeout.
    pub(in crate::sim) fn coordinate(&mut self, at: WorkerId) {
        let now = self.now();
        let driver = &mut self.worker_mut(at).groups;
        // When `give_turn` moves a turn to an earlier time, the old event stays in the schedule.
        let Some(due) = driver.turn_at.take_if(|turn| *turn <= now) else { return };
        if now.since(due) >= PAUSE_MIN {
            // A coordinator that hardly runs between its stalls must let deadlines expire in the time that it has.
            let has_hardly_run = due.since(driver.late_at) < 3 * UNREAD_FOR;
            driver.unread_until = now.plus(if has_hardly_run { TURN_MIN } else { UNREAD_FOR });
        }
        if now.since(due) >= STALL_MIN {
            driver.late_at = now;
        }
        let pushed = std::mem::take(&mut driver.pushed);
        let woken = std::mem::take(&mut driver.woken);
        for (id, response) in pushed {
            self.tell(at, |coordinator, host, out| coordinator.handle_pushed(host, id, Ok(response), out));
        }
        for (call, ends) in std::mem::take(&mut self.worker_mut(at).groups.ends) {
            self.tell(at, |coordinator, host, out| coordinator.handle_ends(host, call, ends, out));
        }
        woken.into_iter().for_each(|ticket| self.read_for_owner(at, ticket));
        self.tell(at, Coordinator::handle_timeout);
        if self.output.is_ruled {
            self.worker(at).groups.coordinator.check_invariants(CHECKED_MAX);
        }
        self.check_spin(at);
    }

    /// A real coordinator that always has a timeout due takes a whole core.
    fn check_spin(&mut self, at: WorkerId) {
        let now = self.clock(at);
        // Each group has its own job for a message, and one coordinator can load all groups.
        let jobs_max = self.checks.coverage.acked * self.options.groups.max(1);
        let driver = &mut self.worker_mut(at).groups;
        let is_hurried = driver.coordinator.next_timeout().is_some_and(|next| next.since(now) < TURN_MIN);
        driver.hurried_turns = if is_hurried { driver.hurried_turns + 1 } else { 0 };
        let turns = driver.hurried_turns;
        if turns > HURRIED_TURNS_MAX + VISITS_PER_JOB * jobs_max / driver.step_jobs {
            self.end_stuck("no spin", format!("the coordinator of {at} takes {turns} turns without a pause"));
        }
    }

    /// Passes an input to a worker's coordinator, checks its steps, and carries out its actions.
    pub(in crate::sim) fn tell<T>(
        &mut self,
        at: WorkerId,
        input: impl FnOnce(&mut Coordinator, &mut dyn Host, &mut Vec<Action>) -> T,
    ) -> T {
        let clock = broky_group::Clock {
            now: self.clock(at),
            unix_ns: self.wall_clock(at),
            cluster_ns: self.cluster_clock(at),
            calendar_ns: self.calendar_clock(at),
        };
        let traffic_bytes = self.checks.coverage.acked * (self.options.payload_bytes + MESSAGE_OVERHEAD_BYTES);
        let process = self.nodes[at.node].process.as_mut().unwrap();
        let worker = &mut process.workers[usize::from(at.shard)];
        let Driver { coordinator, views, unread_until, .. } = &mut worker.groups;
        let (checks, specs, map) = (&mut self.checks, &mut self.groups.all, self.metadata.map());
        let (trace, time) = (&mut self.output.trace, self.schedule.now());
        let has_just_resumed = time < *unread_until;
        let observer = Observer {
            has_just_resumed,
            shop: &mut self.shop,
            desk: &mut self.desk,
            crew: &mut self.crew,
            traffic_bytes,
            at,
            now: clock.now,
            cluster_ns: clock.cluster_ns,
            time,
            views,
            checks,
            specs,
            map,
            trace,
            broken: Ok(()),
        };
        let shard = SimShard { real: MappedShard(&worker.core.shard, &worker.map), is_small: self.options.has_desk() };
        let mut host = SimHost { clock, shard, demands: &mut process.rounds_of_groups.demands, observer };
        let mut out = Vec::new();
        let result = input(coordinator, &mut host, &mut out);
        let (sound, next) = (host.observer.broken, coordinator.next_timeout());
        self.judge(sound);
        out.into_iter().for_each(|action| self.carry_out_for_group(at, action));
        if let Some(next) = next {
            self.give_turn(at, self.nodes[at.node].clock.takes(next.since(clock.now)).max(TURN_MIN));
        }
        result
    }

    /// Passes a response to the desk. `None` ends the call.
    fn pass_to_desk(&mut self, at: WorkerId, call: CallId, frame: Option<Bytes>) {
        let mut scene = Scene {
            at,
            time: self.now(),
            node_time: self.clock(at),
            horizon: self.checks.time_to_live.horizon(),
            map: self.metadata.map(),
            coverage: &mut self.checks.coverage.desk,
        };
        let sound = self.desk.hear(&mut scene, (at, self.nodes[at.node].life), call, frame);
        self.judge(sound);
    }

    fn carry_out_for_group(&mut self, at: WorkerId, action: Action) {
        let has_desk = self.options.has_desk();
        let of_shop = (self.options.shop_every_ms > 0).then(|| (at, self.nodes[at.node].life));
        let of_teams = self.options.has_teams().then(|| (at, self.nodes[at.node].life));
        let of_crew = self.options.has_crew().then(|| (at, self.nodes[at.node].life));
        let driver = &mut self.nodes[at.node].process.as_mut().unwrap().workers[usize::from(at.shard)].groups;
        match action {
            Action::Respond(call, frame) | Action::Show(call, frame) | Action::Heartbeat(call, frame) if has_desk => {
                self.pass_to_desk(at, call, Some(frame))
            }
            Action::Respond(call, frame) | Action::Show(call, frame) | Action::Heartbeat(call, frame) => {
                self.shop.workers.heard.extend(of_shop.map(|to| (to, call, Some(frame.clone()))));
                self.crew.heard.extend(of_crew.map(|to| (to, call, Some(frame.clone()))));
                self.teams.heard.extend(of_teams.map(|to| (to, call, Some(frame.clone()))));
                driver
                    .calls
                    .get(&call)
                    .copied()
                    .into_iter()
                    .for_each(|id| self.pass_to_member(at, id, Some(frame.clone())));
            }
            Action::End(call, refusal) => {
                self.shop.workers.heard.extend(of_shop.map(|to| (to, call, None)));
                self.crew.heard.extend(of_crew.map(|to| (to, call, None)));
                self.teams.heard.extend(of_teams.map(|to| (to, call, None)));
                driver.calls.remove(&call).into_iter().for_each(|id| self.pass_to_member(at, id, None));
                if has_desk {
                    self.pass_to_desk(at, call, None);
                }
                refusal.into_iter().for_each(|refusal| self.say(|| format!("{at} ends a call: {refusal}")));
            }
            Action::Records(action) => {
                self.carry_out_for_records(at, action, OwnerTicket::Group, Shard::set_group_bytes)
            }
            Action::AskStarts(call) => {
                let starts = self.starts_at_leaders();
                self.tell(at, |coordinator, host, out| coordinator.handle_starts(host, call, starts, out));
            }
            Action::AskEnds(call, vbuckets) => self.ask_ends_for_group(at, call, &vbuckets),
            Action::Claim(group, bytes) => self.worker_mut(at).core.shard.claim(group.as_str(), bytes),
            Action::CountSaving(bytes) => {
                let config = self.worker_mut(at).core.shard.config();
                config.memory.set_saving_bytes(config.shard, bytes);
            }
            Action::RequestRound => self.request_round(at.node),
            Action::Note(name, note) => self.say(|| format!("group {name} at {at}: {note:?}")),
            // A simulated member sends nothing until it has joined, and a simulated node has no data directory.
            Action::Listen(_) | Action::Deleted(..) | Action::SaveDefinition(_) => {}
        }
    }
}
