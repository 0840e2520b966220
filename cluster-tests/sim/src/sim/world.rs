//! The whole simulation of a run: its nodes and clients, its future events, and the loop that handles the events.

use std::sync::Arc;
use std::time::Duration;

use broky_proto::checkpoint::Checkpoints;
use broky_proto::id::{Member, VBucketCount};
use broky_proto::time::Timestamp;
use broky_ring::command::Command;
use broky_ring::map::MapDiff;
use broky_ring::member::BootId;

use super::How;
use super::checks::Checks;
use super::crew::Crew;
use super::desk::Desk;
use super::faults::{Fault, Nemesis};
use super::flood::Histories;
use super::groups::Groups;
use super::hoard::Hoard;
use super::inbox::Sender;
use super::metadata::{Metadata, WATCH};
use super::mqtt::Mqtt;
use super::network::{Clock, Network, Place};
use super::node::{Node, NodeTimer};
use super::options::Options;
use super::producer::Producer;
use super::raft::{Log, Raft};
use super::reader::Reader;
use super::record::Recorder;
use super::rng::Rng;
use super::schedule::Schedule;
use super::shop::Shop;
use super::streams::{Side, StreamId, Streams};
use super::teams::Teams;
use super::trace::Trace;
use super::worker::{Timer, WorkerId};

/// The virtual time at which a run starts: one day, in nanoseconds. Timestamps are unsigned, so a start at zero would
/// leave no room for earlier times.
const START: Timestamp = Timestamp(86_400_000_000_000);

/// A run is stuck when a tenth of a second of virtual time has more events than this.
const EVENTS_PER_TENTH_MAX: u64 = 1_000_000;

/// A scheduled event. In variants that begin with `usize, u64`, these two fields identify a process. They are the index
/// of its node, and the node's restart counter ([`World::life_of`]). Events of one worker name that worker instead.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// A frame or a signal, such as a close, may have arrived at this side of a connection.
    Arrive(StreamId, Side),
    /// An attempt to connect times out, unless the listener has already accepted the connection.
    DialTimeout(StreamId),
    /// A connection times out: this side closes the connection if a network partition still blocks the link.
    Starve(StreamId, Side),
    /// The same for a connection that a block has stalled.
    Stall(StreamId, Side),
    /// The side that accepted a connection sends the frames that are ready.
    Pump(StreamId),
    /// A timer of a node's control thread fires.
    Node(usize, u64, NodeTimer),
    /// A timer of a worker fires.
    Worker(WorkerId, u64, Timer),
    /// A worker takes the next message of this sender from its inbox.
    Inbox(WorkerId, u64, Sender),
    /// A node gets changes to its cluster map.
    News(usize, u64, Arc<MapDiff>),
    /// A member of the raft group gets the log up to an entry.
    Entries(usize, u64, Arc<Log>),
    /// A process learns that the control plane has registered it, and gets its node id and incarnation.
    Registered(usize, u64, Member),
    /// The control plane gets a message from a node.
    Told(usize, u64, Message),
    /// The control plane looks for silent processes.
    Watch,
    /// The control plane sends the newest cluster map to every node.
    Broadcast,
    Producer(usize),
    /// A producer connects, or sends its waiting messages.
    PushOn(usize),
    Reader(usize),
    /// A worker drives the coordinator of its consumer groups.
    Group(WorkerId, u64),
    /// An operator changes the consumer group with this number.
    Operator(usize),
    /// A member of a consumer group runs its periodic step.
    Member(usize),
    Shop,
    Desk,
    Crew,
    Teams,
    Hoard,
    /// A worker drives its MQTT broker.
    Broker(WorkerId, u64),
    /// The MQTT clients run their periodic step.
    Fleet,
    Fault(Fault),
    Mend(Fault),
}

/// A message from a node to the control plane.
#[derive(Clone, Debug)]
pub(super) enum Message {
    Register(BootId),
    /// A heartbeat, with its time by the sender's clock.
    Beat(Member, broky_proto::id::MapVersion),
    Propose(Command),
    Unreachable(Member),
}

/// The reason why a run failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The broken rule.
    pub rule: &'static str,
    /// The details, as text.
    pub words: String,
}

