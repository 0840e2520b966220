//! Decides whether this process knew every decision of its raft group when the group lost its majority.
//!
//! When a majority of the nodes dies and the nodes have no disks, a survivor creates a new group from its own state
//! ([`super::refound`]). That state may be outdated. If the survivor was paused or cut off before, the other nodes may
//! have fenced it, which means that they declared it dead. Then they may have elected new leaders for its vbuckets, and
//! acknowledged messages without it. But the other nodes fence a running process only after [`timing::SILENCE`] without
//! a heartbeat.
//!
//! So this module compares two moments:
//!
//! - The latest contact: when a raft leader with a quorum last answered this process. If this process was the raft
//!   leader, it is when a quorum last answered this process.
//! - The loss of the majority: when so many other voters were dead that the rest could decide nothing without this
//!   process.
//!
//! When less than [`timing::SILENCE`] lies between the two moments, the other nodes had no time to fence this process.
//! The process then counts as having known every decision.
//!
//! The time of a contact is when this process sent the request, not when it read the answer. After a pause, a process
//! may read an answer that arrived long before.
//!
//! A voter counts as dead when its connection breaks, and its address refuses connections or belongs to another
//! process. A voter that only falls silent does not count, because its time of death and its last decisions are
//! unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::id::{MapVersion, Member};
use broky_ring::map::ClusterMap;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::raft::group::RaftGroup;
use crate::raft::types::{Membership, RaftId, Vote};
use crate::shared::{Shared, lock};
use crate::timing;

/// How many answers of raft leaders this process remembers at most.
///
/// The newest answer alone is not enough. An answer names the version of the leader's cluster map, and counts as
/// contact only once this process has that version. Until then, an older answer gives the time of the latest contact.
const ANSWERS_MAX: usize = 16;

/// [`Shared::probe_voters`] probes the other voters once after each of these pauses.
const PAUSES: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(50), Duration::from_millis(100), Duration::from_millis(200)];

/// The latest answers of raft leaders. Each entry has the time of contact, and the version of the leader's map.
#[derive(Debug, Default)]
pub(crate) struct Contacts(VecDeque<(Instant, MapVersion)>);

impl Contacts {
    pub(crate) fn note(&mut self, asked: Instant, map: MapVersion) {
        if self.0.len() >= ANSWERS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((asked, map));
    }

    /// The time of the latest contact with a raft leader, counting only answers with a map version up to `known`.
    /// `known` is the version that this process has. A higher version shows that the leader had made decisions that
    /// this process still lacks.
    pub(crate) fn latest(&self, known: MapVersion) -> Option<Instant> {
        self.0.iter().filter(|(_, map)| *map <= known).map(|(asked, _)| *asked).max()
    }
}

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

/// The dead voters, each with the time when this process noticed the death.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    seen: Mutex<BTreeMap<Member, Instant>>,
    /// Set while a task probes the other voters.
    is_looking_around: AtomicBool,
}

impl Losses {
    /// Records the current time as the time of death of the voter `member`, which a probe has just found dead.
    /// `contact` is the time of this process's latest contact with a raft leader.
    ///
    /// If `member` already has a time of death, that time stays, unless it is before `contact`.
    /// `was_in_contact_at_loss` ignores times before `contact`, so keeping such a time would hide the death that was
    /// found now.
    ///
    /// Such an early time may come from a false alarm. For example, a live process rejects probes until it knows its
    /// own member id.
    fn note(&self, member: Member, contact: Option<Instant>, map: &ClusterMap) {
        let mut losses = lock(&self.seen);
        losses.retain(|member, _| map.is_current(*member));
        let now = Instant::now();
        let seen = losses.entry(member).or_insert(now);
        if contact.is_some_and(|contact| *seen < contact) {
            *seen = now;
        }
    }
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
            self.losses.note(member, group.last_contact(), &self.node.map());
        }
    }

    /// Whether this process knew every decision of its raft group when that group lost its majority.
    pub(crate) fn knew_every_decision(&self, group: &RaftGroup) -> bool {
        let metrics = group.metrics();
        let membership = metrics.membership_config.membership();
        let losses = lock(&self.losses.seen);
        let contact = group.last_contact();
        let lost = |id: &RaftId| losses.get(&self.node.node_called(&membership.get_node(id)?.name)?.0).copied();
        was_in_contact_at_loss(membership, group.raft_id, contact, lost)
    }

    /// The times that [`knew_every_decision`](Self::knew_every_decision) compares, as text for the log: the latest
    /// contact, and the death of each lost voter.
    pub(crate) fn describe_contact(&self, group: &RaftGroup) -> String {
        let contact = group.last_contact().map(|at| at.elapsed());
        let losses: Vec<_> = lock(&self.losses.seen).iter().map(|(member, at)| (*member, at.elapsed())).collect();
        format!("in contact {contact:?} ago, losses {losses:?} ago")
    }
}

