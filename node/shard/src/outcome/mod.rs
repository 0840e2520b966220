//! Outcomes: the result of each message of a push request.
//!
//! A request is divided into *parts*, one for each shard or node that handles some of its messages. Most messages
//! simply commit. So the result of a part lists only the *exceptions*: duplicates, rejections and unknown outcomes.
//! When all results have arrived, [`Collector`] reports all other messages as committed. Each message gets exactly one
//! outcome.

pub(crate) mod answer;
pub(crate) mod reason;

use std::collections::BTreeSet;

use broky_proto::error::{CUT_OFF_REASON, Cause};
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use broky_proto::wire::{Push, Rejected};
use broky_replication::Append;
use bytes::Bytes;

use self::reason::Reason;
use crate::ids::Ticket;

/// The reasons of one response have at most this many bytes. So a response stays below the 4 MiB that gRPC clients
/// accept by default, even when each of 65,536 messages has an outcome of its own.
const REASONS_BYTES_MAX: usize = 256 << 10;
/// Replaces the reasons beyond [`REASONS_BYTES_MAX`].
const REASON_OMITTED: &str = "too many reasons to list";

/// An outcome other than a plain commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExceptionKind {
    /// An earlier attempt stored the message, so it was not stored again. To the producer it counts as committed.
    Duplicate,
    /// The message is a read, and has found this retained value, with its protobuf tag and length.
    Found(Bytes),
    /// The message is certainly not stored.
    Rejected {
        /// The reason, as a stable code for programs.
        code: ErrorCode,
        /// The reason, as text for people.
        reason: Reason,
    },
    /// It is unknown whether the message is stored.
    Unknown {
        /// The reason, as a stable code for programs.
        code: ErrorCode,
        /// The reason, as text for people.
        reason: Reason,
    },
}

/// A message with an outcome other than a plain commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Exception {
    /// Index of the message in its request.
    pub index: u32,
    /// The outcome of the message.
    pub kind: ExceptionKind,
}

/// The result of one shard's part of a request. All messages that `exceptions` does not list are committed.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct PartOutcome {
    /// Number of messages in this part of the request.
    pub messages: u32,
    /// The messages with an outcome other than a plain commit, sorted by their index in the request.
    pub exceptions: Vec<Exception>,
    /// Where the messages are stored, if the request asked for positions.
    pub positions: Vec<v1::Position>,
}

/// The outcome of a shard's part of a request.
#[derive(Clone, PartialEq, Debug)]
pub struct Reply {
    /// The ticket that came with the push.
    pub ticket: Ticket,
    /// The outcomes of the messages that this shard owns.
    pub outcome: PartOutcome,
}

/// The outcome of a message that the replica did not append, such as a duplicate. `None` for an appended message.
pub(crate) fn exception(index: u32, append: Append) -> Option<Exception> {
    let rejected = |code, reason| ExceptionKind::Rejected { code, reason: Reason::Fixed(reason) };
    let kind = match append {
        Append::Stored(_) => return None,
        Append::Duplicate(_) => ExceptionKind::Duplicate,
        Append::OutOfSequence => {
            rejected(ErrorCode::OutOfSequence, "an earlier message of this producer was refused or never came")
        }
        Append::TooLow => {
            rejected(ErrorCode::SequenceTooLow, "a later message of this producer is already stored, but not this one")
        }
        Append::Forgotten => {
            let reason = "the sequence is lower than the known ones of its producer".into();
            ExceptionKind::Unknown { code: ErrorCode::SequenceForgotten, reason }
        }
        Append::NotEnoughReplicas => rejected(ErrorCode::NotEnoughReplicas, "fewer in-sync replicas than min_isr"),
        Append::NotLeader => rejected(ErrorCode::NotLeader, "this node does not lead the vbucket"),
    };
    Some(Exception { index, kind })
}

/// Combines the outcomes of a request's parts.
#[derive(Debug)]
pub struct Collector {
    messages: u32,
    /// Number of messages that have no outcome yet.
    missing: u32,
    exceptions: Vec<Exception>,
    positions: Vec<v1::Position>,
}

impl Collector {
    /// Creates a collector for a scanned request. It already has the outcomes of messages that the scan rejected.
    #[must_use]
    pub fn new(push: &Push) -> Self {
        let exceptions = push.rejected.iter().map(|Rejected { index, code, reason }| Exception {
            index: *index,
            kind: ExceptionKind::Rejected { code: *code, reason: reason.clone().into() },
        });
        Self {
            messages: u32::try_from(push.messages()).unwrap_or(u32::MAX),
            missing: u32::try_from(push.entries.len()).unwrap_or(u32::MAX),
            exceptions: exceptions.collect(),
            positions: Vec::new(),
        }
    }

