//! The producers. Each one simulates an application around the client library's real [`Router`], which decides on
//! batches, sequences, epochs, resends and routes.
//!
//! The application pushes messages, and passes the outcome of each ticket to the rules. [`driver`] takes the place of the
//! library's background tasks.
//!
//! A producer with a current cluster map sends almost every message straight to its leader. So that nodes also divide
//! and forward requests, some producers lack such a map, or cannot choose their node ([`Reach`]).

mod driver;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_client::pure_producer::{Instant, Router, Slot};
use broky_client::{FlushSummary, Message, OnBacklogFull, ProducerOptions, Ticket};
use broky_proto::id::{MapVersion, ProducerId, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::wire::Push;

use self::driver::Lane;
use super::checks::Place;
use super::message::{KEYS_PER_VBUCKET, MessageId, key_of};
use super::options::Options;
use super::rng::Rng;
use super::world::{Event, World};

/// Maximum number of messages without an outcome. A producer that has reached this number creates no new messages.
const OPEN_MAX: usize = 64;
/// An encoded message is at most this much larger than its padding.
const OVERHEAD_BYTES: u64 = 32;
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two checks of a producer's timeouts.
const TICK: Duration = Duration::from_millis(100);
/// The mean time between two maps of a producer with [`Reach::OldMap`].
const OLD_MAP_PERIOD: Duration = Duration::from_secs(3);

/// How a producer finds the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reach {
    /// It follows the cluster map, and connects to the leaders.
    Direct,
    /// It gets a new map only every few seconds, so it keeps sending to former leaders.
    OldMap,
    /// It gets no map, so one stream carries the messages of all vbuckets.
    NoMap,
    /// It follows the map, but reaches only a load balancer, which passes each connection to any node.
    Balancer,
}

pub(super) struct Producer {
    router: Router,
    /// The streams and timers of the router's lanes.
    lanes: BTreeMap<Slot, Lane>,
    reach: Reach,
    /// Unless this list is empty, the producer connects only to these nodes.
    entrances: Vec<usize>,
    on_backlog_full: OnBacklogFull,
    rng: Rng,
    /// The `Instant` that represents the virtual time 0. The client library uses only differences between `Instant`s.
    zero: Instant,
    /// The version of the router's cluster map.
    map_version: MapVersion,
    /// The earliest time at which the producer asks for a newer map.
    map_due: Timestamp,
    /// The earliest time for the next check of the timeouts.
    tick_due: Timestamp,
    /// The id of the latest message. Its sequence counts the pushes; the router assigns the sequences of the protocol.
    latest: MessageId,
    /// The messages without an outcome, in the order of their pushes.
    open: VecDeque<(MessageId, Ticket)>,
    /// For each vbucket: when the producer sent the latest request that the vbucket has acknowledged.
    pub(super) served: BTreeMap<VBucketId, Timestamp>,
}

impl Producer {
    /// With `is_patient`, no message times out during a lasting block.
    fn new(id: ProducerId, options: &Options, is_patient: bool) -> Self {
        let mut rng = Rng::stream(options.seed, &format!("producer {}", id.0));
        let indirect = rng.pick(&[Reach::OldMap, Reach::NoMap, Reach::NoMap, Reach::Balancer]).unwrap();
        let reach = if rng.chance(options.indirect_per_mille) { indirect } else { Reach::Direct };
        let choices = [OnBacklogFull::Wait, OnBacklogFull::WaitForever, OnBacklogFull::FailAll, OnBacklogFull::FailOne];
        let of_client = ProducerOptions {
            batch_bytes_max: usize::try_from(options.batch_max * (options.payload_bytes + OVERHEAD_BYTES)).unwrap(),
            unanswered_requests_max: rng.pick(&[1, 4]).unwrap(),
            delivery_timeout: Duration::from_secs(if is_patient { 60 } else { rng.pick(&[2, 12]).unwrap() }),
            silence_timeout: SILENCE_TIMEOUT,
            want_positions: true,
            ..ProducerOptions::default()
        };
        Self {
            router: Router::new(of_client, id),
            lanes: BTreeMap::new(),
            reach,
            entrances: Vec::new(),
            on_backlog_full: rng.pick(&choices).unwrap(),
            rng,
            zero: Instant::now(),
            map_version: MapVersion(0),
            map_due: Timestamp::default(),
            tick_due: Timestamp::default(),
            latest: MessageId { producer: id.0, sequence: 0 },
            open: VecDeque::new(),
            served: BTreeMap::new(),
        }
    }

    /// Whether every message has an outcome.
    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// The highest producer epoch of the lanes.
    #[cfg(test)]
    pub(super) fn epoch(&self) -> u32 {
        self.lanes.keys().map(|slot| self.router.window(*slot).epoch().0).max().unwrap()
    }

    fn instant(&self, now: Timestamp) -> Instant {
        self.zero + Duration::from_nanos(now.0)
    }
}

impl World {
    pub(super) fn add_producer(&mut self) {
        let at = self.producers.len();
        self.producers.push(Producer::new(ProducerId(at as u64 + 1), &self.options, false));
        self.schedule.after(Duration::from_millis(at as u64), Event::Producer(at));
    }

    /// Adds a producer that only [`World::step_probe`] drives, and returns its index. It has no map and uses only the nodes
    /// `entrances`. When that list is empty, it goes to the leaders.
    pub(super) fn add_probe(&mut self, entrances: &[usize]) -> usize {
        let at = self.producers.len();
        let reach = if entrances.is_empty() { Reach::Direct } else { Reach::NoMap };
        let usual = Producer::new(ProducerId(at as u64 + 1), &self.options, true);
        self.producers.push(Producer { reach, entrances: entrances.to_vec(), ..usual });
        at
    }