/// Whether this process, `me`, stayed in contact with a raft leader until the other voters could no longer form a
/// majority without it. For example, if `me` is one of five voters, that moment is the second death among the other
/// four.
///
/// `contact` is the time of the latest contact. `lost` returns the time of a voter's death.
fn was_in_contact_at_loss(
    membership: &Membership,
    me: RaftId,
    contact: Option<Instant>,
    lost: impl Fn(&RaftId) -> Option<Instant>,
) -> bool {
    let counts = |seen: &Instant| contact.is_none_or(|contact| *seen >= contact);
    // During a membership change, raft has an old and a new set of voters. The change may have been completed or undone
    // without this process noticing. So either set may have made decisions on its own, and both must pass the check.
    membership.get_joint_config().iter().all(|voters| {
        let others = voters.iter().filter(|id| **id != me);
        let majority = voters.len() / 2 + 1;
        // `spare` is how many of the other voters can die while the rest of them are still a majority.
        let Some(spare) = others.clone().count().checked_sub(majority) else { return true };
        let mut deaths: Vec<Instant> = others.filter_map(&lost).filter(counts).collect();
        deaths.sort_unstable();
        knew_every_decision(contact, deaths.get(spare).copied())
    })
}

/// Whether the raft group lost its majority too soon for the other nodes to fence this process and continue without it.
///
/// `contact` is when this process last had contact with a raft leader. `lost` is when the group lost its majority.
/// Returns false if either time is unknown.
fn knew_every_decision(contact: Option<Instant>, lost: Option<Instant>) -> bool {
    contact.zip(lost).is_some_and(|(contact, lost)| lost.saturating_duration_since(contact) < timing::SILENCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_counts_once_its_map_version_has_arrived() {
        let (mut contacts, start) = (Contacts::default(), Instant::now());
        let at = |millis| start + std::time::Duration::from_millis(millis);
        assert_eq!(contacts.latest(MapVersion(9)), None);
        contacts.note(at(0), MapVersion(5));
        contacts.note(at(1), MapVersion(6));
        assert_eq!(contacts.latest(MapVersion(5)), Some(at(0)));
        assert_eq!(contacts.latest(MapVersion(6)), Some(at(1)));
        (2..100).for_each(|millis| contacts.note(at(millis), MapVersion(7)));
        assert!(contacts.0.len() <= ANSWERS_MAX);
    }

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

    #[test]
    fn process_out_of_contact_long_enough_to_be_fenced_may_miss_decisions() {
        let contact = Instant::now();
        assert!(knew_every_decision(Some(contact), Some(contact + timing::SILENCE / 2)));
        assert!(!knew_every_decision(Some(contact), Some(contact + timing::SILENCE)));
        assert!(!knew_every_decision(None, Some(contact)));
        assert!(!knew_every_decision(Some(contact), None), "nobody saw them go");
    }

    /// Whether process 1 can be sure that it has missed no raft decision. `sets` holds one set of voters, or two during
    /// a membership change. The voters in `dead` die at the moment when process 1 last hears a raft leader.
    fn knew(sets: &[&[u64]], dead: &[u64]) -> bool {
        let set = |ids: &[u64]| ids.iter().map(|id| RaftId(*id)).collect::<BTreeSet<_>>();
        let membership = Membership::new(sets.iter().map(|ids| set(ids)).collect(), set(&[]));
        let now = Instant::now();
        was_in_contact_at_loss(&membership, RaftId(1), Some(now), |id| dead.contains(&id.0).then_some(now))
    }

    #[test]
    fn voter_knew_every_decision_when_the_others_needed_its_vote() {
        assert!(knew(&[&[1]], &[]) && knew(&[&[1, 2]], &[]));
        assert!(!knew(&[&[1, 2, 3]], &[]) && knew(&[&[1, 2, 3]], &[2]));
        assert!(!knew(&[&[1, 2, 3, 4, 5]], &[2]) && knew(&[&[1, 2, 3, 4, 5]], &[2, 3]));
    }

    #[test]
    fn learner_may_miss_decisions_while_a_majority_lives() {
        assert!(!knew(&[&[2, 3, 4]], &[2]) && knew(&[&[2, 3, 4]], &[2, 3]));
        assert!(!knew(&[&[2]], &[]) && knew(&[&[2]], &[2]));
    }

    #[test]
    fn replaced_voter_may_miss_decisions_of_the_new_voters() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4]];
        assert!(!knew(joint, &[2]) && knew(joint, &[2, 3]));
    }
}
