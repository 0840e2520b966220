//! Two callers that push numbered batches of jobs to one key, as `PubSub.PushBatch` does. The group of the shop is then small,
//! so a batch gets in by many attempts, between those of the other caller.
//!
//! The rules hold unless a vbucket loses its copies meanwhile:
//!
//! - The jobs of a caller are committed once, and in their order.
//! - Each batch ends with a proof for each of its messages.

use broky_proto::id::{Sequence, Token};
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, Message, OutcomeKind, PushRequest, PushResponse};
use broky_proto::wire::scan_push;
use bytes::Bytes;
use prost::Message as _;

use super::{JOBS, PATIENCE, Target};
use crate::sim::checks::Broken;
use crate::sim::requests;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

pub(super) const BACKLOG_MAX: &str = "65536";
const JOB_BYTES: usize = 12 << 10;
/// The ids of a caller's jobs count down from a multiple of this. Those of other writers are positive.
const IDS: i64 = 1 << 32;

#[derive(Default)]
pub(super) struct Caller {
    /// Has no messages between two batches.
    request: PushRequest,
    attempt: Option<(Target, usize, Timestamp)>,
    pushed: i64,
    /// The number of the latest committed job, unless its vbucket has lost its copies since.
    committed: Option<i64>,
    /// The latest job that a loss can have met.
    excused: i64,
    has_met_full_group: bool,
}

impl Caller {
    pub(super) fn is_busy(&self) -> bool {
        !self.request.messages.is_empty()
    }

    pub(super) fn lose(&mut self) {
        self.committed = None;
        self.excused = self.pushed;
    }
}

/// Checks a committed job.
pub(super) fn check_committed(callers: &mut [Caller], id: i64) -> Result<(), Broken> {
    let Some(caller) = usize::try_from(-id / IDS).ok().filter(|_| id < 0).map(|at| &mut callers[at]) else {
        return Ok(());
    };
    let number = -id % IDS;
    match caller.committed.replace(number) {
        Some(before) if number != before + 1 && before > caller.excused => {
            Err(("batches", format!("job {number} of a batch follows job {before}")))
        }
        Some(_) | None => Ok(()),
    }
}

impl World {
    pub(super) fn step_batch_caller(&mut self, at: usize) {
        let now = self.now();
        let may_begin = self.options.shop_batch > 0 && self.shop.jobs.has_group && !self.nemesis.is_calm;
        if may_begin && !self.shop.callers[at].is_busy() {
            self.begin_batch(at);
        }
        let this = &self.shop.callers[at];
        if !this.is_busy() || this.attempt.as_ref().is_some_and(|(_, _, until)| now <= *until) {
            return;
        }
        let vbucket = self.vbuckets.vbucket_of(Token::of(b"", &this.request.messages[0].key));
        let Some(to) = self.target(vbucket) else { return };
        let number = usize::try_from(self.worker_mut(to.0).next()).unwrap();
        let request = Bytes::from(self.shop.callers[at].request.encode_to_vec());
        let push = scan_push(&request, usize::MAX).unwrap();
        let patience = if self.nemesis.is_calm { 4 * PATIENCE } else { self.shop.rng.around(PATIENCE / 4) };
        self.shop.callers[at].attempt = Some((to, number, now.plus(patience)));
        self.push_at(to.0, request, push, requests::Caller::Workload(number));
    }

    /// The caller that waits for the request with this number.
    pub(in crate::sim) fn caller_of(&self, at: WorkerId, number: usize) -> Option<usize> {
        let asked = ((at, self.nodes[at.node].life), number);
        self.shop.callers.iter().position(|it| it.attempt.as_ref().is_some_and(|(to, own, ..)| (*to, *own) == asked))
    }

    pub(in crate::sim) fn take_batch_response(&mut self, at: usize, response: &PushResponse) {
        let this = &mut self.shop.callers[at];
        this.attempt = None;
        this.has_met_full_group |= response.outcomes.iter().any(|it| it.code() == ErrorCode::BacklogFull);
        if response.outcomes.iter().any(|it| it.retry) {
            return;
        }
        let count = std::mem::take(&mut this.request.messages).len();
        let is_excused = this.pushed - i64::try_from(count).unwrap() < this.excused;
        self.checks.coverage.full_batches += u64::from(std::mem::take(&mut this.has_met_full_group));
        if !is_excused && !is_proven(response, count) {
            self.judge(Err(("batches", format!("a batch ends with {response:?}"))));
        }
    }

    fn begin_batch(&mut self, at: usize) {
        let now = self.now();
        let (key, payload) = (Bytes::from(format!("{JOBS}0")), Bytes::from(vec![1; JOB_BYTES]));
        self.checks.note_pushed_for_group(&key, &payload);
        let this = &mut self.shop.callers[at];
        for _ in 0..self.options.shop_batch {
            this.pushed += 1;
            let id = -(IDS * i64::try_from(at).unwrap() + this.pushed);
            self.shop.jobs.note_pushed(id, now);
            let job = Message { key: key.clone(), payload: payload.clone(), ts_producer: id, ..Message::default() };
            this.request.messages.push(job);
        }
        this.request.producer_id = 800 + at as u64;
        this.request.producer_epoch += 1;
        this.request.sequence = Sequence::of_batch(this.request.producer_epoch, 0).0;
        this.request.want_positions = true;
    }
}

fn is_proven(response: &PushResponse, count: usize) -> bool {
    let proven: u32 = response.positions.iter().map(|position| position.count).sum();
    proven as usize == count && response.outcomes.iter().all(|it| it.kind() == OutcomeKind::Committed)
}
