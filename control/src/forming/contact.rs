//! Measures when this process last had contact with a raft leader, and when other voters died.
//!
//! From these times, [`broky_ring::majority::contact`] decides whether the process knew every decision of a raft group
//! that has lost its majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_ring::majority::contact;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::raft::group::RaftGroup;
use crate::raft::types::{Membership, RaftId, Vote};
use crate::shared::{Shared, lock};
use crate::timing;

/// [`Shared::probe_voters`] probes the other voters once after each of these pauses.
const PAUSES: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(50), Duration::from_millis(100), Duration::from_millis(200)];

/// The time at which each raft member last accepted this process as the raft leader. A member accepts the leader when
/// it answers an append request with success or with a log conflict.
#[derive(Debug, Default)]
pub(crate) struct Followed {
    vote: Vote,
    by: BTreeMap<RaftId, Instant>,
    quorum: Option<Instant>,
}

impl Followed {
    /// Records that the raft member `by` has accepted this process as its leader, in the term of `vote`. `asked` is the
    /// send time of the request that the member answered. `me` is the raft id of this process.
    pub(crate) fn note(&mut self, vote: Vote, by: RaftId, asked: Instant, me: RaftId, membership: &Membership) {
        if self.vote != vote {
            (self.vote, self.by) = (vote, BTreeMap::new());
        }
        let latest = self.by.entry(by).or_insert(asked);
        *latest = asked.max(*latest);
        let now = Instant::now();
        let followed = |voters: &BTreeSet<RaftId>| {
            let asked = |id: &RaftId| if *id == me { Some(now) } else { self.by.get(id).copied() };
            let mut asked: Vec<Instant> = voters.iter().filter_map(asked).collect();
            asked.sort_unstable_by(|a, b| b.cmp(a));
            asked.get(voters.len() / 2).copied()
        };
        // `followed` returns when a majority of one set of voters last accepted this leader. During a membership
        // change, a quorum needs majorities of both the old and the new set, so take the earlier time. The result is
        // `None` until both majorities have answered.
        let quorum = membership.get_joint_config().iter().map(followed).min().flatten();
        self.quorum = self.quorum.max(quorum);
    }

    /// Records that all members have accepted this process as the raft leader. `asked` is when this process sent the
    /// request that they answered.
    pub(crate) fn note_all(&mut self, asked: Instant) {
        self.quorum = self.quorum.max(Some(asked));
    }

    /// The latest moment at which this process was certainly the raft leader: a quorum has answered requests that this
    /// process sent then or later.
    pub(crate) fn by_quorum(&self) -> Option<Instant> {
        self.quorum
    }
}

/// The dead voters that the probes of this process have found.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    seen: Mutex<contact::Losses>,
    /// Set while a task probes the other voters.
    is_looking_around: AtomicBool,
}

impl Shared {
    /// Probes the other voters, because one of them may be dead. Repeats the probes a few times, because more voters
    /// may die shortly after. Returns at once when such probes are already running.
    pub(crate) async fn probe_voters(self: Arc<Self>, group: Arc<RaftGroup>) {
        if self.losses.is_looking_around.swap(true, Ordering::AcqRel) {
            return;
        }
        for pause in PAUSES {
            tokio::time::sleep(pause).await;
            self.note_dead_voters(&group).await;
        }
        self.losses.is_looking_around.store(false, Ordering::Release);
    }

    /// Probes each of the other voters once, and records the dead ones. A voter is dead when its port refuses
    /// connections or another process answers there.
    async fn note_dead_voters(self: &Arc<Self>, group: &RaftGroup) {
        let membership = group.metrics().membership_config.membership().clone();
        let mut probes = JoinSet::new();
        for peer in membership.voter_ids().filter(|id| *id != group.raft_id).filter_map(|id| membership.get_node(&id)) {
            let Some((member, address)) = self.node.node_called(&peer.name) else { continue };
            let shared = self.clone();
            probes.spawn(
                async move { shared.probe(member, &address).await.is_err_and(|e| e.is_gone()).then_some(member) },
            );
        }
        for member in probes.join_all().await.into_iter().flatten() {
            let contact = group.last_contact();
            lock(&self.losses.seen).note(timing::timestamp(Instant::now()), member, contact, &self.node.map());
        }
    }

    /// Whether this process knew every decision of its raft group when that group lost its majority.
    pub(crate) fn knew_every_decision(&self, group: &RaftGroup) -> bool {
        let voters = group.named_voters();
        let contact = group.last_contact();
        lock(&self.losses.seen).knew_every_decision(&group.raft_id, &voters, contact, &self.node.map())
    }

    /// The times that [`knew_every_decision`](Self::knew_every_decision) compares, as text for the log: the latest
    /// contact, and the death of each lost voter.
    pub(crate) fn describe_contact(&self, group: &RaftGroup) -> String {
        let now = timing::timestamp(Instant::now());
        let contact = group.last_contact().map(|at| now.since(at));
        let losses = lock(&self.losses.seen).ages(now);
        format!("in contact {contact:?} ago, losses {losses:?} ago")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_was_followed_when_the_slowest_of_a_quorum_was_asked() {
        let start = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        let at = |millis| start + Duration::from_millis(millis);
        let set = |ids: &[u64]| ids.iter().map(|id| RaftId(*id)).collect::<BTreeSet<_>>();
        let among = |sets: &[&[u64]]| Membership::new(sets.iter().map(|ids| set(ids)).collect(), set(&[]));
        let (first, later) = (Vote::new_committed(3, RaftId(1)), Vote::new_committed(4, RaftId(1)));
        let quorum = |sets: &[&[u64]], answers: &[(Vote, u64, u64)]| {
            let mut followed = Followed::default();
            for (vote, by, asked) in answers {
                followed.note(*vote, RaftId(*by), at(*asked), RaftId(1), &among(sets));
            }
            followed.by_quorum()
        };
        let (three, five): (&[&[u64]], &[&[u64]]) = (&[&[1, 2, 3]], &[&[1, 2, 3, 4, 5]]);
        assert_eq!(quorum(three, &[]), None);
        assert_eq!(quorum(three, &[(first, 9, 20)]), None, "a learner");
        assert!(quorum(&[&[1]], &[(first, 9, 20)]) >= Some(start), "it is the quorum");
        assert_eq!(quorum(three, &[(first, 2, 20), (first, 2, 10)]), Some(at(20)), "a late answer takes nothing back");
        assert_eq!(quorum(five, &[(first, 2, 20)]), None);
        assert_eq!(quorum(five, &[(first, 2, 20), (first, 5, 15)]), Some(at(15)));
        assert_eq!(quorum(&[&[2, 3, 5]], &[(first, 2, 20), (first, 5, 15)]), Some(at(15)), "it is no voter");
        assert_eq!(quorum(&[&[1, 2, 3], &[1, 4, 6]], &[(first, 2, 20)]), None, "of the new voters nobody");
        assert_eq!(quorum(&[&[1, 2, 3], &[1, 2, 5]], &[(first, 2, 20)]), Some(at(20)));
        assert_eq!(quorum(five, &[(first, 2, 20), (later, 5, 30)]), None, "who followed an earlier lead");
        assert_eq!(quorum(three, &[(first, 2, 20), (later, 5, 30)]), Some(at(20)), "what was known stays known");
    }
}
