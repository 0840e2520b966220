//! Converts the outcomes of forwarded pushes to and from the format that nodes exchange.
//!
//! A full backlog can reject all messages of many requests. So the answer states such a reason only when it changes.

use broky_proto::data_v1::{ForwardException, ForwardPosition, Forwarded};
use broky_proto::error::Cause;
use broky_proto::v1::{ErrorCode, OutcomeKind, Position};
use bytes::Bytes;

use crate::ids::PartId;
use crate::outcome::reason::Reason;
use crate::outcome::{Exception, ExceptionKind, PartOutcome};

impl PartOutcome {
    /// Converts an outcome to the answer for the node that forwarded the messages. `part` is the number by which that
    /// node knows the messages.
    #[must_use]
    pub fn into_forwarded(mut self, part: u64) -> Forwarded {
        self.exceptions.sort_unstable_by_key(|exception| exception.index);
        let mut full = Reason::Fixed("");
        let exception = |Exception { index, kind }| {
            let value = if let ExceptionKind::Found(value) = &kind { value.clone() } else { Bytes::new() };
            let (kind, code, reason) = match kind {
                ExceptionKind::Duplicate | ExceptionKind::Found(_) => {
                    (OutcomeKind::Committed, ErrorCode::Unspecified, Reason::Fixed(""))
                }
                ExceptionKind::Rejected { code, reason } => (OutcomeKind::Rejected, code, reason),
                ExceptionKind::Unknown { code, reason } => (OutcomeKind::Unknown, code, reason),
            };
            let is_repeated = code == ErrorCode::BacklogFull && std::mem::replace(&mut full, reason.clone()) == reason;
            let cause = reason.cause().map_or("", Cause::name).to_owned();
            let reason = if is_repeated { String::new() } else { reason.to_string() };
            ForwardException { index, kind: kind.into(), code: code.into(), reason, value, cause }
        };
        let position = |it: Position| ForwardPosition {
            first: it.first,
            count: it.count,
            vbucket: it.vbucket,
            lineage: it.lineage,
            epoch: it.epoch,
            offset: it.offset,
        };
        Forwarded {
            part,
            exceptions: self.exceptions.into_iter().map(exception).collect(),
            positions: self.positions.into_iter().map(position).collect(),
            messages: self.messages,
        }
    }

    /// Decodes the leader's answer for messages that this node forwarded. An unrecognised outcome becomes `unknown`.
    #[must_use]
    pub fn of_forwarded(answer: Forwarded) -> (PartId, Self) {
        let mut full = Reason::Fixed("");
        let exception = |it: ForwardException| {
            let code = ErrorCode::try_from(it.code).unwrap_or_default();
            let reason = match (code == ErrorCode::BacklogFull, it.reason.is_empty()) {
                _ if Cause::from_name(&it.cause) == Some(Cause::ConditionFailed) => Reason::CONDITION_FAILED,
                (true, true) => full.clone(),
                (true, false) => {
                    full = it.reason.into();
                    full.clone()
                }
                (false, true) => Reason::Fixed(""),
                (false, false) => it.reason.into(),
            };
            let kind = match OutcomeKind::try_from(it.kind).unwrap_or_default() {
                OutcomeKind::Committed if it.value.is_empty() => ExceptionKind::Duplicate,
                OutcomeKind::Committed => ExceptionKind::Found(it.value),
                OutcomeKind::Rejected => ExceptionKind::Rejected { code, reason },
                OutcomeKind::Unknown | OutcomeKind::Unspecified => ExceptionKind::Unknown { code, reason },
            };
            Exception { index: it.index, kind }
        };
        let position = |it: ForwardPosition| Position {
            first: it.first,
            count: it.count,
            vbucket: it.vbucket,
            lineage: it.lineage,
            epoch: it.epoch,
            offset: it.offset,
        };
        let outcome = Self {
            messages: answer.messages,
            exceptions: answer.exceptions.into_iter().map(exception).collect(),
            positions: answer.positions.into_iter().map(position).collect(),
        };
        (PartId(answer.part), outcome)
    }
}
