//! An application beside the producers and readers. It uses delays, priorities, leases, dead letters, conditions, reads and
//! expiry events, and judges them only by its own responses and by the committed logs.
//!
//! Its calls reach a worker of any node directly. It gives them up after a short time, and repeats them elsewhere.

mod batches;
mod jobs;
mod linearizable;
mod readers;
mod values;
mod workers;
mod writers;

use std::ops::Range;
use std::time::{Duration, Instant};

use broky_proto::id::VBucketId;
use broky_proto::time::Timestamp;
use broky_proto::v1::Message;
use broky_ring::lineage::STRETCH_BITS;

use self::batches::Caller;
use self::jobs::JobRules;
use self::linearizable::ReadRules;
use self::readers::Read;
use self::values::ValueRules;
use self::workers::Workers;
use self::writers::Writer;
use super::checks::{Broken, Place};
use super::options::Options;
use super::rng::Rng;
use super::worker::WorkerId;
use super::world::{Event, World};

/// The beginnings of the keys. Readers treat the jobs like dead letters, and do not get the values.
const JOBS: &str = "do.";
const VALUES: &str = "!system/shop/";
/// A call without a response is given up after this time.
const PATIENCE: Duration = Duration::from_millis(1_500);

pub(super) struct Shop {
    rng: Rng,
    writers: Vec<Writer>,
    callers: [Caller; 2],
    pub(super) workers: Workers,
    pub(super) jobs: JobRules,
    values: ValueRules,
    reads: Vec<Read>,
    linearizable: ReadRules,
    /// For each vbucket: the offset after the last message that the rules have seen.
    ends: Vec<u64>,
    /// Stands for the virtual time 0.
    zero: Instant,
}

/// A worker, and the number of its process.
pub(super) type Target = (WorkerId, u64);

impl Shop {
    pub(super) fn new(options: &Options) -> Self {
        let mut rng = Rng::stream(options.seed, "shop");
        Self {
            writers: Writer::all(),
            callers: Default::default(),
            workers: Workers::new(&mut rng, (options.shop_batch > 0).then_some(batches::BACKLOG_MAX)),
            rng,
            jobs: JobRules::default(),
            values: ValueRules::default(),
            reads: Vec::new(),
            linearizable: ReadRules::default(),
            ends: vec![0; usize::try_from(options.vbuckets).unwrap()],
            zero: Instant::now(),
        }
    }

    pub(super) fn has_key(key: &[u8]) -> bool {
        key.starts_with(JOBS.as_bytes()) || key.starts_with(VALUES.as_bytes())
    }

    /// Notes that a vbucket has lost all its copies, and continues at the offset `base`.
    pub(super) fn lose(&mut self, vbucket: VBucketId, base: u64) {
        self.ends[usize::from(vbucket.0)] = base;
        self.linearizable.lose(vbucket, base);
        self.values.lose(vbucket);
        self.callers.iter_mut().for_each(Caller::lose);
        self.jobs = JobRules::default();
    }

    /// Continues with the values that a recovery has kept of a vbucket. They are from before the `uncommitted` offsets.
    pub(super) fn adopt(&mut self, vbucket: VBucketId, uncommitted: Range<u64>, values: &[Message]) {
        self.ends[usize::from(vbucket.0)] = uncommitted.start;
        self.values.moved.insert(vbucket, uncommitted.end);
        self.values.forget_present(vbucket);
        self.callers.iter_mut().for_each(Caller::lose);
        for value in values.iter().filter(|it| it.key.starts_with(VALUES.as_bytes())) {
            let place =
                Place { vbucket, lineage: value.offset >> STRETCH_BITS, epoch: value.epoch, offset: value.offset };
            self.values.adopt(place, value);
            self.linearizable.note_committed(place, value);
        }
    }

    /// One kind of value or job that the cluster does not hold now.
    pub(super) fn lacking(&self, now: Timestamp) -> Option<&'static str> {
        self.values.lacking(now).or_else(|| self.jobs.lacking(now))
    }

    fn is_writing(&self) -> bool {
        self.writers.iter().any(Writer::is_busy) || self.callers.iter().any(Caller::is_busy)
    }

    /// One reason why the run cannot end yet.
    pub(super) fn unrest(&self) -> Option<Broken> {
        let writing = self.is_writing().then(|| ("progress", "a write of the shop has no outcome".to_owned()));
        writing.or_else(|| self.values.unannounced()).or_else(|| self.jobs.undone())
    }
}

impl World {
    pub(super) fn step_shop(&mut self) {
        if self.options.shop_every_ms == 0 {
            return;
        }
        let wait = self.shop.rng.around(Duration::from_millis(self.options.shop_every_ms));
        self.schedule.after(wait, Event::Shop);
        (0..self.shop.writers.len()).for_each(|writer| self.step_writer(writer));
        (0..self.shop.callers.len()).for_each(|caller| self.step_batch_caller(caller));
        self.step_workers();
        self.step_reads();
    }

    /// Checks a committed message of the shop.
    pub(super) fn see_in_shop(&mut self, place: Place, message: &Message) -> Result<(), Broken> {
        let end = &mut self.shop.ends[usize::from(place.vbucket.0)];
        if place.offset < *end {
            return Ok(());
        }
        *end = place.offset + 1;
        if !message.retain {
            self.shop.jobs.note_committed(message.ts_producer, place);
            return batches::check_committed(&mut self.shop.callers, message.ts_producer);
        }
        self.shop.linearizable.note_committed(place, message);
        self.checks.coverage.values += 1;
        self.checks.coverage.evicted_values += u64::from(message.headers.values().any(|reason| reason == "evicted"));
        self.shop.values.check_committed(self.checks.time_to_live.horizon(), place, message)
    }

    /// The worker for a vbucket, mostly at its leader. `None` when that worker does not run.
    pub(super) fn target(&mut self, vbucket: VBucketId) -> Option<Target> {
        self.target_of(vbucket, false)
    }

    /// With `is_exact`, a vbucket that has a leader gets no other worker.
    pub(super) fn target_of(&mut self, vbucket: VBucketId, is_exact: bool) -> Option<Target> {
        let leader = self.metadata.map().vbucket(vbucket).and_then(|it| self.node_of(it.leader?));
        let any = usize::try_from(self.shop.rng.below(self.nodes.len() as u64)).unwrap();
        let node = leader.filter(|_| self.shop.rng.chance(700) || is_exact).unwrap_or(any);
        Some((WorkerId { node, shard: vbucket.0 % self.shards() }, self.nodes[node].life))
            .filter(|target| self.answers(*target))
    }

    pub(super) fn answers(&self, (at, life): Target) -> bool {
        let node = &self.nodes[at.node];
        node.life == life && node.process.is_some() && !self.is_held_up(at)
    }
}
