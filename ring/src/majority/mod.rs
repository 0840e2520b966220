//! Decides how the survivors replace a raft group that has lost its majority for good.
//!
//! Without a disk, a process that restarts does not know how it voted before. So it returns under a new raft id, and
//! the old id never votes again. When most voters die at once, the group can therefore never elect a leader again. But
//! each surviving member still has a copy of the cluster state. The survivor with the newest log founds a new group
//! from its copy.
//!
//! If the old group could still elect a leader, two groups would control one cluster. To rule that out, the founder
//! needs an answer for *every* old voter, not only for a majority. Either the voter itself answers, or a newer process
//! with the same node name answers, which proves that the voter is dead. These processes and all other answering
//! members join the new group, and thereby leave the old one. A learner that did not answer leaves the old group later,
//! when it finds the new one.
//!
//! Raft log entries that only dead members had stored are lost. Leader epochs and process incarnations derive from raft
//! log indices, and must stay unique. So the new group skips every index that the old group can have used.
//!
//! If no survivor was in contact with a raft leader when the majority was lost, the survivors may lack acknowledged
//! messages ([`contact`]). In that case every vbucket begins a new lineage at higher offsets
//! ([`ClusterState::doubt`]).
//!
//! The types `Id` and `Last` come from the caller's raft: the id of a member, and the id of a log entry.

pub mod contact;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::{Epoch, MapVersion};

use crate::map::ClusterMap;
use crate::member::LogIndex;
use crate::state::ClusterState;

/// When the raft group has had no leader for this long, a member begins to look for the other survivors.
pub const PATIENCE: Duration = Duration::from_millis(500);

/// Number of log indices to skip when a new raft group replaces a lost one. The lost group may have committed entries
/// that no surviving node has. The new group must not reuse the indices of those entries.
pub const REFOUNDING_GAP: u64 = 1 << 20;

/// How many nodes vote at most. Five voters tolerate two deaths. With more voters, each commit would wait for more
/// nodes.
const VOTERS_MAX: usize = 5;

/// The voters of a raft group, each with its node name. During a membership change, there are two sets.
pub type Voters<Id> = [BTreeMap<Id, String>];

/// A member of the raft group, as it describes itself.
#[derive(Clone, Copy, Debug)]
pub struct Survivor<Id, Last> {
    /// The id of the process in the raft group.
    pub id: Id,
    /// The newest log entry of the process. Raft would elect the process with the greatest value.
    pub last: Last,
    /// Whether the process is in contact with a leader of the group.
    pub has_leader: bool,
    /// See [`contact::Losses::knew_every_decision`].
    pub knew_every_decision: bool,
}

/// The relation of an answering process to the raft group of the asking process.
#[derive(Clone, Copy, Debug)]
pub enum Standing<Id, Last> {
    /// The process is a member of that group.
    Member(Survivor<Id, Last>),
    /// The process is in another raft group of the same cluster, and that group has a leader.
    Elsewhere,
    /// Any other process, for example one that has just started.
    Outside,
}

/// The answer of another process to a member without a raft leader.
#[derive(Clone, Debug)]
pub struct Answer<Id, Last> {
    /// The node name of the process.
    pub name: String,
    /// The raft group of the process.
    pub standing: Standing<Id, Last>,
}

/// The next step of a member without a raft leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Wait. The group can still elect a leader, or another survivor founds the new group.
    Stay,
    /// Leave the group, because the cluster continues in another one.
    Leave,
    /// The majority is lost, but the voters of these nodes may still be alive. Wait until the nodes answer.
    Await(Vec<String>),
    /// Found a new group from [`ClusterState::refounded`].
    Found {
        /// The other voters of the new group, as indices of their answers.
        others: Vec<usize>,
        /// Whether the newest state may lack decisions of the lost group.
        is_in_doubt: bool,
    },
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

/// Decides the next step of the member `me`, which runs under the node name `name` and has no raft leader. `voters`
/// comes from its own log. `answers` has one entry for each other process that it has reached.
#[must_use]
pub fn decide<Id: Ord + Copy, Last: Ord + Copy>(
    name: &str,
    me: Survivor<Id, Last>,
    voters: &Voters<Id>,
    answers: &[Answer<Id, Last>],
) -> Verdict {
    if answers.iter().any(|answer| matches!(answer.standing, Standing::Elsewhere)) {
        return Verdict::Leave;
    }
    let members: Vec<_> = answers.iter().filter_map(Answer::member).collect();
    let lives = |id: &Id| *id == me.id || members.iter().any(|member| member.id == *id);
    let has_quorum = voters.iter().all(|set| set.keys().filter(|id| lives(id)).count() > set.len() / 2);
    if has_quorum || members.iter().any(|member| member.has_leader) {
        return Verdict::Stay;
    }
    let missing: BTreeSet<&String> = voters.iter().flatten().filter(|(id, _)| !lives(id)).map(|(_, it)| it).collect();
    // A voter is certainly dead when a newer process has the same node name. That process can be this one, or one that
    // is already a learner of the group.
    let heir = |voter: &String| answers.iter().position(|answer| answer.name == *voter);
    let awaited: Vec<String> =
        missing.iter().copied().filter(|it| *it != name && heir(it).is_none()).cloned().collect();
    if !awaited.is_empty() {
        return Verdict::Await(awaited);
    }
    // Among processes with equal logs, the smallest raft id founds.
    if members.iter().any(|other| (other.last, me.id) > (me.last, other.id)) {
        return Verdict::Stay;
    }
    let heirs: BTreeSet<usize> = missing.into_iter().filter_map(heir).collect();
    let others = answers.iter().enumerate().filter(|(at, answer)| answer.member().is_some() || heirs.contains(at));
    // This process has the newest log of all survivors. So if any survivor had every entry that the old raft group
    // committed, this process has them all too.
    let is_in_doubt = !me.knew_every_decision && !members.iter().any(|member| member.knew_every_decision);
    Verdict::Found { others: others.map(|(at, _)| at).collect(), is_in_doubt }
}

impl<Id, Last> Answer<Id, Last> {
    fn member(&self) -> Option<&Survivor<Id, Last>> {
        match &self.standing {
            Standing::Member(member) => Some(member),
            Standing::Elsewhere | Standing::Outside => None,
        }
    }
}

impl ClusterState {
    /// Whether this state is in doubt, although a survivor was in contact. `heard` is the founder's newest map.
    ///
    /// Gossip can have brought a decision that no log has. And a lost entry can have elected the first leaders, whose offsets
    /// a second election would use again.
    #[must_use]
    pub fn may_be_outdated(&self, heard: &ClusterMap) -> bool {
        heard.version() > self.map().version() || self.map().vbuckets().any(|(_, vbucket)| vbucket.epoch == Epoch(0))
    }

    /// The initial state of a raft group that replaces a lost one, and the index above which its entries must lie.
    /// `is_in_doubt` means that `self` may lack decisions of the lost group. `heard` is the version of the founder's newest
    /// map, which can come from a later group that is lost too.
    #[must_use]
    pub fn refounded(&self, is_in_doubt: bool, heard: MapVersion) -> (Self, LogIndex) {
        let base = LogIndex(self.applied().0.max(heard.0) + REFOUNDING_GAP);
        let mut state = self.clone();
        // A founder that gets no entry of the new group may be its only survivor, and must skip its indices too.
        state.skip_to(base);
        if is_in_doubt {
            state.doubt(base);
        }
        (state, base)
    }
}

#[cfg(test)]
mod tests;
