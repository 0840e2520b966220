//! The streams and timers of a producer's lanes. In the client library, one background task per lane does this work
//! (`clients/rust/src/producer/driver.rs`).
//!
//! This driver differs from the library's in these ways:
//! - It has no heartbeats, so a silent node counts as dead, as behind a proxy.
//! - It removes idle lanes after seconds, because a run is too short for the library's limit.
//! - After the faults, it applies no delivery timeout. That timeout would hide a message that never gets an outcome.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broky_client::pure_producer::{Backoff, Next, Patience, Retries, Retry, Slot, Window, parse_topology};
use broky_proto::id::VBucketId;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, PushResponse, TopologyResponse};
use bytes::Bytes;
use prost::Message as _;

use super::{Producer, Reach, SILENCE_TIMEOUT};
use crate::sim::blocks::{Passage, Scope};
use crate::sim::frames::deframed;
use crate::sim::network::Place;
use crate::sim::streams::{Item, Kind, Party, Side, StreamId};
use crate::sim::world::{Event, World};

const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// The address of the load balancer. No cluster map lists it.
const BALANCER: &str = "balancer";
/// The probability that a check of the timeouts removes an idle lane, in thousandths.
const REMOVAL_PER_MILLE: u64 = 10;

/// The state of one lane outside the router.
pub(super) struct Lane {
    stream: Option<Stream>,
    retries: Retries,
    patience: Patience,
    /// The address that has failed last. The next stream prefers another one.
    avoid: Option<Arc<str>>,
    /// The end of the running pause. Then the lane resends, or connects if it has no stream.
    resumes: Option<Timestamp>,
}

struct Stream {
    id: StreamId,
    address: Arc<str>,
    /// When the node accepted the stream. `None` while the lane dials.
    accepted: Option<Timestamp>,
    /// The start of the node's current silence.
    heard: Timestamp,
    /// Whether `heard` is the time at which the lane sent its oldest unanswered request.
    is_timed: bool,
    /// When the lane sent each unanswered request, oldest first.
    sent: VecDeque<Timestamp>,
}

/// The reason why a lane's stream ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stop {
    /// The lane moves to its target node.
    Move,
    /// The lane moves to a leader of its rejected messages.
    Elsewhere,
    /// The stream broke, or the lane has given up on the node.
    Lost,
}

impl Producer {
    /// Applies a newer cluster map, which also ends all pauses.
    pub(super) fn handle_map(&mut self, now: Timestamp, map: TopologyResponse) {
        self.router.handle_map(&parse_topology(map).unwrap(), self.instant(now));
        self.lanes.values_mut().filter_map(|lane| lane.resumes.as_mut()).for_each(|resumes| *resumes = now);
    }

    /// The slots of all lanes, including those that the router has just opened.
    fn slots(&mut self) -> Vec<Slot> {
        for slot in self.router.take_unattended() {
            let retries = Retries::new(Backoff::new(BACKOFF_FIRST, BACKOFF_MAX), SILENCE_TIMEOUT);
            let lane = Lane { stream: None, retries, patience: Patience::default(), avoid: None, resumes: None };
            self.lanes.insert(slot, lane);
        }
        self.lanes.keys().copied().collect()
    }

    /// `None` if the producer has left this stream.
    fn slot_of(&self, id: StreamId) -> Option<Slot> {
        let has_stream = |lane: &Lane| lane.stream.as_ref().is_some_and(|stream| stream.id == id);
        self.lanes.iter().find(|(_, lane)| has_stream(lane)).map(|(slot, _)| *slot)
    }

    fn lane(&mut self, slot: Slot) -> &mut Lane {
        self.lanes.get_mut(&slot).unwrap()
    }

    /// Takes the next request of a lane that has a stream.
    fn next_request(&mut self, now: Timestamp, slot: Slot) -> Option<Bytes> {
        let request = self.router.next_request(slot)?;
        let stream = self.lane(slot).stream.as_mut().unwrap();
        if stream.sent.is_empty() {
            stream.heard = now;
            stream.is_timed = true;
        }
        stream.sent.push_back(now);
        Some(request)
    }

    /// Notes the timing of a response.
    fn note_response(&mut self, now: Timestamp, slot: Slot, response: &PushResponse) {
        let lane = self.lanes.get_mut(&slot).unwrap();
        let stream = lane.stream.as_mut().unwrap();
        let took = now.since(std::mem::replace(&mut stream.heard, now));
        let is_timed = std::mem::take(&mut stream.is_timed);
        lane.patience.handle_answer(took, is_timed);
        if is_timed {
            self.router.act(slot, |window| window.note_round_trip(took));
        }
        if let Some(sent) = stream.sent.pop_front() {
            let vbuckets = response.positions.iter().map(|it| VBucketId(u16::try_from(it.vbucket).unwrap()));
            self.served.extend(vbuckets.map(|vbucket| (vbucket, sent)));
        }
    }

