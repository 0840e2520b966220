//! The *hoard*: a client that keeps writing large values, in a cluster where one node is much smaller than the others.
//!
//! While the small node is away, the values can outgrow its whole memory. Sometimes the client removes them all, which leaves them in
//! the history of the large nodes. After the faults, it removes them for good, so the small node must return to every ISR.
//!
//! The rule: no node exceeds its limit, besides the blocks in flight.

use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, Message, PushRequest, PushResponse};
use broky_proto::wire::{Fields, scan_push, stored_messages};
use broky_shard::{Budget, Shard};
use bytes::Bytes;
use prost::Message as _;

use super::checks::Broken;
use super::options::Options;
use super::requests::Caller;
use super::rng::Rng;
use super::shop::Target;
use super::tally::{Cases, Tally};
use super::teams::KEYS;
use super::worker::WorkerId;
use super::world::{Event, World};

/// The index of the small node.
const SMALL: usize = 0;
/// The other nodes have this many times its memory. So their room for values is one and a half times that memory.
const LARGE_FACTOR: usize = 6;
const VALUE_BYTES: usize = 256 << 10;
/// A node cannot evict uncommitted blocks, nor the arenas that it is filling.
const IN_FLIGHT_BYTES: usize = 4 << 20;
/// A write without an outcome is given up after this time.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// Counts of the events of the hoard in a run.
pub type HoardCoverage = Tally<Case, 3>;

/// A case. The names have the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
    RejectedForFollower,
    Declined,
    Overfilled,
}

impl Cases<3> for Case {
    const NAMES: [&str; 3] = ["rejections for a follower", "steps after a declined copy", "events when overfilled"];

    fn index(self) -> usize {
        self as usize
    }
}

pub(super) struct Hoard {
    rng: Rng,
    /// The hoard has one open write at a time.
    open: Option<Write>,
    written: u64,
}

struct Write {
    to: Target,
    number: usize,
    until: Timestamp,
}

impl Hoard {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::stream(seed, "hoard"), open: None, written: 0 }
    }
}

impl Options {
    /// These options with the hoard in place of the other loads. The large nodes always suffice for `min_isr`.
    #[must_use]
    pub fn with_hoard(self) -> Self {
        let mut rng = Rng::stream(self.seed, "hoard load");
        Self {
            // The values must outgrow the small node within one absence.
            hoard_every_ms: rng.between(4, 8),
            delay_min_us: 100,
            delay_mean_us: 200,
            nodes: self.nodes.max(3),
            replicas: 3,
            vbuckets: rng.pick(&[1, 2, 4]).unwrap(),
            isolate_every_ms: rng.between(1_000, 3_000),
            kill_every_ms: rng.between(1_500, 4_000),
            majority_every_ms: 8 * self.majority_every_ms,
            churn_every_ms: 0,
            set_every_ms: 0,
            odd_save_per_mille: 0,
            flood_per_mille: 0,
            groups: 0,
            shop_every_ms: 0,
            desk_every_ms: 0,
            crew_every_ms: 0,
            teams_every_ms: 0,
            mqtt_clients: 0,
            ..self
        }
    }

    /// The memory of each shard of the node with this index.
    pub(super) fn shard_bytes(&self, node: usize) -> usize {
        Budget::SHARD_BYTES_MIN * if self.hoard_every_ms > 0 && node != SMALL { LARGE_FACTOR } else { 1 }
    }
}

impl World {
    /// Lets a new process learn the size of the smallest node. A real one asks the others.
    pub(super) fn compare_sizes(&self, node: usize) {
        let bytes = self.options.shard_bytes(SMALL) * usize::from(self.shards());
        if self.options.hoard_every_ms > 0 {
            self.worker(WorkerId { node, shard: 0 }).core.shard.set_smallest_memory(bytes);
        }
    }

