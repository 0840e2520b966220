//! A raft leader finds out that only raft's own small messages still pass its machine.
//!
//! With two rules there, it gets no heartbeat, and [its echoes](super::one_way) fail too. The voters look dead, but they promptly
//! confirm its lead. And while they hear its raft messages, they elect no successor.

use broky_proto::id::Member;
use tokio::time::Instant;

use super::Monitor;
use super::detector::still_leads;
use super::one_way::{Fastest, has_majority};
use crate::raft::group::RaftGroup;
use crate::timing;

/// The time in which most voters have neither called a raft leader nor answered its echoes.
pub(super) struct Unheard {
    /// Since when a quorum has confirmed the lead promptly each time.
    confirmed_since: Option<Instant>,
    fastest: Fastest,
}

impl Unheard {
    pub(super) const NONE: Self = Self { confirmed_since: None, fastest: Fastest::UNKNOWN };

    /// Tests the raft leader `me` once. Returns whether it is blocked.
    pub(super) async fn test(&mut self, monitor: &Monitor, group: &RaftGroup, me: Member) -> bool {
        let map = monitor.node.map();
        let begun = Instant::now();
        let unmet = monitor.evidence.heard().unmet(&map, me, begun);
        if !has_majority(group, &map, &unmet) {
            *self = Self::NONE;
            return false;
        }
        // A further confirmation would keep the voters from an election.
        if monitor.is_blocked() {
            return true;
        }
        let is_prompt = still_leads(group).await && self.fastest.note(begun.elapsed());
        self.confirmed_since = is_prompt.then(|| self.confirmed_since.unwrap_or(begun));
        let limit = monitor.peers.patience().limit_for_all(timing::ONE_WAY);
        self.confirmed_since.is_some_and(|since| begun - since >= limit)
    }
}
