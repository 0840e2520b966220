//! Lets small pushes overtake bulk.
//!
//! A stream can offer megabytes at once. They would queue up in the inboxes of the shards, ahead of all later messages. So while the
//! node has *small traffic*, a stream passes bulk on in [steps](PushSteps). Each step is deferred, and waits until the shards have taken
//! the previous one. It waits for no commit, so a distant follower does not slow it down.
//!
//! A step also waits while a shard is short of room. Otherwise a push would have to evict, and small pushes would wait for that.
//!
//! Without small traffic, steps would only lower the rate. Then only requests with retained values take this way, each as one step.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use broky_host::worker::Steps;
use broky_proto::wire::Push;
use broky_shard::{PushSteps, ShardConfig, ShardId};
use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::{Inboxes, OwnShard};
use crate::threads::{Cell, give_way, task_time};

/// Work is counted in small messages. So many bytes count as one.
const WORK_BYTES: usize = 128;
/// A call's requests are small up to this work in one poll, and bulk above the second.
const SMALL_WORK_MAX: usize = 32;
const BULK_WORK_MIN: usize = 256;
/// The work of a step, for each [`STEP_PERIOD`] that it has waited. So a flood of small pushes cannot starve bulk.
const STEP_WORK: usize = 512;
const STEP_PERIOD: Duration = Duration::from_micros(500);
/// Other traffic can keep a shard short of room. So after a request has waited for this long, the worker's bulk does not wait for a while.
const ROOM_WAIT_MAX: Duration = Duration::from_millis(500);
const ROOM_WAIT_PAUSE: Duration = Duration::from_secs(5);
const ROOM_PERIOD: Duration = Duration::from_millis(1);
/// After larger requests, so many small ones do not count. They may be only the ends of batches.
const CALM_REQUESTS: u8 = 16;
/// The node has small traffic for this long after a small request.
const SMALL_TRAFFIC_MS: u64 = 100;

/// Whether a node has small traffic. Clones share the answer.
#[derive(Clone)]
pub(crate) struct SmallTraffic {
    origin: Instant,
    until_ms: Arc<AtomicU64>,
}

/// Sorts the requests of one call into small ones and bulk.
#[derive(Default)]
pub(crate) struct Intake {
    /// The work of the requests in this poll.
    work: usize,
    uncounted_requests: u8,
    /// Until then, the latest note of small traffic is recent enough.
    notes_from: Option<Instant>,
    /// Closes when the shards have taken the latest bulk.
    taken: Option<oneshot::Receiver<()>>,
}

/// Chooses the sizes and the times of the steps of a worker's bulk.
pub(super) struct Pacer {
    small_traffic: SmallTraffic,
    /// Before this time, bulk does not wait for room.
    waits_for_room_from: Cell<Instant>,
}

impl SmallTraffic {
    pub(super) fn new() -> Self {
        Self { origin: Instant::now(), until_ms: Arc::default() }
    }

    pub(super) fn note_if_small(&self, request: &[u8], push: &Push) {
        if work_of(request, push) <= SMALL_WORK_MAX {
            self.note();
        }
    }

    fn note(&self) {
        let until_ms = self.now_ms() + SMALL_TRAFFIC_MS;
        // A write for each request would move this cache line between all cores.
        if self.until_ms.load(Relaxed) < until_ms {
            self.until_ms.store(until_ms, Relaxed);
        }
    }

    /// For a test, whose speed is unknown.
    #[cfg(test)]
    pub(super) fn note_for_ever(&self) {
        self.until_ms.store(u64::MAX, Relaxed);
    }

    pub(super) fn is_present(&self) -> bool {
        self.now_ms() < self.until_ms.load(Relaxed)
    }

    fn now_ms(&self) -> u64 {
        task_time().saturating_duration_since(self.origin).as_millis().try_into().unwrap_or_default()
    }
}

