//! Keeps the lead away from a preferred leader that has resigned.
//!
//! A leader resigns when it cannot reach its followers. It may still copy from its successor, and so stay in the ISR.
//! Each return of the lead would then stall the commits again. So the pause before a return doubles with each resignation.
//!
//! A death ends the pause, because a dead process returns only after the raft leader has tested its connections.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Member, VBucketId};
use broky_proto::time::Timestamp;

use crate::map::{ClusterMap, VBucket};

const PAUSE_MIN: Duration = Duration::from_secs(8);
/// The longest pause. This long after the end of a pause, the next one is short again.
const PAUSE_MAX: Duration = Duration::from_secs(128);

/// The resignations that one raft leader has seen.
#[derive(Debug, Default)]
pub struct Resignations {
    /// The leader of each vbucket in the previous map.
    leaders: BTreeMap<VBucketId, Member>,
    pauses: BTreeMap<VBucketId, Pause>,
}

#[derive(Clone, Copy, Debug)]
struct Pause {
    resigned: Member,
    until: Timestamp,
    length: Duration,
}

impl Resignations {
    /// Begins a pause for each vbucket whose preferred leader has lost the lead since the previous map, although it is fit.
    pub fn handle_map(&mut self, now: Timestamp, map: &ClusterMap) {
        let is_fit_and_preferred = |id: VBucketId, member: Member| {
            let preferred = map.vbucket(id).and_then(|vbucket| vbucket.target.leader());
            preferred == Some(member.node) && map.is_alive(member) && map.aside() != Some(member)
        };
        self.pauses.retain(|id, pause| is_fit_and_preferred(*id, pause.resigned) && now.since(pause.until) < PAUSE_MAX);
        for (id, vbucket) in map.vbuckets() {
            let former = match vbucket.leader {
                Some(leader) => self.leaders.insert(id, leader).filter(|former| *former != leader),
                None => self.leaders.remove(&id),
            };
            if let Some(resigned) = former.filter(|former| is_fit_and_preferred(id, *former)) {
                let length = self.pauses.get(&id).map_or(PAUSE_MIN, |latest| PAUSE_MAX.min(2 * latest.length));
                self.pauses.insert(id, Pause { resigned, until: now.plus(length), length });
            }
        }
    }

    /// The vbuckets that keep their present leader for now. Pass them to [`crate::state::ClusterState::next_moves_around`].
    ///
    /// A pause never keeps a leader that is draining, is set aside, or must give up its copy.
    pub fn paused(&self, now: Timestamp, map: &ClusterMap) -> impl Iterator<Item = VBucketId> {
        let may_stay = |id: &VBucketId| {
            let Some(VBucket { leader: Some(leader), target, .. }) = map.vbucket(*id) else { return false };
            let is_draining = map.node(leader.node).is_some_and(|node| node.is_draining);
            !is_draining && target.contains(leader.node) && map.aside() != Some(*leader)
        };
        self.pauses.iter().filter(move |(_, pause)| now < pause.until).map(|(id, _)| *id).filter(may_stay)
    }
}