    pub(super) fn step_hoard(&mut self) {
        if self.options.hoard_every_ms == 0 {
            return;
        }
        let wait = self.hoard.rng.around(Duration::from_millis(self.options.hoard_every_ms));
        self.schedule.after(wait, Event::Hoard);
        let has_declined = self.shards_at(SMALL).any(|shard| shard.stats().declined_copies > 0);
        self.checks.coverage.hoard.count_if(Case::Declined, has_declined);
        if self.hoard.open.as_ref().is_some_and(|write| self.now() <= write.until) {
            return;
        }
        let vbucket = self.hoard.rng.pick(&self.vbuckets.iter().collect::<Vec<_>>()).unwrap();
        let messages = if self.nemesis.is_calm || self.hoard.rng.chance(8) {
            self.hoarded(vbucket).into_iter().map(|key| value(key, 0)).collect()
        } else {
            self.hoard.written += 1;
            let key = format!("{KEYS}hoard/{}", self.hoard.written);
            vec![value(key.into(), VALUE_BYTES * usize::from(self.shards()))]
        };
        self.write_hoard(messages);
    }

    fn write_hoard(&mut self, messages: Vec<Message>) {
        let Some(first) = messages.first() else { return };
        let Some(to) = self.target(self.vbuckets.vbucket_of(Token::of(b"", &first.key))) else { return };
        messages.iter().for_each(|message| self.checks.note_pushed_for_group(&message.key, &message.payload));
        let request = Bytes::from(PushRequest { messages, ..PushRequest::default() }.encode_to_vec());
        let push = scan_push(&request, usize::MAX).unwrap();
        let number = usize::try_from(self.worker_mut(to.0).next()).unwrap();
        self.hoard.open = Some(Write { to, number, until: self.now().plus(PATIENCE) });
        self.push_at(to.0, request, push, Caller::Workload(number));
    }

    /// Whether the hoard waits for the request with this number.
    pub(super) fn is_hoard_write(&self, at: WorkerId, number: usize) -> bool {
        self.hoard.open.as_ref().is_some_and(|it| it.to == (at, self.nodes[at.node].life) && it.number == number)
    }

    pub(super) fn take_hoard_response(&mut self, response: &PushResponse) {
        self.hoard.open = None;
        let outcome = &response.outcomes[0];
        let is_for_small = outcome.code() == ErrorCode::RetainedFull && outcome.reason.contains("at node n0");
        self.checks.coverage.hoard.count_if(Case::RejectedForFollower, is_for_small);
    }

    /// Checks the memory of a node after an event. Stalled readers can hold more, until the node has disconnected them.
    pub(super) fn look_at_memory(&mut self, node: usize) -> Result<(), Broken> {
        if self.options.hoard_every_ms == 0 {
            return Ok(());
        }
        let shards = usize::from(self.shards());
        let limit = self.options.shard_bytes(node) * shards;
        let values: usize = self.shards_at(node).map(|shard| shard.delivery().retained().bytes()).sum();
        let used: usize = self.shards_at(node).map(|shard| shard.memory_used() - shard.pinned_bytes()).sum();
        self.checks.coverage.hoard.count_if(Case::Overfilled, values > limit / 8 * 7);
        if used > limit + IN_FLIGHT_BYTES * shards {
            return Err(("memory", format!("node {node} uses {used} of {limit} bytes, and {values} for values")));
        }
        Ok(())
    }

    /// The keys of the hoard's values at the leader of a vbucket.
    fn hoarded(&self, vbucket: VBucketId) -> Vec<Bytes> {
        let leader = self.metadata.map().vbucket(vbucket).and_then(|it| self.node_of(it.leader?));
        let Some(process) = leader.and_then(|node| self.nodes[node].process.as_ref()) else { return Vec::new() };
        let values = process.shard_of(vbucket).delivery().retained().from(vbucket, Offset::ZERO);
        let messages = values.flat_map(|(_, stored)| stored_messages(stored).flatten());
        messages.map(|(_, message)| Bytes::copy_from_slice(Fields::scan(message).unwrap().key.of(message))).collect()
    }

    /// Names a vbucket that still has values of the hoard.
    pub(super) fn unrest_of_hoard(&self) -> Option<Broken> {
        let mut vbuckets = self.vbuckets.iter().filter(|_| self.options.hoard_every_ms > 0);
        let vbucket = vbuckets.find(|vbucket| !self.hoarded(*vbucket).is_empty())?;
        Some(("progress", format!("the values of vbucket {vbucket} cannot be removed")))
    }

    fn shards_at(&self, node: usize) -> impl Iterator<Item = &Shard> {
        self.nodes[node].process.iter().flat_map(|process| &process.workers).map(|worker| &worker.core.shard)
    }
}

fn value(key: Bytes, payload_bytes: usize) -> Message {
    Message { key, payload: vec![1; payload_bytes].into(), retain: true, ..Message::default() }
}