    /// Whether a lane has waited too long for an answer.
    fn is_silent(&mut self, now: Timestamp, slot: Slot) -> bool {
        let lane = self.lanes.get_mut(&slot).unwrap();
        let Some(stream) = lane.stream.as_ref().filter(|stream| !stream.sent.is_empty()) else { return false };
        let is_silent = now.since(stream.heard) > lane.patience.limit(self.router.is_at_leader(slot), SILENCE_TIMEOUT);
        if is_silent {
            lane.patience.handle_timeout();
        }
        is_silent
    }
}

impl World {
    /// Lets each lane of a producer end its pause, connect, and send its requests.
    pub(in crate::sim) fn push_on(&mut self, at: usize) {
        let now = self.now();
        for slot in self.producers[at].slots() {
            let this = &mut self.producers[at];
            let lane = this.lanes.get_mut(&slot).unwrap();
            let has_resumed = lane.resumes.take_if(|resumes| *resumes <= now).is_some();
            let Some(id) = lane.stream.as_ref().map(|stream| stream.id) else {
                if lane.resumes.is_none() {
                    self.connect(at, slot);
                }
                continue;
            };
            if has_resumed {
                this.router.act(slot, Window::handle_retry);
                if this.router.window(slot).is_empty() {
                    lane.retries.end_rejections();
                }
            }
            while let Some(request) = self.producers[at].next_request(now, slot) {
                self.send(id, Side::Listener, Item::Frame(request));
            }
        }
    }

    /// Connects a lane to the node that the router names, or else to any node.
    fn connect(&mut self, at: usize, slot: Slot) {
        let this = &mut self.producers[at];
        let lane = &this.lanes[&slot];
        let way_out = lane.avoid.as_ref().and_then(|avoid| this.router.way_out(slot, avoid, lane.retries.turn()));
        let wanted = way_out.or_else(|| this.router.target(slot)).filter(|it| Some(it) != lane.avoid.as_ref());
        let any = usize::try_from(this.rng.below(self.nodes.len() as u64)).unwrap();
        let any = any.checked_rem(this.entrances.len()).map_or(any, |index| this.entrances[index]);
        let is_balanced = this.reach == Reach::Balancer;
        let node = wanted.filter(|_| !is_balanced).map_or(any, |address| self.node_at(&address));
        let address: Arc<str> = if is_balanced { BALANCER.into() } else { self.nodes[node].name.as_str().into() };
        let to = self.any_worker(node);
        let id = self.dial(Kind::Push { producer: at }, Party::Client(at), to);
        self.say(|| format!("producer {at}: {slot:?} dials {address} on {id:?}"));
        let stream = Stream { id, address, accepted: None, heard: self.now(), is_timed: false, sent: VecDeque::new() };
        self.producers[at].lane(slot).stream = Some(stream);
    }

    pub(in crate::sim) fn connected(&mut self, at: usize, id: StreamId) {
        let now = self.now();
        let this = &mut self.producers[at];
        let Some(slot) = this.slot_of(id) else { return };
        let lane = this.lanes.get_mut(&slot).unwrap();
        let stream = lane.stream.as_mut().unwrap();
        stream.accepted = Some(now);
        this.router.handle_connect(slot, &stream.address);
        lane.patience.handle_connect(&stream.address, this.router.is_at_leader(slot));
        self.push_on(at);
    }

    /// Handles a broken connection, or a failed attempt to connect.
    pub(in crate::sim) fn disconnected(&mut self, at: usize, id: StreamId) {
        if let Some(slot) = self.producers[at].slot_of(id) {
            self.stop_stream(at, slot, Stop::Lost);
        }
    }

    pub(in crate::sim) fn take_response(&mut self, at: usize, id: StreamId, bytes: Bytes) {
        let now = self.now();
        let Some(slot) = self.producers[at].slot_of(id) else { return };
        let response = PushResponse::decode(deframed(bytes)).unwrap();
        let full = response.outcomes.iter().filter(|outcome| outcome.code() == ErrorCode::BacklogFull);
        full.clone().for_each(|outcome| self.show_rejection(&outcome.reason));
        let this = &mut self.producers[at];
        self.checks.coverage.groups.rejected += full.map(|outcome| u64::from(outcome.count)).sum::<u64>();
        self.output.trace.say(now, || format!("producer {at}: {slot:?} gets {:?}", response.outcomes));
        this.note_response(now, slot, &response);
        match this.router.act(slot, |window| window.handle_response(response)) {
            Ok(Next::Continue) => this.lane(slot).retries.handle_answer(),
            Ok(Next::Wait) => self.retry(at, slot),
            Ok(Next::Throttled) => self.throttle(at, slot),
            Ok(Next::Leave) => self.stop_stream(at, slot, Stop::Lost),
            Ok(Next::Drained) => self.stop_stream(at, slot, Stop::Move),
            Err(violation) => return self.fail("outcomes", format!("producer {at}: {violation}")),
        }
        self.producers[at].router.settle_changeover();
        self.take_outcomes(at);
        self.push_on(at);
    }

