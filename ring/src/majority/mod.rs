//! Decides how the survivors replace a raft group that has lost its majority for good.
//!
//! Without a disk, a process that restarts does not know how it voted before. So it returns under a new raft id, and
//! the old id never votes again. When most voters die at once, the group can therefore never elect a leader again. One survivor
//! then founds a new [generation](crate::generation) from the newest map.
//!
//! The old group must not decide any more. So the founder needs an answer from the published address of *every* node in its
//! map. A survivor there leaves the old group when it is asked. Any other process there proves that the node's process has
//! ended, because an address has one process at a time. A refusal, a silence or a name proves nothing. For a machine that is
//! gone, an operator's word replaces the answer.
//!
//! A survivor cannot tell "they died" from "they went on without me, and then died". So every vbucket begins a new lineage
//! from its best copy ([`ClusterState::doubt`](crate::state::ClusterState::doubt)), and readers get a notice.
//!
//! The types `Id` and `Last` come from the caller's raft: the id of a member, and the id of a log entry.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::planted::Bug;

/// When the raft group has had no leader for this long, a member begins to look for the other survivors.
pub const PATIENCE: Duration = Duration::from_millis(500);

/// The raft leader fences a process after this time without a heartbeat.
pub const SILENCE: Duration = Duration::from_secs(1);

/// A new generation skips at least this many log indices. The lost group may have committed entries that no survivor has.
pub const REFOUNDING_GAP: u64 = 1 << 20;

/// How many nodes vote at most. Five voters tolerate two deaths. With more voters, each commit would wait for more
/// nodes.
const VOTERS_MAX: usize = 5;

/// A process of the generation, as it describes itself.
#[derive(Clone, Copy, Debug)]
pub struct Survivor<Id, Last> {
    /// The id of the process in the raft group. A process that has left the group has an id that is no voter's.
    pub id: Id,
    /// The newest log entry of the process. Raft would elect the process with the greatest value.
    pub last: Last,
    /// Whether the process is in contact with a leader of the group.
    pub has_leader: bool,
}

/// A node's name, and its published peer address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct Place {
    /// The name.
    pub name: String,
    /// The address.
    pub address: String,
}

/// The answer of a process of this generation, or of one without a cluster.
#[derive(Clone, Debug)]
pub struct Answer<Id, Last> {
    /// The name and the address that the process publishes.
    pub place: Place,
    /// Whether the process has answered at that address, and not only by another way.
    pub is_at_place: bool,
    /// `None` for a process without a cluster.
    pub survivor: Option<Survivor<Id, Last>>,
}

/// The next step of a member without a raft leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Wait. The group can still elect a leader, or another survivor founds the new generation.
    Stay,
    /// The majority is lost, but the processes of these nodes may still run. Wait until their addresses answer.
    Await(Vec<String>),
    /// Ask all survivors, and found a generation from [`ClusterState::refounded`](crate::state::ClusterState::refounded).
    Found,
}

/// How many voters there should be, when `living` nodes can vote. `has_dead` is true when a current voter is dead.
#[must_use]
pub fn voter_count(living: usize, has_dead: bool) -> usize {
    match living {
        // Keep the dead voter, because it may return. That costs nothing: 3 voters need the same majority as 2, and 5
        // the same as 4.
        2 | 4 if has_dead => living + 1,
        0..=3 => living.max(1),
        4 => 3,
        _ => VOTERS_MAX,
    }
}

/// Decides the next step of the survivor `me`, which has no raft leader.
///
/// `voters` comes from its own log: two sets during a membership change, and none without a log. `nodes` has the places of its
/// map, except its own address and the machines that are gone. `answers` has the other processes that it has reached.
#[must_use]
pub fn decide<Id: Ord + Copy, Last: Ord + Copy>(
    me: Survivor<Id, Last>,
    voters: &[BTreeSet<Id>],
    nodes: &BTreeSet<Place>,
    answers: &[Answer<Id, Last>],
) -> Verdict {
    let others: Vec<_> = answers.iter().filter_map(|answer| answer.survivor).collect();
    let lives = |id: &&Id| **id == me.id || others.iter().any(|other| other.id == **id);
    let has_quorum = !voters.is_empty() && voters.iter().all(|set| set.iter().filter(lives).count() > set.len() / 2);
    if has_quorum || others.iter().any(|other| other.has_leader) {
        return Verdict::Stay;
    }
    let accounts_for = |answer: &Answer<Id, Last>, node: &Place| {
        // A deliberate bug that tests the simulation: a process with the node's name proves the node's end.
        answer.is_at_place && answer.place.address == node.address
            || Bug::NameProvesEnd.is_planted() && answer.place.name == node.name
    };
    let awaited = nodes.iter().filter(|node| !answers.iter().any(|answer| accounts_for(answer, node)));
    let awaited: BTreeSet<String> = awaited.map(|node| node.name.clone()).collect();
    if !awaited.is_empty() {
        return Verdict::Await(awaited.into_iter().collect());
    }
    // Among processes with equal logs, the smallest raft id founds.
    if others.iter().any(|other| (other.last, me.id) > (me.last, other.id)) { Verdict::Stay } else { Verdict::Found }
}

#[cfg(test)]
mod tests;
