//! Notes which round each living process has answered, and so which gates it has.

use std::collections::BTreeMap;

use broky_proto::id::Member;

/// Counts the rounds of one process, whatever their receiver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct RoundNumber(pub(super) u64);

/// The latest round that each living process has answered.
#[derive(Default)]
pub(super) struct Answered(BTreeMap<Member, RoundNumber>);

impl Answered {
    /// A process that returns has answered nothing, because it may have ended its gates.
    pub(super) fn set_living(&mut self, living: &[Member]) {
        self.0 = living.iter().map(|member| (*member, self.0.get(member).copied().unwrap_or_default())).collect();
    }

    pub(super) fn note(&mut self, member: Member, round: RoundNumber) {
        if let Some(latest) = self.0.get_mut(&member) {
            *latest = round;
        }
    }

    /// Whether a living process has answered neither this round nor a later one.
    pub(super) fn lacks(&self, member: Member, round: RoundNumber) -> bool {
        self.0.get(&member).is_some_and(|latest| *latest < round)
    }

    pub(super) fn all_have(&self, round: RoundNumber) -> bool {
        self.0.values().all(|latest| *latest >= round)
    }
}
