//! Progress under a fault: one or two [blocks](crate::sim::blocks) stay in force in an otherwise healthy cluster.
//!
//! - `commits again`: while the nodes without a block are a majority, no vbucket with `min_isr` copies among them leaves a
//!   producer without an acknowledgement for 10 s. When all blocks concern a whole port, that producer has no map and uses
//!   only those nodes. Otherwise no node is fenced, and the producer goes to the leaders.
//! - `stuck is reported`: when a leader's messages have waited for 3 s without any commit, its shard names the vbucket in
//!   `Shard::stuck_vbuckets`. The status of a real node is then not "well".
//!
//! On links that lose packets or whose delay varies, a leader waits up to 15 s for a stalled link. A blocked leader then
//! resigns, and its successor waits as long for it. So when no node is fenced there, the first rule allows 30 s more.
//!
//! The first rule has one exception. With a `min_isr` of 1, a blocked leader can commit alone before it is fenced.
//! The other copies then lack committed messages, and must not lead. Messages for such a vbucket delay the later ones in
//! their lane, so a new producer then continues.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_ring::map::VBucket;

use crate::sim::blocks::{Block, NOTICE_MAX, Scope};
use crate::sim::faults::Fault;
use crate::sim::rng::Rng;
use crate::sim::world::{Event, World};

const OUTAGE_MAX: Duration = Duration::from_secs(10);
const UNSTEADY_OUTAGE_MAX: Duration = Duration::from_secs(40);
const UNREPORTED_MAX: Duration = Duration::from_secs(3);
const STEP: Duration = Duration::from_millis(100);
/// The producer pushes to each vbucket in one of this many steps.
const STEPS_PER_PUSH: u64 = 4;

/// For each vbucket with uncommitted messages: the leader's epoch and high watermark, and since when both are the same.
type Waits = BTreeMap<VBucketId, ((Epoch, Offset), Timestamp)>;

impl World {
    /// Keeps `Options::lasting_blocks` blocks in force for a while, and checks both rules.
    pub(in crate::sim) fn block_for_long(&mut self) {
        let mut rng = Rng::stream(self.options.seed, "lasting blocks");
        let blocks = self.draw_blocks(&mut rng);
        let healthy: Vec<usize> = (0..self.nodes.len()).filter(|at| blocks.iter().all(|it| it.node != *at)).collect();
        let has_copies = |id: &VBucketId| self.has_enough_copies(self.metadata.map().vbucket(*id).unwrap(), &healthy);
        let owed: Vec<VBucketId> = self.vbuckets.iter().filter(has_copies).collect();
        let are_ports = blocks.iter().all(|it| matches!(it.scope, Scope::PeerPort | Scope::ClientPort));
        let entrances: &[usize] = if are_ports { &healthy } else { &[] };
        let mut probe = self.add_probe(entrances);
        self.mqtt.fleet.note_fault();
        self.nemesis.has_only_blocks = true;
        for block in &blocks {
            self.begin_block(*block);
            self.schedule.after(rng.within(Duration::ZERO, NOTICE_MAX), Event::Fault(Fault::Notice(*block)));
        }
        let jitter_us = self.options.delay_mean_us.saturating_sub(self.options.delay_min_us);
        let is_steady = self.options.stalls_per_mille == 0 && jitter_us <= 3_000;
        let limit = if are_ports || is_steady { OUTAGE_MAX } else { UNSTEADY_OUTAGE_MAX };
        let begun = self.now();
        let mut served: BTreeMap<VBucketId, Timestamp> = owed.iter().map(|id| (*id, begun)).collect();
        let mut waits = Waits::new();
        // A vbucket may commit once, and then stop again.
        while self.now().since(begun) < limit + OUTAGE_MAX && self.output.failure.is_none() {
            let due: Vec<VBucketId> = served.keys().copied().filter(|_| rng.below(STEPS_PER_PUSH) == 0).collect();
            let before = self.producers[probe].served.clone();
            self.step_probe(probe, &due);
            self.run_until(self.now().plus(STEP));
            let has_majority = 2 * healthy.len() > self.nodes.len() && self.has_quorum();
            let owed_before = served.len();
            served.retain(|id, _| has_majority && !self.is_held_only_outside(*id, &healthy));
            for (id, at) in &mut served {
                if self.producers[probe].served.get(id) != before.get(id) {
                    *at = self.now();
                }
            }
            if served.len() < owed_before {
                self.release_probe(probe);
                probe = self.add_probe(entrances);
            }
            self.check_outages(&served, limit, &blocks);
            self.check_reports(&mut waits);
        }
        self.checks.coverage.served_under_blocks += served.len() as u64;
        blocks.into_iter().for_each(|block| self.end_block(block));
        self.nemesis.has_only_blocks = false;
        self.release_probe(probe);
    }