    /// Adds the outcome of a part of the request. Returns whether every message has an outcome now.
    pub fn take(&mut self, part: PartOutcome) -> bool {
        if !part.exceptions.is_empty() || !part.positions.is_empty() {
            self.exceptions.extend(part.exceptions);
            self.positions.extend(part.positions);
        }
        self.missing = self.missing.saturating_sub(part.messages);
        self.is_complete()
    }

    /// Whether every message has an outcome.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing == 0
    }

    /// Merges the outcomes collected so far into one [`PartOutcome`]. This is the answer to a push that another node
    /// forwarded.
    #[must_use]
    pub fn into_part(self) -> PartOutcome {
        let messages = self.messages - self.missing;
        PartOutcome { messages, exceptions: self.exceptions, positions: self.positions }
    }

    /// The response of a node that is cut off: the outcomes so far, and the others as unknown. Only its position shows that a
    /// message is committed.
    #[must_use]
    pub fn cut_off(&self) -> v1::PushResponse {
        let stored = self.positions.iter().flat_map(|position| position.first..position.first + position.count);
        let known: BTreeSet<u32> = stored.chain(self.exceptions.iter().map(|exception| exception.index)).collect();
        let reason = Reason::Caused(Cause::CutOff, CUT_OFF_REASON);
        let kind = ExceptionKind::Unknown { code: ErrorCode::NotReady, reason };
        let unknown = |index| Exception { index, kind: kind.clone() };
        let mut exceptions = self.exceptions.clone();
        exceptions.extend((0..self.messages).filter(|index| !known.contains(index)).map(unknown));
        Self { exceptions, positions: self.positions.clone(), ..*self }.into_response()
    }

    /// The response: every message's outcome once, in order.
    #[must_use]
    #[inline]
    pub fn into_response(self) -> v1::PushResponse {
        if !self.exceptions.is_empty() || self.positions.len() > 1 || self.messages == 0 {
            return self.into_sorted_response();
        }
        let all = v1::Outcome { count: self.messages, kind: OutcomeKind::Committed.into(), ..v1::Outcome::default() };
        v1::PushResponse { outcomes: vec![all], positions: self.positions, repeats: 0 }
    }

    fn into_sorted_response(mut self) -> v1::PushResponse {
        self.exceptions.sort_unstable_by_key(|exception| exception.index);
        self.positions.sort_unstable_by_key(|position| position.first);
        let mut outcomes: Vec<v1::Outcome> = Vec::with_capacity(1 + 2 * self.exceptions.len().min(64));
        let (mut next, mut reasons_bytes) = (0, 0);
        for exception in self.exceptions {
            push_committed(&mut outcomes, next, exception.index);
            next = exception.index + 1;
            push_exception(&mut outcomes, exception, &mut reasons_bytes);
        }
        push_committed(&mut outcomes, next, self.messages);
        let positions = match outcomes.as_slice() {
            [only] if only.kind() == OutcomeKind::Committed => self.positions,
            _ => committed_positions(&outcomes, &self.positions),
        };
        v1::PushResponse { outcomes, positions, repeats: 0 }
    }
}

/// Keeps the positions (vbucket and offset) of committed messages only. The position of an uncommitted message is not
/// final: a new leader may give the same offset to another message.
fn committed_positions(outcomes: &[v1::Outcome], positions: &[v1::Position]) -> Vec<v1::Position> {
    let mut kept = Vec::new();
    for outcome in outcomes.iter().filter(|outcome| outcome.kind() == OutcomeKind::Committed) {
        let outcome_end = outcome.first + outcome.count;
        // Find the first position that belongs to this outcome. A binary search works, because the positions are sorted
        // and do not overlap.
        let from = positions.partition_point(|position| position.first + position.count <= outcome.first);
        for position in positions.iter().skip(from).take_while(|position| position.first < outcome_end) {
            let first = position.first.max(outcome.first);
            let count = (position.first + position.count).min(outcome_end) - first;
            let offset = position.offset + u64::from(first - position.first);
            kept.push(v1::Position { first, count, offset, ..*position });
        }
    }
    kept
}

fn push_committed(outcomes: &mut Vec<v1::Outcome>, first: u32, end: u32) {
    if end > first {
        let kind = OutcomeKind::Committed.into();
        outcomes.push(v1::Outcome { first, count: end - first, kind, ..v1::Outcome::default() });
    }
}

