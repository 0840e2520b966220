//! Sets a stalling process aside, and reinstates it. [`crate::health`] decides when.
//!
//! The process stays alive, and keeps its copies and its vote. But commits no longer wait for it. To a vbucket, that is the same as
//! a fence and an immediate return, so it needs no safety argument of its own.
//!
//! **Invariant:** at most one process is aside. Its removal leaves no ISR below `min_isr`, or with a single copy.

use broky_proto::planted::Bug;

use super::ClusterState;
use crate::command::Effect;
use crate::map::{ClusterMap, Liveness, VBucket};
use crate::member::Member;

impl ClusterMap {
    /// The process that is set aside, because it keeps stalling. It stays aside through a fence, which a long stall causes.
    #[must_use]
    pub fn aside(&self) -> Option<Member> {
        self.aside.filter(|member| self.is_current(*member))
    }

    /// Whether [`Command::SetAside`](crate::command::Command::SetAside) would take effect.
    #[must_use]
    pub fn may_set_aside(&self, member: Member) -> bool {
        // A fence does not free the place. Otherwise two processes with long stalls would take it in turns.
        let is_evicted = |aside: Member| self.node(aside.node).is_some_and(|node| node.liveness == Liveness::Evicted);
        let is_taken = self.aside().is_some_and(|aside| aside == member || !is_evicted(aside));
        self.is_current(member) && !is_taken
    }
}

impl VBucket {
    /// The number of other members with which the ISR can spare a process that is aside. `None` during a move, which ends only
    /// when all its targets are in sync.
    #[must_use]
    pub fn isr_to_spare_one(&self) -> Option<usize> {
        // A deliberate bug that tests the simulator: any other member is enough.
        if Bug::SpareNeededCopy.is_planted() {
            return Some(1);
        }
        let is_placed = self.learners.is_empty() && self.replicas.iter().all(|node| self.target.contains(*node));
        is_placed.then_some(usize::from(self.min_isr).max(2))
    }
}

impl ClusterState {
    /// Tells a decoded state which process is aside, because its bytes omit that.
    pub fn restore_aside(&mut self, aside: Option<Member>) {
        self.map.aside = aside;
    }

    pub(super) fn set_aside(&mut self, member: Member) -> Effect {
        if !self.map.may_set_aside(member) {
            return Effect::Unchanged;
        }
        self.map.aside = Some(member);
        self.renew_version_of(member);
        self.edit_all(|vbucket| {
            if vbucket.isr_to_spare_one().is_some_and(|needed| vbucket.isr.len() > needed) {
                vbucket.shrink(|left| *left == member);
            }
        });
        Effect::Changed
    }

    pub(super) fn reinstate(&mut self, member: Member) -> Effect {
        if self.map.aside() != Some(member) {
            return Effect::Unchanged;
        }
        self.map.aside = None;
        self.renew_version_of(member);
        Effect::Changed
    }

    fn renew_version_of(&mut self, member: Member) {
        let version = self.version();
        self.map.version = version;
        self.map.nodes.entry(member.node).and_modify(|node| node.version = version);
    }
}