/// The whole state of a run.
pub(super) struct World {
    pub(super) options: Options,
    pub(super) vbuckets: VBucketCount,
    pub(super) schedule: Schedule<Event>,
    pub(super) network: Network,
    pub(super) streams: Streams,
    pub(super) metadata: Metadata,
    pub(super) raft: Raft,
    pub(super) nodes: Vec<Node>,
    pub(super) producers: Vec<Producer>,
    pub(super) readers: Vec<Reader>,
    /// The readers with checkpoints count as one client.
    pub(super) checkpoints: Checkpoints,
    pub(super) groups: Groups,
    pub(super) shop: Shop,
    pub(super) desk: Desk,
    pub(super) crew: Crew,
    pub(super) teams: Teams,
    pub(super) hoard: Hoard,
    pub(super) mqtt: Mqtt,
    pub(super) nemesis: Nemesis,
    pub(super) checks: Checks,
    pub(super) histories: Histories,
    pub(super) rngs: Rngs,
    /// The present tenth of a second, and its number of events.
    pace: (u64, u64),
    pub(super) output: Output,
}

/// Separate sequences of random numbers, so that a draw by one part of the simulation does not affect the other parts.
pub(super) struct Rngs {
    /// Random numbers for nodes.
    pub(super) nodes: Rng,
    /// Random numbers for producers and readers.
    pub(super) clients: Rng,
    /// Random numbers for messages to and from the control plane.
    pub(super) control: Rng,
    /// Random numbers for the inboxes of workers, and for the worker that gets a connection.
    pub(super) workers: Rng,
    /// Random numbers for the memory that processes need beside their shards.
    pub(super) squeezes: Rng,
    /// Random numbers for the room on disks.
    pub(super) disks: Rng,
    /// Random numbers for the requests that find no room at their node.
    pub(super) overloads: Rng,
}

/// The output of a run, as [`How`] requests it: the trace, the history, and the first broken rule.
pub(super) struct Output {
    pub(super) trace: Trace,
    /// Records the history of the run for the history checker. `None` if recording is off.
    pub(super) recorder: Option<Recorder>,
    /// Whether the run ends as soon as one of the simulator's checks fails.
    pub(super) is_ruled: bool,
    pub(super) failure: Option<Failure>,
}

impl World {
    pub(super) fn new(options: &Options, how: How) -> Self {
        let seed = options.seed;
        let vbuckets = VBucketCount::new(u32::try_from(options.vbuckets).unwrap()).unwrap();
        let mut world = Self {
            vbuckets,
            schedule: Schedule::new(seed, START),
            network: Network::new(options),
            streams: Streams::default(),
            metadata: Metadata::new(options, how.is_recorded),
            raft: Raft::new(seed),
            nodes: Vec::new(),
            producers: Vec::new(),
            readers: Vec::new(),
            checkpoints: Checkpoints::default(),
            groups: Groups::new(seed),
            shop: Shop::new(options),
            desk: Desk::new(options),
            crew: Crew::new(seed, vbuckets, options.crew_fair > 0),
            teams: Teams::new(seed),
            hoard: Hoard::new(seed),
            mqtt: Mqtt::new(options, how),
            nemesis: Nemesis::new(seed),
            histories: Histories::default(),
            checks: Checks::new(vbuckets),
            rngs: Rngs::new(seed),
            pace: (0, 0),
            output: Output::new(options, how),
            options: options.clone(),
        };
        (0..options.nodes).for_each(|_| world.add_node());
        (0..options.producers).for_each(|_| world.add_producer());
        for _ in 0..options.crowd {
            world.add_quiet_reader();
        }
        for _ in 0..options.readers {
            world.add_reader();
        }
        world.add_groups();
        world.step_shop();
        world.step_desk();
        world.step_crew();
        world.step_teams();
        world.step_hoard();
        world.schedule.after(WATCH, Event::Watch);
        world
    }

    pub(super) fn now(&self) -> Timestamp {
        self.schedule.now()
    }

    /// Adds a node and starts it.
    pub(super) fn add_node(&mut self) {
        let drift = i64::try_from(self.options.drift_ppm).unwrap();
        let ppm = i64::try_from(self.rngs.nodes.below(self.options.drift_ppm * 2 + 1)).unwrap() - drift;
        let at = self.nodes.len();
        self.nodes.push(Node {
            name: format!("n{at}"),
            life: 0,
            is_running: false,
            is_paused: false,
            boot: BootId([0; 16]),
            clock: Clock { ppm, origin: START },
            wall_error_ns: 0,
            process: None,
            deferred: Vec::new(),
            saved: None,
        });
        self.start_node(at);
    }

    /// Handles events until the time `until`, or until the run fails.
    pub(super) fn run_until(&mut self, until: Timestamp) {
        while self.output.failure.is_none() && self.now() < until {
            let Some(event) = self.schedule.next() else { return };
            self.check_pace(&event);
            self.handle(event);
        }
    }

    fn check_pace(&mut self, event: &Event) {
        let tenth = self.now().0 / 100_000_000;
        self.pace = (tenth, if tenth == self.pace.0 { self.pace.1 + 1 } else { 1 });
        if self.pace.1 > EVENTS_PER_TENTH_MAX {
            self.end_stuck("time passes", format!("100 ms have over {EVENTS_PER_TENTH_MAX} events, such as {event:?}"));
        }
    }

