//! A *flood*: the producers fill the nodes' memory, mostly through one vbucket. The rule checks which messages give way.
//!
//! The other rules check that gaps stay exact, and that replicas agree, while the vbuckets reach back to different times.

use std::collections::BTreeMap;
use std::ops::Range;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::wire::{Fields, stored_messages};
use broky_shard::Shard;

use super::checks::Broken;
use super::options::Options;
use super::rng::Rng;
use super::worker::WorkerId;
use super::world::World;

const FLOODED: VBucketId = VBucketId(0);
/// A shard may need this long to notice an expiry.
const NOTICE_NS: i64 = 500_000_000;

/// The state of each shard after its previous event, by its node, the life of that node, and its number.
#[derive(Default)]
pub(super) struct Histories(BTreeMap<(usize, u64, u16), Seen>);

struct Seen {
    evicted_messages: u64,
    /// Whether the node has had pins. Such a history cannot give way, whatever its size, so those of all shards shrink in its place.
    has_had_pins: bool,
    cluster_ns: i64,
    /// When the flooded vbucket was last relayed to this shard.
    relayed_ns: Option<i64>,
    /// The committed offsets of each log, and the memory of its vbucket.
    logs: BTreeMap<VBucketId, (Range<Offset>, usize)>,
}

impl Options {
    /// These options with a flood in place of the other heavy loads.
    pub(super) fn with_flood(self, rng: &mut Rng) -> Self {
        let flood = Self {
            flood_per_mille: rng.pick(&[500, 800, 950]).unwrap(),
            ttl_ms: rng.pick(&[0, 50]).unwrap(),
            vbuckets: rng.pick(&[2, 4, 8]).unwrap(),
            shards: self.shards.min(2),
            payload_bytes: rng.between(60_000, 120_000),
            push_every_ms: 30 * self.producers,
            batch_max: 4,
            seconds: self.seconds.clamp(10, 15),
            readers: 3,
            slow_per_mille: 500,
            credit_per_mille: 500,
            // The memory must have time to fill.
            majority_every_ms: 8 * self.majority_every_ms,
            kill_every_ms: rng.between(2_000, 8_000),
            squeeze_per_mille: rng.pick(&[0, 100]).unwrap(),
            link_bytes_per_ms: 0,
            shop_every_ms: 0,
            desk_every_ms: 0,
            crew_every_ms: 0,
            teams_every_ms: 0,
            mqtt_clients: 0,
            ..self
        };
        if !rng.chance(300) {
            return flood;
        }
        // Groups with `reject`, whose coordinator is often away.
        Self {
            groups: rng.between(1, 3),
            idle_groups: 0,
            reject_per_mille: 1_000,
            backlog_messages: 0,
            odd_save_per_mille: 0,
            pause_every_ms: rng.pick(&[0, 2_000]).unwrap(),
            stall_every_ms: rng.pick(&[0, 2_000]).unwrap(),
            ..flood
        }
    }
}

impl World {
    /// The vbucket of a producer's next message in a flood, and its time to live.
    pub(super) fn next_of_flood(&mut self, random: VBucketId) -> (VBucketId, u64) {
        let vbucket = if self.rngs.clients.chance(self.options.flood_per_mille) { FLOODED } else { random };
        (vbucket, if vbucket == FLOODED { self.options.ttl_ms } else { 0 })
    }

    /// Sometimes moves the node's ceiling, as the guard of a real process does. Each shard then gives room in its own time.
    pub(super) fn squeeze(&mut self, at: WorkerId) {
        if self.options.squeeze_per_mille == 0 {
            return;
        }
        let budget = self.worker(at).core.shard.config().memory.clone();
        if at.shard == 0 && self.rngs.squeezes.chance(self.options.squeeze_per_mille) {
            let quarters = self.rngs.squeezes.pick(&[0, 2, 3, 4]).unwrap();
            budget.set_ceiling(budget.limit_bytes() / 4 * quarters);
        }
        while self.act(at, |shard, out, _| shard.give_room(out)) {}
    }