impl Intake {
    pub(super) fn end_poll(&mut self, traffic: &SmallTraffic) {
        match std::mem::take(&mut self.work) {
            0 => {}
            1..=SMALL_WORK_MAX if self.uncounted_requests == 0 => self.note_small(traffic),
            1..=SMALL_WORK_MAX => self.uncounted_requests -= 1,
            _ => self.uncounted_requests = CALM_REQUESTS,
        }
    }

    fn note_small(&mut self, traffic: &SmallTraffic) {
        let now = task_time();
        if self.notes_from.is_none_or(|from| from <= now) {
            self.notes_from = Some(now + Duration::from_millis(1));
            traffic.note();
        }
    }

    /// Ready when the call's next request would overtake no message.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(taken) = &mut self.taken {
            let _ = ready!(taken.poll_unpin(cx));
            self.taken = None;
        }
        Poll::Ready(())
    }

    /// Counts a request. For bulk, returns a guard that holds back the call's next request.
    pub(super) fn sort(&mut self, traffic: &SmallTraffic, request: &[u8], push: &Push) -> Option<oneshot::Sender<()>> {
        self.work += work_of(request, push);
        if self.work <= BULK_WORK_MIN || push.entries.is_empty() || !(push.has_retained || traffic.is_present()) {
            return None;
        }
        let (guard, taken) = oneshot::channel();
        self.taken = Some(taken);
        Some(guard)
    }
}

impl Pacer {
    pub(super) fn new(small_traffic: SmallTraffic) -> Self {
        Self { small_traffic, waits_for_room_from: Cell::new(Instant::now()) }
    }

    /// Passes all steps of a request to `push_step`.
    pub(super) async fn run(
        &self,
        shard: &OwnShard,
        inboxes: &Inboxes,
        mut steps: Steps,
        push_step: impl Fn(&mut Steps, Push),
    ) {
        let mut waited = Duration::ZERO;
        let mut patience = ROOM_WAIT_MAX;
        while let Some(step) = steps.take(self.step_work(waited)) {
            self.until_room(shard, &mut patience).await;
            let begun = Instant::now();
            give_way().await;
            let owners = owners_of(shard.read().config(), &step);
            push_step(&mut steps, step);
            inboxes.until_taken(|number| owners.get(number) == Some(&true)).await;
            waited = begun.elapsed();
        }
    }

    /// Subtracts the time of its wait from `patience`.
    async fn until_room(&self, shard: &OwnShard, patience: &mut Duration) {
        while shard.read().config().memory.is_short_of_room()
            && self.small_traffic.is_present()
            && self.waits_for_room_from.get() <= Instant::now()
        {
            let begun = Instant::now();
            tokio::time::sleep(ROOM_PERIOD).await;
            *patience = patience.saturating_sub(begun.elapsed());
            if patience.is_zero() {
                self.waits_for_room_from.set(Instant::now() + ROOM_WAIT_PAUSE);
            }
        }
    }

    fn step_work(&self, waited: Duration) -> usize {
        if !self.small_traffic.is_present() {
            return usize::MAX;
        }
        STEP_WORK * periods_in(waited)
    }
}

/// For each shard, whether it owns a message.
fn owners_of(config: &ShardConfig, push: &Push) -> Vec<bool> {
    let mut owners = vec![false; config.shards.into()];
    for entry in &push.entries {
        let owner = ShardId::of(config.vbuckets.vbucket_of(entry.token), config.shards);
        owners.get_mut(usize::from(owner.0)).into_iter().for_each(|is_owner| *is_owner = true);
    }
    owners
}

/// The number of [`STEP_PERIOD`]s in a wait, but at least one.
pub(super) fn periods_in(waited: Duration) -> usize {
    u16::try_from(waited.as_micros() / STEP_PERIOD.as_micros()).unwrap_or(u16::MAX).max(1).into()
}

fn work_of(request: &[u8], push: &Push) -> usize {
    PushSteps::work_of(push).max(request.len() / WORK_BYTES)
}