    /// Fails a run that would not end, also one that continues after other broken rules.
    pub(super) fn end_stuck(&mut self, rule: &'static str, words: String) {
        self.output.is_ruled = true;
        self.fail(rule, words);
    }

    /// Handles events while `is_wanting` returns true. Checks this condition every 100 ms of virtual time. Returns
    /// false if `limit` expires or the run fails first.
    pub(super) fn run_while(&mut self, limit: Duration, mut is_wanting: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.now().plus(limit);
        while self.output.failure.is_none() {
            if !is_wanting(self) {
                return true;
            }
            if self.now() >= end {
                return false;
            }
            let next = self.now().plus(Duration::from_millis(100));
            self.run_until(next);
        }
        false
    }

    pub(super) fn fail(&mut self, rule: &'static str, words: impl Into<String>) {
        let now = self.now();
        self.output.fail(now, rule, words.into());
    }

    pub(super) fn say(&mut self, words: impl FnOnce() -> String) {
        let now = self.now();
        self.output.trace.say(now, words);
    }

    fn handle(&mut self, event: Event) {
        let facts = facts(&event);
        let now = self.now();
        self.output.trace.note(now, facts);
        let drift = Duration::from_nanos((now.0 - START.0) / 1_000_000 * self.options.drift_ppm);
        self.checks.time_to_live.set_time(now, drift);
        match event {
            Event::Arrive(id, side) => self.arrive(id, side),
            Event::DialTimeout(id) => self.give_up_dialling(id),
            Event::Starve(id, side) => self.starve(id, side),
            Event::Stall(id, side) => self.time_out_stall(id, side),
            Event::Pump(id) => self.pump(id),
            Event::Node(at, life, timer) if self.is_for(at, life, || Event::Node(at, life, timer)) => {
                self.handle_node_timer(at, timer);
            }
            Event::Worker(at, life, timer) if self.is_for_worker(at, life, &event) => self.handle_timer(at, timer),
            Event::Inbox(at, life, from) if self.is_for_worker(at, life, &event) => {
                self.take_from_inbox(at, from);
            }
            Event::News(at, life, diff) if self.is_for(at, life, || Event::News(at, life, diff.clone())) => {
                self.learn(at, &diff);
            }
            Event::Entries(at, life, ref log) if self.is_for(at, life, || event.clone()) => self.raft.store(at, log),
            Event::Registered(at, life, member) if self.is_for(at, life, || Event::Registered(at, life, member)) => {
                self.begin(at, member);
            }
            Event::Group(at, life) if self.is_for_worker(at, life, &event) => self.coordinate(at),
            Event::Broker(at, life) if self.is_for_worker(at, life, &event) => self.turn_broker(at),
            Event::Node(..) | Event::News(..) | Event::Entries(..) | Event::Registered(..) => {}
            Event::Worker(..) | Event::Inbox(..) | Event::Group(..) | Event::Broker(..) => {}
            Event::Told(at, life, message) => self.hear(at, life, message),
            Event::Watch => self.watch(),
            Event::Broadcast => self.broadcast(),
            Event::Producer(at) => self.produce(at),
            Event::PushOn(at) => self.push_on(at),
            Event::Reader(at) => self.read(at),
            Event::Member(at) => self.take_part(at),
            Event::Shop => self.step_shop(),
            Event::Desk => self.step_desk(),
            Event::Crew => self.step_crew(),
            Event::Teams => self.step_teams(),
            Event::Hoard => self.step_hoard(),
            Event::Fleet => self.step_fleet(),
            Event::Operator(group) => self.change_group(group),
            Event::Fault(fault) => self.strike(fault),
            Event::Mend(fault) => self.mend(fault),
        }
        if let Some(words) = self.metadata.broken.take() {
            self.fail("control", words);
        }
        self.record_decisions();
    }

    /// Whether node `at` can handle an event now. False if the event's process has ended: the node is down, or its
    /// restart counter differs from `life`. Also false while the node is paused; the event that `again` returns then
    /// runs after the pause.
    fn is_for(&mut self, at: usize, life: u64, again: impl FnOnce() -> Event) -> bool {
        let Some(node) = self.nodes.get_mut(at).filter(|node| node.is_running && node.life == life) else {
            return false;
        };
        if node.is_paused {
            node.deferred.push(again());
        }
        !node.is_paused
    }