fn push_exception(outcomes: &mut Vec<v1::Outcome>, Exception { index, kind }: Exception, reasons_bytes: &mut usize) {
    let (outcome, code, reason) = match &kind {
        ExceptionKind::Duplicate | ExceptionKind::Found(_) => {
            (OutcomeKind::Committed, ErrorCode::Unspecified, &Reason::Fixed(""))
        }
        ExceptionKind::Rejected { code, reason } => (OutcomeKind::Rejected, *code, reason),
        ExceptionKind::Unknown { code, reason } => (OutcomeKind::Unknown, *code, reason),
    };
    let duplicate = outcome == OutcomeKind::Committed;
    let cause = reason.cause().map_or("", Cause::name);
    let reason: &str = reason;
    let shown = if duplicate || *reasons_bytes < REASONS_BYTES_MAX { reason } else { REASON_OMITTED };
    if let Some(last) = outcomes.last_mut()
        && last.first + last.count == index
        && (last.kind(), last.code(), last.duplicate) == (outcome, code, duplicate)
        && last.cause == cause
        && (last.reason == reason || last.reason == shown)
    {
        last.count += 1;
        return;
    }
    *reasons_bytes += shown.len();
    let (kind, retry, code, reason) = (outcome.into(), code.is_retryable(), code.into(), shown.to_owned());
    outcomes.push(v1::Outcome {
        first: index,
        count: 1,
        kind,
        retry,
        code,
        reason,
        duplicate,
        cause: cause.to_owned(),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(messages: u32) -> Push {
        let rejected = |index| Rejected { index, code: ErrorCode::MessageTooLarge, reason: "large".to_owned() };
        Push { rejected: (0..messages).map(rejected).collect(), ..Push::default() }
    }

    #[test]
    fn early_response_keeps_the_known_outcomes() {
        let positions = vec![v1::Position { first: 1, count: 2, ..v1::Position::default() }];
        let collector = Collector { messages: 5, missing: 2, positions, ..Collector::new(&push(1)) };
        let outcomes = collector.cut_off().outcomes;
        let kinds: Vec<_> = outcomes.iter().map(|it| (it.kind(), it.count, it.retry)).collect();
        assert_eq!(
            kinds,
            [(OutcomeKind::Rejected, 1, false), (OutcomeKind::Committed, 2, false), (OutcomeKind::Unknown, 2, true)]
        );
        assert_eq!(outcomes[2].cause, "CUT_OFF");
    }

    fn duplicates(indices: &[u32]) -> PartOutcome {
        let exceptions = indices.iter().map(|index| Exception { index: *index, kind: ExceptionKind::Duplicate });
        PartOutcome { messages: 5, exceptions: exceptions.collect(), positions: Vec::new() }
    }

    fn spans(collector: Collector) -> Vec<(u32, u32, bool)> {
        let outcomes = collector.into_response().outcomes;
        outcomes.iter().map(|outcome| (outcome.first, outcome.count, outcome.duplicate)).collect()
    }

    #[test]
    fn every_message_has_one_outcome() {
        let mut collector = Collector { messages: 10, missing: 10, exceptions: Vec::new(), positions: Vec::new() };
        assert!(!collector.take(duplicates(&[5, 9])));
        assert!(collector.take(duplicates(&[4])));
        assert_eq!(spans(collector), [(0, 4, false), (4, 2, true), (6, 3, false), (9, 1, true)]);
    }

    #[test]
    fn only_committed_messages_have_a_position() {
        let kind = ExceptionKind::Unknown { code: ErrorCode::NotLeader, reason: "".into() };
        let exceptions = vec![Exception { index: 2, kind }];
        let positions = vec![v1::Position { first: 0, count: 5, offset: 10, ..v1::Position::default() }];
        let collector = Collector { messages: 5, missing: 0, exceptions, positions };
        let kept = collector.into_response().positions;
        let kept: Vec<_> = kept.iter().map(|position| (position.first, position.count, position.offset)).collect();
        assert_eq!(kept, [(0, 2, 10), (3, 2, 13)]);
    }

    #[test]
    fn request_of_rejected_messages_only_needs_no_part() {
        let collector = Collector::new(&push(3));
        assert!(collector.is_complete());
        let response = collector.into_response();
        assert_eq!(response.outcomes.len(), 1);
        assert_eq!(response.outcomes[0].count, 3);
        assert!(!response.outcomes[0].retry);
    }

    #[test]
    fn response_with_many_reasons_fits_the_default_limit_of_grpc() {
        for step in [1, 2] {
            let denied = |index| {
                let reason = format!("a user may not push to \"{index:0200}\"").into();
                Exception { index, kind: ExceptionKind::Rejected { code: ErrorCode::Denied, reason } }
            };
            let far = v1::Position { count: 1, vbucket: 32_767, lineage: 1 << 23, epoch: 1 << 40, offset: 1, first: 0 };
            let positions = (0..65_536).map(|first| v1::Position { first, ..far }).collect();
            let exceptions = (0..65_536).step_by(step).map(denied).collect();
            let response = Collector { messages: 65_536, missing: 0, exceptions, positions }.into_response();
            assert!(prost::Message::encoded_len(&response) < 4 << 20);
            assert_eq!(response.outcomes.iter().map(|outcome| outcome.count).sum::<u32>(), 65_536);
            assert!(response.outcomes[0].reason.starts_with("a user may not push"));
        }
    }

    #[test]
    fn empty_request_has_no_outcomes() {
        assert!(Collector::new(&push(0)).into_response().outcomes.is_empty());
    }
}