    fn draw_blocks(&self, rng: &mut Rng) -> Vec<Block> {
        let nodes: Vec<usize> = (0..self.nodes.len()).collect();
        let mut blocks: Vec<Block> = Vec::new();
        for _ in 0..self.options.lasting_blocks {
            // Two blocked nodes of three or four leave no majority.
            let same = blocks.first().map(|first| first.node).filter(|_| nodes.len() < 5);
            let node = same.or_else(|| rng.pick(&nodes)).unwrap();
            blocks.push(Block::draw(rng, node));
        }
        // A leader that neither clients nor other nodes reach gets no push, and only a fence can replace it.
        if blocks.iter().any(|it| it.scope == Scope::ClientPort) {
            blocks.iter_mut().filter(|it| it.scope != Scope::ClientPort).for_each(|it| it.scope = Scope::PeerPort);
        }
        blocks
    }

    fn has_enough_copies(&self, vbucket: &VBucket, healthy: &[usize]) -> bool {
        let copies = healthy.iter().filter_map(|at| self.nodes[*at].member()).filter(|it| vbucket.isr.contains(it));
        copies.count() >= usize::from(vbucket.min_isr).max(1)
    }

    /// Whether the vbucket has no leader, because only blocked nodes have all its committed messages.
    fn is_held_only_outside(&self, id: VBucketId, healthy: &[usize]) -> bool {
        let vbucket = self.metadata.map().vbucket(id).unwrap();
        let mut members = healthy.iter().filter_map(|at| self.nodes[*at].member());
        vbucket.min_isr == 1 && vbucket.leader.is_none() && !members.any(|it| vbucket.eligible.contains(&it))
    }

    fn check_outages(&mut self, served: &BTreeMap<VBucketId, Timestamp>, limit: Duration, blocks: &[Block]) {
        if let Some((id, _)) = served.iter().find(|(_, at)| self.now().since(**at) > limit) {
            let VBucket { leader, isr, .. } = self.metadata.map().vbucket(*id).unwrap();
            let words = format!("vbucket {id} takes no push for {limit:?} under {blocks:?}: {leader:?}, {isr:?}");
            self.fail("commits again", words);
        }
    }

    fn check_reports(&mut self, waits: &mut Waits) {
        let now = self.now();
        let earlier = std::mem::take(waits);
        let mut hidden = None;
        for (id, vbucket) in self.metadata.map().vbuckets() {
            let leader = vbucket.leader.and_then(|leader| self.nodes[self.node_of(leader)?].process.as_ref());
            let Some(leader) = leader.filter(|it| it.map.vbucket(id).is_some_and(|it| it.epoch == vbucket.epoch))
            else {
                continue;
            };
            // The status names an ISR below `min_isr` by the cluster map.
            let Some(log) = leader.log(id).filter(|log| log.high_watermark() < log.end() && !vbucket.is_frozen())
            else {
                continue;
            };
            let state = (vbucket.epoch, log.high_watermark());
            let since = earlier.get(&id).filter(|(before, _)| *before == state).map_or(now, |(_, since)| *since);
            waits.insert(id, (state, since));
            let is_reported = leader.shard_of(id).stuck_vbuckets().contains(&id);
            self.checks.coverage.stuck_reports += u64::from(is_reported);
            hidden = hidden.or((now.since(since) > UNREPORTED_MAX && !is_reported).then_some(id));
        }
        if let Some(id) = hidden {
            self.fail("stuck is reported", format!("vbucket {id} commits nothing for {UNREPORTED_MAX:?}, unreported"));
        }
    }
}
