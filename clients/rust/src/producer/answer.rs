//! Applies a node's answer to one batch: settles messages (records their final outcomes), and decides whether the batch
//! must be resent.
//!
//! This module does no I/O. A message is reported as rejected only when every attempt was answered with a rejection and
//! no attempt follows. [`super::window`] decides when the producer resends a batch, and when it gives the batch up.

use broky_proto::v1::{ErrorCode, OutcomeKind, PushResponse};

use super::batch::Batch;
use super::error::{PushError, has_failed_condition, rejection};
use super::ticket::Settled;

/// Number of messages with each outcome, since the producer was created.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FlushSummary {
    /// Messages that were stored as `acks` requires. Includes `duplicates`.
    pub committed: u64,
    /// Messages that are certainly not stored. The producer does not resend them.
    pub rejected: u64,
    /// Messages that may have been stored: an attempt had no clear answer.
    pub unknown: u64,
    /// Committed messages that an earlier attempt had already stored. The broker stored each of them only once.
    pub duplicates: u64,
}

/// An answer that breaks the protocol. The client must close the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid push response: {0}")]
pub struct Violation(pub(super) &'static str);

/// The next step that an answer requires: resend the batch, or move to another node.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about one answer")]
pub(super) struct Answer {
    pub(super) wants_retry: bool,
    pub(super) wants_leave: bool,
    /// The rejection of a message whose group has a full backlog.
    pub(super) backlog_full: Option<PushError>,
    /// Whether a message needs a retry for another cause than a full backlog.
    pub(super) has_fault: bool,
    /// Whether a message got its outcome.
    pub(super) has_progress: bool,
}

/// Checks that the outcomes cover each message of a request once, in order.
pub(super) fn check_coverage(response: &PushResponse, messages: u32) -> Result<(), Violation> {
    let mut covered = 0_u32;
    for outcome in &response.outcomes {
        if outcome.first != covered || outcome.count == 0 {
            return Err(Violation("outcomes do not cover each message once, in order"));
        }
        if outcome.kind() == OutcomeKind::Unspecified {
            return Err(Violation("an outcome is neither committed nor rejected nor unknown"));
        }
        covered = covered.checked_add(outcome.count).ok_or(Violation("outcomes cover more than the request"))?;
    }
    if covered == messages { Ok(()) } else { Err(Violation("outcomes do not cover the request")) }
}

/// Applies a node's answer to a batch. Committed messages get their outcome at once. If the batch needs a resend, its
/// other messages get no outcome yet, because the resend may still store them.
///
/// After a node rejects one message, it rejects the producer's later messages for that vbucket as `OUT_OF_SEQUENCE`.
/// That code hides the real problem, so `cause` carries the original error from batch to batch. If the producer stops
/// retrying, the later messages fail with the original error.
pub(super) fn apply(
    batch: &mut Batch,
    mut response: PushResponse,
    cause: &mut Option<PushError>,
    summary: &mut FlushSummary,
) -> Answer {
    // The node numbers the messages of the request, which may be only a part of the batch.
    let first = batch.part.start;
    response.outcomes.iter_mut().for_each(|outcome| outcome.first += first);
    response.positions.iter_mut().for_each(|position| position.first = position.first.saturating_add(first));
    let mut answer = Answer::default();
    let was_in_doubt = batch.is_in_doubt;
    for outcome in &response.outcomes {
        let is_unknown = outcome.kind() == OutcomeKind::Unknown;
        let is_refused = outcome.kind() == OutcomeKind::Rejected;
        answer.wants_retry |= (is_unknown || is_refused) && outcome.retry;
        batch.is_in_doubt |= is_unknown;
        answer.has_fault |= is_unknown && outcome.retry;
        // A failed condition concerns one message, and must not become the error of others.
        if is_refused && !has_failed_condition(outcome) {
            let refusal = rejection(outcome);
            let is_consequence = outcome.retry && outcome.code() == ErrorCode::OutOfSequence;
            if !is_consequence {
                *cause = Some(refusal.clone());
            }
            if refusal.is_backlog_full() {
                answer.backlog_full = Some(refusal.clone());
            } else {
                answer.has_fault |= outcome.retry && !is_consequence;
            }
            batch.refusal = cause.clone().filter(|_| is_consequence).or(Some(refusal));
            answer.wants_leave |= outcome.code() == ErrorCode::ShuttingDown;
        }
    }
    batch.outcomes.add_positions(response.positions);
    for outcome in response.outcomes {
        let settled = match outcome.kind() {
            OutcomeKind::Committed => Settled::Committed { duplicate: outcome.duplicate },
            OutcomeKind::Rejected if answer.wants_retry || outcome.retry => continue,
            // A failed condition proves that no attempt is stored.
            OutcomeKind::Rejected if was_in_doubt && !has_failed_condition(&outcome) => {
                let code = outcome.code().name();
                let words = format!("{code}: {}, after an attempt without an answer", outcome.reason);
                Settled::Failed(PushError::Unknown { reason: words.into() })
            }
            OutcomeKind::Rejected => Settled::Failed(rejection(&outcome)),
            OutcomeKind::Unknown if !answer.wants_retry => {
                let words = format!("{}: {}", outcome.code().name(), outcome.reason);
                Settled::Failed(PushError::Unknown { reason: words.into() })
            }
            OutcomeKind::Unknown | OutcomeKind::Unspecified => continue,
        };
        let count = batch.settle_run(outcome.first, outcome.count, &settled);
        summary.add(&settled, count);
        answer.has_progress |= count > 0;
    }
    batch.outcomes.wake();
    answer
}

/// Gives up a batch: all its messages without an outcome fail, and the producer does not resend them.
pub(super) fn give_up(batch: &mut Batch, is_unanswered: bool, reason: &str, summary: &mut FlushSummary) {
    let error = match batch.refusal.take() {
        Some(refusal) if !batch.is_in_doubt && !is_unanswered => refusal,
        _ if !batch.was_sent() => PushError::NotSent { reason: reason.into() },
        Some(_) | None => PushError::Unknown { reason: reason.into() },
    };
    let settled = Settled::Failed(error);
    let count = batch.settle_rest(settled.clone());
    summary.add(&settled, count);
    batch.outcomes.wake();
}

/// Gives up the messages of the batch's latest request, which the node has rejected with `rejection`.
pub(super) fn give_up_part(batch: &mut Batch, rejection: PushError, summary: &mut FlushSummary) {
    let reason = format!("{rejection}, after an attempt without an answer").into();
    let settled = Settled::Failed(if batch.is_in_doubt { PushError::Unknown { reason } } else { rejection });
    let count = batch.settle_run(batch.part.start, batch.part_messages(), &settled);
    summary.add(&settled, count);
    batch.outcomes.wake();
}

impl FlushSummary {
    fn add(&mut self, settled: &Settled, count: u32) {
        let count = u64::from(count);
        match settled {
            Settled::Committed { duplicate } => {
                self.committed += count;
                self.duplicates += if *duplicate { count } else { 0 };
            }
            Settled::Failed(error) if error.is_unknown() => self.unknown += count,
            Settled::Failed(_) => self.rejected += count,
        }
    }

    /// Adds the counts of another summary.
    pub(super) fn merge(&mut self, other: &Self) {
        self.committed += other.committed;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.duplicates += other.duplicates;
    }

    /// Subtracts an `earlier` summary of the same producer. The result covers the messages that got their outcome
    /// between the two summaries.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            committed: self.committed.saturating_sub(earlier.committed),
            rejected: self.rejected.saturating_sub(earlier.rejected),
            unknown: self.unknown.saturating_sub(earlier.unknown),
            duplicates: self.duplicates.saturating_sub(earlier.duplicates),
        }
    }
}
