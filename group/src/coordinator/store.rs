//! Pushes the records of a group, one request at a time. A request that fails is repeated, which is safe because a record
//! only replaces the earlier value of its key.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{OutcomeKind, PushResponse};
use bytes::Bytes;

use super::action::{Push, PushId};
use super::context::Context;
use super::positions::Positions;
use super::records::{stored_record, take_requests};
use crate::group::Group;
use crate::outbox::Outbox;

/// The shortest and the longest pause between two attempts to push records or dead letters.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The pauses between the attempts of a push.
#[derive(Default)]
pub(super) struct Backoff {
    /// The pause after the latest failure. Zero after a success.
    pause: Duration,
    retry_at: Timestamp,
}

/// The batch of records that has the present state of a group.
#[derive(Clone, Copy)]
pub(super) struct Batch(u64);

pub(super) struct Store {
    positions: Positions,
    /// The requests of the present batch that are not committed.
    requests: VecDeque<Bytes>,
    /// The push of the first request, while it waits for its outcome.
    push: Option<PushId>,
    /// The names of the batch's records with newly saved messages.
    chunks: Vec<String>,
    backoff: Backoff,
}

impl Backoff {
    pub(super) fn fail(&mut self, now: Timestamp) {
        self.pause = (self.pause * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.retry_at = now.plus(self.pause);
    }

    /// The end of the pause. `None` when it is over.
    pub(super) fn until(&self, now: Timestamp) -> Option<Timestamp> {
        Some(self.retry_at).filter(|at| now < *at)
    }
}

impl Batch {
    pub(super) fn next_of(group: &Group) -> Self {
        Self(group.batches().0 + 1)
    }

    pub(super) fn is_stored(self, group: &Group) -> bool {
        group.is_stored() || self.is_committed(group)
    }

    /// Unlike [`Batch::is_stored`], this is false when the group had no need for the batch.
    pub(super) fn is_committed(self, group: &Group) -> bool {
        group.batches().1 >= self.0
    }
}

impl Store {
    pub(super) fn new(positions: Positions) -> Self {
        Self { positions, requests: VecDeque::new(), push: None, chunks: Vec::new(), backoff: Backoff::default() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether the present batch has failed exactly once.
    pub(super) fn is_first_failure(&self) -> bool {
        self.backoff.pause == BACKOFF_MIN
    }

    /// Takes a batch of records out of `out`, which `group` has just filled. The request `first` precedes them.
    pub(super) fn add(&mut self, cx: &Context<'_>, group: &Group, first: Option<Bytes>, out: &mut Outbox) {
        assert!(self.is_idle(), "group {} stores one batch at a time", cx.site.name);
        self.chunks.extend(out.saved.iter().filter(|it| it.chunk_number().is_some()).map(|it| it.name.clone()));
        self.requests.extend(first);
        let positions = self.positions.take_records(group, cx.host.knows_tables(), out);
        self.requests.extend(take_requests(&cx.site.name, positions, cx.settings.request_bytes_max, out));
    }

    /// Pushes the next request. Returns the time of the next attempt, if a pause delays it.
    pub(super) fn turn(&mut self, cx: &mut Context<'_>, is_limited: bool) -> Option<Timestamp> {
        let request = self.requests.front().filter(|_| self.push.is_none())?;
        let pause = self.backoff.until(cx.now());
        if pause.is_none() {
            self.push = Some(cx.push(Push::Records { epoch: cx.site.epoch, is_limited }, request.clone()));
        }
        pause
    }

    /// Handles the outcome of a push, if it is one of records. Tells the group when its whole batch is committed.
    ///
    /// # Errors
    /// Some records are not committed. A later turn pushes them again.
    pub(super) fn handle_pushed(
        &mut self,
        cx: &Context<'_>,
        group: &mut Group,
        id: PushId,
        outcome: &Result<PushResponse, Refusal>,
    ) -> Result<(), Refusal> {
        if self.push.take_if(|push| *push == id).is_none() {
            return Ok(());
        }
        check_committed(outcome).inspect_err(|_| self.backoff.fail(cx.now()))?;
        self.requests.pop_front();
        if self.is_idle() {
            self.backoff = Backoff::default();
            let stored = self.chunks.drain(..).filter_map(|name| stored_record(cx.host.shard(), cx.site, name));
            stored.for_each(|record| group.share_record(&record));
            group.handle_stored();
        }
        Ok(())
    }
}

/// Fails with the reason why the first message of a push is not committed.
pub(super) fn check_committed(outcome: &Result<PushResponse, Refusal>) -> Result<(), Refusal> {
    let response = outcome.as_ref().map_err(Refusal::clone)?;
    let failed = response.outcomes.iter().find(|outcome| outcome.kind() != OutcomeKind::Committed);
    failed.map_or(Ok(()), |outcome| Err(Refusal::new(outcome.code(), outcome.reason.clone())))
}
