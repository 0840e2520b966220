//! Leaves the unchanged grants out of a round, so that an idle queue costs no traffic.
//!
//! The sender and the receiver both keep the grants of their latest round. The next round names that one as its *base*, and has
//! only the differences. After a round without an answer, or one whose base the receiver lacks, the sender sends all grants.
//!
//! **Invariant:** a receiver renews an omitted grant only from exactly the named base.

use std::collections::BTreeMap;

use broky_proto::id::Incarnation;
use broky_proto::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Answer, Grant, LEASE, Round};

/// By the name of their group.
type Grants = BTreeMap<String, Grant>;

/// The place of a round among those from one process to another.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) struct Series {
    sender: u64,
    /// Unique among the rounds of the sender.
    number: u64,
    base: Option<u64>,
    /// The groups that have a grant in the base, but not in this round.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    dropped: Vec<String>,
}

/// The latest round that this node has sent to one process.
#[derive(Default)]
pub struct Sent {
    number: u64,
    grants: Grants,
    is_kept: bool,
}

/// The latest round from each process, for one [`LEASE`].
#[derive(Default)]
pub(super) struct Received(BTreeMap<u64, Kept>);

struct Kept {
    number: u64,
    grants: Grants,
    at: Timestamp,
}

impl Sent {
    /// Removes the grants that the receiver has from a round of [`Demands`](super::Demands).
    pub fn shorten(&mut self, me: Incarnation, round: &mut Round) {
        let base = std::mem::take(&mut self.is_kept).then_some(self.number);
        if base.is_none() {
            self.grants.clear();
        }
        let is_dropped = |group: &String| round.grants.binary_search_by(|grant| grant.group.cmp(group)).is_err();
        let dropped = self.grants.extract_if(.., |group, _| is_dropped(group)).map(|(group, _)| group).collect();
        round.grants.retain(|grant| self.grants.get(&grant.group) != Some(grant));
        self.grants.extend(round.grants.iter().map(|grant| (grant.group.clone(), grant.clone())));
        self.number = round.number;
        round.series = Some(Series { sender: me.0, number: round.number, base, dropped });
    }

    /// Takes the answer to the latest round.
    pub fn handle_answer(&mut self, answer: &Answer) {
        self.is_kept = answer.keeps_grants;
    }
}

impl Received {
    /// Adds the omitted grants to a round. Returns whether it can be the base of the next one.
    pub(super) fn complete(&mut self, now: Timestamp, round: &mut Round) -> bool {
        self.0.retain(|_, kept| now.since(kept.at) < LEASE);
        let Some(Series { sender, number, base, dropped }) = round.series.take() else { return false };
        let mut grants = match self.0.remove(&sender) {
            _ if base.is_none() => Grants::new(),
            Some(kept) if Some(kept.number) == base => kept.grants,
            Some(_) | None => return false,
        };
        for group in dropped {
            grants.remove(&group);
        }
        grants.extend(round.grants.drain(..).map(|grant| (grant.group.clone(), grant)));
        round.grants.extend(grants.values().cloned());
        self.0.insert(sender, Kept { number, grants, at: now });
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn round_of(number: u64, allowances: impl IntoIterator<Item = (u32, u64)>) -> Round {
        let grant = |(group, bytes)| Grant {
            group: format!("{group:05}"),
            epoch: 1,
            patterns: vec!["job".into()],
            key_partitions: Vec::new(),
            message_bytes_max: 9,
            cure: String::new(),
            bytes,
            history_until: None,
            rival_in: None,
        };
        Round { number, grants: allowances.into_iter().map(grant).collect(), ..Round::default() }
    }

    #[test]
    fn round_has_only_the_changed_grant_beside_any_number_of_idle_queues() {
        for queues in [10, 100, 1_000] {
            let mut sent = Sent::default();
            let mut received = Received::default();
            for (number, expected) in [(1, queues + 1), (2, 1), (3, 1)] {
                let mut round = round_of(number, (0..queues).map(|group| (group, 7)).chain([(queues, number)]));
                sent.shorten(Incarnation(1), &mut round);
                assert_eq!(round.grants.len(), expected as usize);
                sent.is_kept = received.complete(Timestamp(1), &mut round);
            }
        }
    }

    proptest! {
        #[test]
        fn late_rounds_never_make_a_receiver_renew_a_wrong_grant(
            steps in vec((btree_map(0..4_u32, 0..2_u64, 0..4), 0..5_u8), 1..30),
        ) {
            let mut sent = Sent::default();
            let mut received = Received::default();
            let mut late = Vec::new();
            for (number, (allowances, fate)) in (1..).zip(steps) {
                let whole = round_of(number, allowances);
                let mut round = whole.clone();
                sent.shorten(Incarnation(1), &mut round);
                if fate == 0 {
                    late.push(round);
                    continue;
                }
                if let Some(mut earlier) = late.pop_if(|_| fate == 1) {
                    received.complete(Timestamp(1), &mut earlier);
                }
                sent.is_kept = received.complete(Timestamp(1), &mut round);
                prop_assert!(sent.is_kept || fate == 1);
                prop_assert!(round.grants.iter().all(|grant| whole.grants.contains(grant)));
                prop_assert!(!sent.is_kept || round == whole);
            }
        }
    }
}