    /// Like [`World::is_for`], but the event also waits while the worker is stalled.
    fn is_for_worker(&mut self, at: WorkerId, life: u64, event: &Event) -> bool {
        if !self.is_for(at.node, life, || event.clone()) {
            return false;
        }
        let is_stalled = self.worker(at).is_stalled;
        if is_stalled {
            self.nodes[at.node].deferred.push(event.clone());
        }
        !is_stalled
    }

    /// Identifies a node's current process: the number grows with each restart. Always 0 for clients and the control
    /// plane. A connection is dead if this number has changed since the connection opened.
    pub(super) fn life_of(&self, place: Place) -> u64 {
        match place {
            Place::Node(at) => self.nodes[at].life,
            Place::Client(_) | Place::Control => 0,
        }
    }
}

impl Rngs {
    fn new(seed: u64) -> Self {
        Self {
            nodes: Rng::stream(seed, "nodes"),
            clients: Rng::stream(seed, "work"),
            control: Rng::stream(seed, "control"),
            workers: Rng::stream(seed, "workers"),
            squeezes: Rng::stream(seed, "squeezes"),
            disks: Rng::stream(seed, "disks"),
            overloads: Rng::stream(seed, "overloads"),
        }
    }
}

impl Output {
    fn new(options: &Options, how: How) -> Self {
        Self {
            trace: Trace::new(how.words),
            recorder: how.is_recorded.then(|| Recorder::new(options, START)),
            is_ruled: how.is_ruled,
            failure: None,
        }
    }

    /// Adds a broken rule to the trace. If `is_ruled` is set, the first broken rule becomes the run's failure.
    fn fail(&mut self, now: Timestamp, rule: &'static str, words: String) {
        self.trace.say(now, || format!("FAILED {rule}: {words}"));
        if self.is_ruled {
            self.failure.get_or_insert(Failure { rule, words });
        }
    }
}

/// Numbers that distinguish an event from other events in the trace.
fn facts(event: &Event) -> [u64; 4] {
    let number = |at: usize| at as u64;
    match event {
        Event::Arrive(id, side) => [1, id.0, u64::from(*side == Side::Dialler), 0],
        Event::DialTimeout(id) => [2, id.0, 0, 0],
        Event::Starve(id, side) => [3, id.0, u64::from(*side == Side::Dialler), 0],
        Event::Stall(id, side) => [42, id.0, u64::from(*side == Side::Dialler), 0],
        Event::Pump(id) => [4, id.0, 0, 0],
        Event::Node(at, life, timer) => [5, number(*at), *life, *timer as u64],
        Event::Worker(at, life, timer) => [18, at.code(), *life, timer_code(*timer)],
        Event::Inbox(at, life, Sender::Control) => [19, at.code(), *life, 0],
        Event::Inbox(at, life, Sender::Worker(from)) => [20, at.code(), *life, u64::from(*from)],
        Event::News(at, life, diff) => [6, number(*at), *life, diff.version.0],
        Event::Registered(at, life, member) => [7, number(*at), *life, member.incarnation.0],
        Event::Told(at, life, message) => [8, number(*at), *life, message_code(message)],
        Event::Entries(at, life, log) => [30, number(*at), *life, log.last],
        Event::Watch => [9, 0, 0, 0],
        Event::Broadcast => [10, 0, 0, 0],
        Event::Producer(at) => [11, number(*at), 0, 0],
        Event::PushOn(at) => [15, number(*at), 0, 0],
        Event::Reader(at) => [12, number(*at), 0, 0],
        Event::Fault(fault) => [13, fault.code(), 0, 0],
        Event::Mend(fault) => [14, fault.code(), 0, 0],
        Event::Group(at, life) => [16, at.code(), *life, 0],
        Event::Shop => [22, 0, 0, 0],
        Event::Desk => [25, 0, 0, 0],
        Event::Crew => [26, 0, 0, 0],
        Event::Teams => [40, 0, 0, 0],
        Event::Hoard => [41, 0, 0, 0],
        Event::Broker(at, life) => [23, at.code(), *life, 0],
        Event::Fleet => [24, 0, 0, 0],
        Event::Operator(group) => [21, number(*group), 0, 0],
        Event::Member(at) => [17, number(*at), 0, 0],
    }
}

fn timer_code(timer: Timer) -> u64 {
    match timer {
        Timer::Tick => 4,
        Timer::Flush => 5,
        Timer::Notice => 6,
        Timer::Heartbeat => 7,
        Timer::Retries => u64::MAX,
        Timer::Reroute => 8,
        Timer::Link(_, member) => 9 + member.incarnation.0,
    }
}

fn message_code(message: &Message) -> u64 {
    match message {
        Message::Register(_) => 1,
        Message::Beat(..) => 2,
        Message::Propose(_) => 3,
        Message::Unreachable(_) => 4,
    }
}
