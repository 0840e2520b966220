//! Decides whether a process is *cut off*, and so must send its clients to other nodes.
//!
//! A silent raft leader alone proves little, because pushes continue during an election. So the process then dials the voters.
//! If those that answer are no majority, no map can reach it, and the other side may have taken over its vbuckets.
//!
//! A vbucket whose whole ISR is on this side cannot move to the other one. It still commits, so the process keeps serving it.
//!
//! **Invariant:** the verdict changes no data and no map. A wrong one only makes clients retry.

use std::collections::BTreeSet;

use broky_proto::id::{Member, NodeId};
use broky_proto::planted::Bug;

use crate::map::{ClusterMap, VBucket};

/// The processes that answer a process without a raft leader.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Reach {
    /// They include the process itself.
    pub members: BTreeSet<Member>,
    /// Whether a voter has neither answered nor refused the connection. Otherwise the missing voters have most likely ended.
    pub has_silent_voter: bool,
}

impl Reach {
    /// Whether the process is cut off. `voters` has two sets during a change of the voters. `None` is an unregistered voter.
    #[must_use]
    pub fn is_cut_off(&self, map: &ClusterMap, voters: &[Vec<Option<NodeId>>]) -> bool {
        let has_majority = |set: &Vec<Option<NodeId>>| {
            let reached = self.members.iter().filter(|member| set.contains(&Some(member.node))).count();
            // A deliberate bug that tests the simulation: two nodes that are cut off together keep their clients.
            2 * reached > set.len() || reached > 1 && Bug::TrustAnyPeer.is_planted()
        };
        !voters.iter().all(has_majority) && !map.vbuckets().all(|(_, vbucket)| self.can_commit(vbucket))
    }

    /// Whether these processes can commit a push to the vbucket without a new map.
    #[must_use]
    pub fn can_commit(&self, vbucket: &VBucket) -> bool {
        vbucket.leader.is_some() && vbucket.isr.iter().all(|member| self.members.contains(member))
    }
}
