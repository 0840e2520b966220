//! Decides whether this process knew every decision of its raft group when the group lost its majority.
//!
//! When a majority of the nodes dies and the nodes have no disks, a survivor creates a new group from its own state
//! ([`super`]). That state may be outdated. If the survivor was paused or cut off before, the other nodes may
//! have fenced it, which means that they declared it dead. Then they may have elected new leaders for its vbuckets, and
//! acknowledged messages without it. But the other nodes fence a running process only after [`SILENCE`] without
//! a heartbeat.
//!
//! So this module compares two moments:
//!
//! - The latest contact: when a raft leader with a quorum last answered this process. If this process was the raft
//!   leader, it is when a quorum last answered this process.
//! - The loss of the majority: when so many other voters were dead that the rest could decide nothing without this
//!   process.
//!
//! When less than [`SILENCE`] lies between the two moments, the other nodes had no time to fence this process.
//! The process then counts as having known every decision.
//!
//! The time of a contact is when this process sent the request, not when it read the answer. After a pause, a process
//! may read an answer that arrived long before.
//!
//! A voter counts as dead when its connection breaks, and its address refuses connections or belongs to another
//! process. A voter that only falls silent does not count, because its time of death and its last decisions are
//! unknown.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_proto::id::{MapVersion, Member};
use broky_proto::time::Timestamp;

use super::Voters;
use crate::map::ClusterMap;

/// The raft leader fences a process after this time without a heartbeat.
pub const SILENCE: Duration = Duration::from_secs(1);

/// How many answers of raft leaders this process remembers at most.
///
/// The newest answer alone is not enough. An answer names the version of the leader's cluster map, and counts as
/// contact only once this process has that version. Until then, an older answer gives the time of the latest contact.
const ANSWERS_MAX: usize = 16;

/// The latest answers of raft leaders. Each entry has the time of contact, and the version of the leader's map.
#[derive(Debug, Default)]
pub struct Contacts(VecDeque<(Timestamp, MapVersion)>);

impl Contacts {
    /// Records the answer to a request from the time `asked`. `map` is the version of the leader's map.
    pub fn note(&mut self, asked: Timestamp, map: MapVersion) {
        if self.0.len() >= ANSWERS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((asked, map));
    }

    /// The time of the latest contact with a raft leader, counting only answers with a map version up to `known`.
    /// `known` is the version that this process has. A higher version shows that the leader had made decisions that
    /// this process still lacks.
    #[must_use]
    pub fn latest(&self, known: MapVersion) -> Option<Timestamp> {
        self.0.iter().filter(|(_, map)| *map <= known).map(|(asked, _)| *asked).max()
    }
}

/// The dead voters, each with the time when this process noticed the death.
#[derive(Debug, Default)]
pub struct Losses(BTreeMap<Member, Timestamp>);

impl Losses {
    /// Records `now` as the time of death of the voter `member`, which a probe has just found dead. `contact` is the
    /// time of this process's latest contact with a raft leader.
    ///
    /// If `member` already has a time of death, that time stays, unless it is before `contact`.
    /// [`Self::knew_every_decision`] ignores times before `contact`, so keeping such a time would hide the death that
    /// was found now.
    ///
    /// Such an early time may come from a false alarm. For example, a live process rejects probes until it knows its
    /// own member id.
    pub fn note(&mut self, now: Timestamp, member: Member, contact: Option<Timestamp>, map: &ClusterMap) {
        self.0.retain(|member, _| map.is_current(*member));
        let seen = self.0.entry(member).or_insert(now);
        if contact.is_some_and(|contact| *seen < contact) {
            *seen = now;
        }
    }

    /// Each dead voter, with the time since this process noticed its death.
    #[must_use]
    pub fn ages(&self, now: Timestamp) -> Vec<(Member, Duration)> {
        self.0.iter().map(|(member, at)| (*member, now.since(*at))).collect()
    }

