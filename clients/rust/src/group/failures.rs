//! The nacks that the coordinator of an ordered group has not answered yet.
//!
//! When a message fails, later messages of its key_partition may wait in the member, or be on their way to it. The application
//! must not begin them. The coordinator answers the nack with a recall of the failed message, and of all those later ones.
//! Until then, the member holds the key_partition back.

use broky_proto::id::Token;
use broky_proto::planted::Bug;
use rustc_hash::FxHashMap;

use super::ledger::{Decision, MessageId};

/// Each entry belongs to a nack that waits for its answer, or for the next stream.
#[derive(Default)]
pub(super) struct Failures {
    /// Whether the coordinator answers nacks.
    is_answered: bool,
    by_message: FxHashMap<MessageId, Token>,
    /// The number of entries of each key_partition. Never 0.
    by_token: FxHashMap<Token, usize>,
}

impl Failures {
    pub(super) fn set_answered(&mut self, is_answered: bool) {
        self.is_answered = is_answered;
        if !is_answered {
            self.clear();
        }
    }

    pub(super) fn is_answered(&self) -> bool {
        self.is_answered
    }

    /// Notes a settlement that the member sends.
    pub(super) fn note(&mut self, id: MessageId, token: Token, decision: Decision) {
        if self.is_answered
            && matches!(decision, Decision::Nack(_) | Decision::Postpone(_))
            && self.by_message.insert(id, token).is_none()
        {
            *self.by_token.entry(token).or_default() += 1;
        }
    }

    pub(super) fn handle_recall(&mut self, id: MessageId) {
        let Some(token) = self.by_message.remove(&id) else { return };
        let others = self.by_token.remove(&token).filter(|count| *count > 1);
        self.by_token.extend(others.map(|count| (token, count - 1)));
    }

    pub(super) fn holds_back(&self, token: Token) -> bool {
        self.by_token.contains_key(&token) && !Bug::WorkPastFailure.is_planted()
    }

    pub(super) fn clear(&mut self) {
        self.by_message.clear();
        self.by_token.clear();
    }
}
