//! Chooses the copy from which a vbucket continues when no copy is known to be complete.
//!
//! The cluster then begins a new lineage. Its leader stores nothing until it has compared the copies of all replicas
//! ([`Survey`]). The replica with the best copy *opens* the lineage ([`crate::Replica::open`]).
//!
//! The best copy is the one that raft would elect: the newest epoch wins, and then the longest log. Epochs rise across
//! lineages, so this also orders the copies of different lineages. When that copy is from a cut file, another one can have the same
//! newest messages and more of the older ones. That one wins instead.
//!
//! Source: the unclean recovery of KIP-966 (Kafka).

use broky_proto::id::{Epoch, Member, Offset};

use crate::follower::LogSummary;

/// The copies that the other replicas have reported to a recovering leader in its epoch.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Survey {
    copies: Vec<(Member, LogSummary)>,
}

impl Survey {
    /// Records a copy. It replaces the copy of an earlier process of the node.
    pub fn note(&mut self, member: Member, copy: LogSummary) {
        self.copies.retain(|(other, _)| other.node != member.node);
        self.copies.push((member, copy));
    }

    /// The copy that a process has reported.
    #[must_use]
    pub fn copy_of(&self, member: Member) -> Option<&LogSummary> {
        self.copies.iter().find(|(other, _)| *other == member).map(|(_, copy)| copy)
    }

    /// The candidate with the best copy. `None` when no copy is better than `own`.
    #[must_use]
    pub fn better_than(&self, own: &LogSummary, is_candidate: impl Fn(Member) -> bool) -> Option<Member> {
        let candidates = || self.copies.iter().filter(|(member, _)| is_candidate(*member));
        // Among equal logs, one that recognises retries wins.
        let worth = |copy: &LogSummary| (rank(copy), !copy.lacks_producers);
        let newer = candidates().filter(|(_, copy)| worth(copy) > worth(own));
        let newer = newer.max_by_key(|(member, copy)| (worth(copy), *member));
        let newest = newer.map_or(own, |(_, copy)| copy);
        if !newest.is_cut {
            return newer.map(|(member, _)| *member);
        }
        // `None` sorts first, so the leader's own copy wins a tie.
        let all = candidates().map(|(member, copy)| (Some(*member), copy)).chain([(None, own)]);
        all.filter(|(_, copy)| copy.ends_like(newest)).min_by_key(|(member, copy)| (copy.start, *member))?.0
    }

    /// The offset below which some replica knows that the messages of `own` are committed.
    pub(crate) fn committed(&self, own: &LogSummary) -> Offset {
        let known = |(_, copy): &(Member, LogSummary)| Some(own.common_end(copy)?.min(copy.high_watermark));
        self.copies.iter().filter_map(known).fold(own.high_watermark, Offset::max)
    }
}

impl LogSummary {
    /// False for an empty copy. False also for a copy that lacks its older values, because it may lack whole groups.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.newest_epoch() > Epoch::default() && !self.lacks_values
    }

    /// Whether this copy has the same newest messages as `other`, although it may have missed an epoch without messages.
    fn ends_like(&self, other: &Self) -> bool {
        let is_same_commit = self.lineage == other.lineage && [self.high_watermark, self.end] == [other.end; 2];
        rank(self) == rank(other) || self.is_usable() && is_same_commit
    }

    fn newest_epoch(&self) -> Epoch {
        self.synced.max(self.epochs.latest().unwrap_or_default())
    }
}

fn rank(copy: &LogSummary) -> (bool, Epoch, Offset) {
    (copy.is_usable(), copy.newest_epoch(), copy.end)
}

#[cfg(test)]
#[path = "recovery_tests.rs"]
mod tests;