    /// Whether this process, `me`, knew every decision of its raft group when that group lost its majority. `contact`
    /// is the time of its latest contact with a raft leader, and `map` is its newest map.
    #[must_use]
    pub fn knew_every_decision<Id: Ord>(
        &self,
        me: &Id,
        voters: &Voters<Id>,
        contact: Option<Timestamp>,
        map: &ClusterMap,
    ) -> bool {
        was_in_contact_at_loss(me, voters, contact, |name| {
            let (id, node) = map.nodes().find(|(_, node)| node.name == name)?;
            self.0.get(&Member { node: id, incarnation: node.incarnation }).copied()
        })
    }
}

/// Whether this process, `me`, stayed in contact with a raft leader until the other voters could no longer form a
/// majority without it. For example, if `me` is one of five voters, that moment is the second death among the other
/// four.
///
/// `contact` is the time of the latest contact. `lost` returns the time of death for the node name of a voter.
fn was_in_contact_at_loss<Id: Ord>(
    me: &Id,
    voters: &Voters<Id>,
    contact: Option<Timestamp>,
    lost: impl Fn(&str) -> Option<Timestamp>,
) -> bool {
    let counts = |seen: &Timestamp| contact.is_none_or(|contact| *seen >= contact);
    // During a membership change, raft has an old and a new set of voters. The change may have been completed or undone
    // without this process noticing. So either set may have made decisions on its own, and both must pass the check.
    voters.iter().all(|set| {
        let others = set.iter().filter(|(id, _)| *id != me);
        let majority = set.len() / 2 + 1;
        // `spare` is how many of the other voters can die while the rest of them are still a majority.
        let Some(spare) = others.clone().count().checked_sub(majority) else { return true };
        let mut deaths: Vec<Timestamp> = others.filter_map(|(_, name)| lost(name)).filter(counts).collect();
        deaths.sort_unstable();
        is_too_soon_to_fence(contact, deaths.get(spare).copied())
    })
}

/// Whether the raft group lost its majority too soon for the other nodes to fence this process and continue without it.
///
/// `contact` is when this process last had contact with a raft leader. `lost` is when the group lost its majority.
/// Returns false if either time is unknown.
fn is_too_soon_to_fence(contact: Option<Timestamp>, lost: Option<Timestamp>) -> bool {
    contact.zip(lost).is_some_and(|(contact, lost)| lost.since(contact) < SILENCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_counts_once_its_map_version_has_arrived() {
        let mut contacts = Contacts::default();
        assert_eq!(contacts.latest(MapVersion(9)), None);
        contacts.note(Timestamp(0), MapVersion(5));
        contacts.note(Timestamp(1), MapVersion(6));
        assert_eq!(contacts.latest(MapVersion(5)), Some(Timestamp(0)));
        assert_eq!(contacts.latest(MapVersion(6)), Some(Timestamp(1)));
        (2..100).for_each(|at| contacts.note(Timestamp(at), MapVersion(7)));
        assert!(contacts.0.len() <= ANSWERS_MAX);
    }

    #[test]
    fn process_out_of_contact_long_enough_to_be_fenced_may_miss_decisions() {
        let contact = Timestamp(7);
        assert!(is_too_soon_to_fence(Some(contact), Some(contact.plus(SILENCE / 2))));
        assert!(!is_too_soon_to_fence(Some(contact), Some(contact.plus(SILENCE))));
        assert!(!is_too_soon_to_fence(None, Some(contact)));
        assert!(!is_too_soon_to_fence(Some(contact), None), "the deaths were silent");
    }

    /// Whether process 1 can be sure that it has missed no raft decision. `sets` holds one set of voters, or two during
    /// a membership change. The voters in `dead` die at the moment when process 1 last hears a raft leader.
    fn knew(sets: &[&[u64]], dead: &[u64]) -> bool {
        let voters: Vec<_> = sets.iter().map(|ids| ids.iter().map(|id| (*id, id.to_string())).collect()).collect();
        let now = Timestamp(7);
        was_in_contact_at_loss(&1, &voters, Some(now), |name| dead.contains(&name.parse().unwrap()).then_some(now))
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