    fn retry(&mut self, at: usize, slot: Slot) {
        let now = self.producers[at].instant(self.now());
        let this = &mut self.producers[at];
        let lane = this.lanes.get_mut(&slot).unwrap();
        let address = &lane.stream.as_ref().unwrap().address;
        let turn = lane.retries.turn();
        match lane.retries.handle_rejection(now, || this.router.way_out(slot, address, turn).is_some()) {
            Retry::Here => {
                let wait = lane.retries.next_pause(this.rng.next());
                self.pause_lane(at, slot, wait);
            }
            Retry::AtLeader => self.stop_stream(at, slot, Stop::Elsewhere),
            Retry::Leave(_) => self.stop_stream(at, slot, Stop::Lost),
        }
    }

    fn throttle(&mut self, at: usize, slot: Slot) {
        let this = &mut self.producers[at];
        this.router.act(slot, |window| window.handle_backlog_full(this.on_backlog_full));
        let summary = this.router.window(slot).summary();
        let jitter = this.rng.next();
        let wait = this.lane(slot).retries.handle_backlog_full(summary, jitter);
        self.pause_lane(at, slot, wait);
    }

    fn pause_lane(&mut self, at: usize, slot: Slot, wait: Duration) {
        self.producers[at].lane(slot).resumes = Some(self.now().plus(wait));
        self.schedule.after(wait, Event::PushOn(at));
    }

    /// Checks the timeouts of a producer's lanes, moves their streams to the leaders, and removes idle lanes.
    pub(super) fn check_lanes(&mut self, at: usize) {
        let now = self.now();
        let instant = self.producers[at].instant(now);
        for slot in self.producers[at].slots() {
            let this = &mut self.producers[at];
            let time_out = |window: &mut Window| window.handle_timeout(instant, "the delivery timeout");
            let is_owed = !self.nemesis.is_calm && this.router.act(slot, time_out);
            this.router.handle_timeout(instant);
            this.router.settle_changeover();
            if is_owed || this.is_silent(now, slot) {
                self.stop_stream(at, slot, Stop::Lost);
            } else if !this.router.window(slot).is_empty() {
                self.return_to_target(at, slot);
            } else if this.router.is_over(slot) || this.router.is_spare(slot) && this.rng.chance(REMOVAL_PER_MILLE) {
                this.router.remove(slot);
                if let Some(stream) = this.lanes.remove(&slot).unwrap().stream {
                    self.close(stream.id, Side::Dialler, false);
                }
            }
        }
    }

    /// When another node serves a lane and its target would answer a probe, begins to move the lane there.
    fn return_to_target(&mut self, at: usize, slot: Slot) {
        let this = &self.producers[at];
        let lane = &this.lanes[&slot];
        let Some(stream) = lane.stream.as_ref().filter(|stream| stream.accepted.is_some()) else { return };
        if this.reach == Reach::Balancer || !lane.retries.may_return(this.instant(self.now())) {
            return;
        }
        let Some(target) = this.router.target(slot).filter(|target| *target != stream.address) else { return };
        let there = self.node_at(&target);
        let is_open =
            self.network.passage((Place::Client(at), Place::Node(there)), Scope::ClientPort) > Passage::Nothing;
        let node = &self.nodes[there];
        if is_open
            && node.is_at_work()
            && node.process.is_some()
            && self.producers[at].router.act(slot, Window::handle_drain)
        {
            self.stop_stream(at, slot, Stop::Move);
        }
    }

    /// Closes the stream of a lane. The next [`World::push_on`] after the lane's pause opens another one.
    fn stop_stream(&mut self, at: usize, slot: Slot, stop: Stop) {
        let now = self.now();
        self.say(|| format!("producer {at}: {slot:?} ends its stream: {stop:?}"));
        let this = &mut self.producers[at];
        let instant = this.instant(now);
        let lane = this.lanes.get_mut(&slot).unwrap();
        let stream = lane.stream.take().unwrap();
        lane.avoid = (stop != Stop::Move).then_some(stream.address);
        if stream.accepted.is_some() {
            this.router.act(slot, Window::handle_disconnect);
        }
        // Without a reset, the requests on their way still reach the node, possibly after their resends.
        let is_reset = this.rng.chance(500);
        if stop == Stop::Lost {
            if let Some(accepted) = stream.accepted {
                lane.retries.handle_lost_stream(instant, now.since(accepted));
            }
            let wait = lane.retries.next_pause(this.rng.next());
            self.pause_lane(at, slot, wait);
        }
        self.close(stream.id, Side::Dialler, is_reset);
    }

    /// The index of the node with this address.
    fn node_at(&self, address: &str) -> usize {
        self.nodes.iter().position(|node| node.name == address).unwrap()
    }
}