    /// Like [`World::produce`], but pushes one message to each of `vbuckets`.
    pub(super) fn step_probe(&mut self, at: usize, vbuckets: &[VBucketId]) {
        self.fetch_map(at);
        self.check_lanes(at);
        self.take_outcomes(at);
        vbuckets.iter().for_each(|vbucket| self.add_message_to(at, *vbucket, 0));
        self.push_on(at);
    }

    /// Makes a probe an ordinary producer.
    pub(super) fn release_probe(&mut self, at: usize) {
        self.producers[at].entrances.clear();
        self.schedule.after(Duration::ZERO, Event::Producer(at));
    }

    /// Runs a producer's periodic step. The producer updates its map, checks its timeouts, and pushes new messages.
    pub(super) fn produce(&mut self, at: usize) {
        let every = Duration::from_millis(self.options.push_every_ms);
        let wait = self.rngs.clients.around(every);
        self.schedule.after(wait.max(Duration::from_micros(100)), Event::Producer(at));
        self.fetch_map(at);
        let now = self.now();
        if now >= self.producers[at].tick_due {
            self.producers[at].tick_due = now.plus(TICK);
            self.check_lanes(at);
            self.take_outcomes(at);
        }
        if !self.nemesis.is_calm && self.producers[at].open.len() < OPEN_MAX {
            for _ in 0..=self.rngs.clients.below(self.options.batch_max) {
                self.add_message(at);
            }
        }
        self.push_on(at);
    }

    /// Passes the cluster map of a random node to a producer, if that map is newer than the producer's.
    pub(super) fn fetch_map(&mut self, at: usize) {
        let now = self.now();
        let this = &mut self.producers[at];
        if this.reach == Reach::NoMap || now < this.map_due {
            return;
        }
        let node = &self.nodes[usize::try_from(this.rng.below(self.nodes.len() as u64)).unwrap()];
        let Some(process) = node.process.as_ref().filter(|_| node.is_at_work()) else { return };
        if process.map.version() <= this.map_version {
            return;
        }
        this.map_version = process.map.version();
        if this.reach == Reach::OldMap {
            this.map_due = now.plus(this.rng.around(OLD_MAP_PERIOD));
        }
        let mut map = broky_host::topology::topology(&process.map, 0);
        // Simulated nodes register without addresses.
        map.nodes.iter_mut().for_each(|node| node.address.clone_from(&node.name));
        this.handle_map(now, map);
    }

    /// Pushes a message to a random vbucket. [`World::push_on`] sends it.
    pub(super) fn add_message(&mut self, at: usize) {
        let all: Vec<VBucketId> = self.vbuckets.iter().collect();
        let vbucket = self.rngs.clients.pick(&all).unwrap();
        let has_ttl = (self.producers[at].latest.sequence + 1).is_multiple_of(4);
        let (vbucket, ttl_ms) = match self.options.flood_per_mille {
            0 => (vbucket, if has_ttl { self.options.ttl_ms } else { 0 }),
            _ => self.next_of_flood(vbucket),
        };
        self.add_message_to(at, vbucket, ttl_ms);
    }

    fn add_message_to(&mut self, at: usize, vbucket: VBucketId, ttl_ms: u64) {
        let which = self.rngs.clients.below(KEYS_PER_VBUCKET);
        let now = self.now();
        let this = &mut self.producers[at];
        this.latest.sequence += 1;
        let id = this.latest;
        let key = key_of(id.tag(), self.vbuckets, vbucket, which);
        let payload = id.payload(usize::try_from(self.options.payload_bytes).unwrap());
        let ticket =
            this.router.push(&Message::new(key.clone(), payload).ttl_ms(ttl_ms.try_into().unwrap()), this.instant(now));
        this.open.push_back((id, ticket));
        self.record_push(id, &key);
        self.checks.note_pushed(id, vbucket);
    }

    /// Counts the messages that a node forwards, if they are from one of these producers.
    pub(super) fn count_forwarded(&mut self, push: &Push) {
        if self.is_of_producer(push) {
            self.checks.coverage.forwarded += push.entries.len() as u64;
        }
    }

    /// Whether a request is from one of these producers.
    pub(super) fn is_of_producer(&self, push: &Push) -> bool {
        (1..=self.producers.len() as u64).contains(&push.producer.0)
    }

    /// Passes the new outcomes of a producer's tickets to the rules.
    fn take_outcomes(&mut self, at: usize) {
        for (id, ticket) in std::mem::take(&mut self.producers[at].open) {
            match ticket.outcome() {
                None => self.producers[at].open.push_back((id, ticket)),
                Some(Ok(receipt)) => self.acknowledged(id, receipt.position.map(place_of)),
                Some(Err(error)) => {
                    self.say(|| format!("producer {at}: {id:?} fails: {error}"));
                    self.given_up(id, error.is_unknown());
                }
            }
        }
        let this = &self.producers[at];
        this.router.check_invariants();
        let FlushSummary { committed, rejected, unknown, .. } = this.router.summary();
        let counted = committed + rejected + unknown;
        let settled = this.latest.sequence - this.open.len() as u64;
        if counted != settled {
            self.fail("outcomes", format!("producer {at} counts {counted} outcomes for {settled} settled messages"));
        }
    }
}

fn place_of(position: broky_client::Position) -> Place {
    let broky_client::Position { vbucket, lineage, epoch, offset } = position;
    Place { vbucket, lineage: lineage.0, epoch: epoch.0, offset: offset.0 }
}