    /// Checks the evictions of a shard's latest event.
    pub(super) fn look_at_evictions(&mut self, at: WorkerId) -> Result<(), Broken> {
        if self.options.flood_per_mille == 0 {
            return Ok(());
        }
        let key = (at.node, self.nodes[at.node].life, at.shard);
        let mut now = Seen::of(&self.worker(at).core.shard, self.cluster_clock(at));
        now.relayed_ns = now.relayed_ns.or_else(|| self.histories.0.get(&key)?.relayed_ns);
        let has_pins =
            (0..self.shards()).any(|shard| self.worker(WorkerId { shard, ..at }).core.shard.held_by_pins() > 0);
        now.has_had_pins = has_pins || self.histories.0.get(&key).is_some_and(|before| before.has_had_pins);
        let Some(before) = self.histories.0.insert(key, now) else { return Ok(()) };
        let now = &self.histories.0[&key];
        if now.evicted_messages == before.evicted_messages || now.has_had_pins {
            return Ok(());
        }
        let shard = &self.worker(at).core.shard;
        let memory_bytes = shard.config().memory.limit_bytes();
        let shards = || (0..shard.config().shards).map(|shard| &self.worker(WorkerId { shard, ..at }).core.shard);
        let sizes = || shards().flat_map(|it| it.delivery().feed().holdings()).map(|(id, it)| (id, it.bytes()));
        // A crowded node also evicts smaller histories.
        let crowded_bytes = if self.options.squeeze_per_mille == 0 { memory_bytes / 2 } else { memory_bytes / 5 };
        if sizes().filter(|(id, _)| *id != FLOODED).map(|(_, bytes)| bytes).sum::<usize>() > crowded_bytes {
            return Ok(());
        }
        // At the limit, a shard cannot wait for another one, and makes room from its own messages.
        // One event can evict first, and then commit a large part of a history.
        let largest = now.largest_bytes().min(before.largest_bytes());
        for (vbucket, (offsets, bytes)) in before.logs.iter().filter(|(vbucket, _)| **vbucket != FLOODED) {
            // A log that begins at or after its former end may be a new copy.
            let has_lost = |(left, _): &&(Range<Offset>, usize)| offsets.start < left.start && left.start < offsets.end;
            let Some((_, bytes_left)) = now.logs.get(vbucket).filter(has_lost) else { continue };
            let loser = format!("{at} evicts from the {bytes} bytes of vbucket {vbucket}");
            if 4 * bytes.max(bytes_left) < largest {
                return Err(("eviction order", format!("{loser}, beside a history of {largest} bytes")));
            }
            let expired = expired_bytes(shard, before.cluster_ns - NOTICE_NS);
            // A vbucket loses its messages in the order of their arrival. So a copied log waits behind newer relayed messages.
            let is_behind_relayed = now.relayed_ns.is_some_and(|ns| ns >= before.cluster_ns - NOTICE_NS);
            if expired > memory_bytes / 3 && !is_behind_relayed {
                return Err(("eviction order", format!("{loser}, beside {expired} expired bytes")));
            }
        }
        Ok(())
    }
}

impl Seen {
    fn of(shard: &Shard, cluster_ns: i64) -> Self {
        let feed = shard.delivery().feed();
        let logs = feed.holdings().filter_map(|(vbucket, holding)| {
            let log = shard.log(vbucket)?;
            Some((vbucket, (log.start()..log.high_watermark(), holding.bytes())))
        });
        let relayed_ns = feed.view(FLOODED).is_relayed().then_some(cluster_ns);
        Self {
            evicted_messages: shard.stats().evicted_messages,
            has_had_pins: false,
            cluster_ns,
            relayed_ns,
            logs: logs.collect(),
        }
    }

    fn largest_bytes(&self) -> usize {
        self.logs.values().map(|(_, bytes)| *bytes).max().unwrap_or(0)
    }
}

/// The size of the expired messages with which the flooded log begins.
fn expired_bytes(shard: &Shard, cluster_ns: i64) -> usize {
    let feed = shard.delivery().feed();
    let blocks = feed.entries(feed.oldest()..feed.tail()).filter_map(|seq| feed.block(seq));
    let messages = blocks.flat_map(|block| stored_messages(block.encoded()).flatten());
    let fields = messages.map(|(_, message)| Fields::scan(message).unwrap());
    let flooded = fields.filter(|it| it.vbucket == u32::from(FLOODED.0) && shard.log(FLOODED).is_some());
    flooded.take_while(|it| it.is_expired(cluster_ns)).map(|it| it.payload.len as usize).sum()
}
