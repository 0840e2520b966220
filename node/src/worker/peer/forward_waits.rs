//! Finds the leaders that leave this worker's forwarded pushes unanswered, so that the status can name them.
//!
//! A push that is lost on its way never reaches its leader. So the leader cannot report it as a stuck commit.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::time::Timestamp;

/// A leader may show no progress for this long. On a slow link, it reports arriving bytes more often.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// A lost push counts for this long, or until its leader answers another one. The time covers a client's retry.
const LOSS_SHOWN_FOR: Duration = Duration::from_secs(3);

/// The wait at each living process that has got pushes.
#[derive(Default)]
pub(super) struct Waits(BTreeMap<Member, Wait>);

#[derive(Default)]
struct Wait {
    unanswered_parts: usize,
    /// The time of the latest progress, or of the first part that is unanswered since then.
    since: Timestamp,
    /// When a link ended with unanswered parts.
    lost_at: Option<Timestamp>,
}

impl Waits {
    pub(super) fn note_part(&mut self, now: Timestamp, leader: Member) {
        let wait = self.0.entry(leader).or_default();
        if wait.unanswered_parts == 0 {
            wait.since = now;
        }
        wait.unanswered_parts += 1;
    }

    /// Records the outcome of a part, or else a report of arriving bytes.
    pub(super) fn note_progress(&mut self, now: Timestamp, leader: Member, is_outcome: bool) {
        if let Some(wait) = self.0.get_mut(&leader) {
            let unanswered_parts = wait.unanswered_parts.saturating_sub(usize::from(is_outcome));
            *wait = Wait { unanswered_parts, since: now, lost_at: None };
        }
    }

    pub(super) fn note_link_end(&mut self, now: Timestamp, leader: Member) {
        if let Some(wait) = self.0.get_mut(&leader).filter(|wait| wait.unanswered_parts > 0) {
            *wait = Wait { unanswered_parts: 0, since: now, lost_at: Some(now) };
        }
    }

    pub(super) fn retain(&mut self, is_alive: impl Fn(Member) -> bool) {
        self.0.retain(|leader, _| is_alive(*leader));
    }

    pub(super) fn silent_leaders(&self, now: Timestamp) -> Vec<Member> {
        let is_silent = |wait: &Wait| {
            let is_overdue = wait.unanswered_parts > 0 && now.since(wait.since) >= SILENCE_MAX;
            is_overdue || wait.lost_at.is_some_and(|at| now.since(at) < LOSS_SHOWN_FOR)
        };
        self.0.iter().filter(|(_, wait)| is_silent(wait)).map(|(leader, _)| *leader).collect()
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    const LEADER: Member = Member { node: NodeId(1), incarnation: Incarnation(1) };

    fn at(ms: u64) -> Timestamp {
        Timestamp::default().plus(Duration::from_millis(ms))
    }

    #[test]
    fn leader_is_silent_after_a_second_without_progress() {
        let mut waits = Waits::default();
        waits.note_part(at(5_000), LEADER);
        waits.note_part(at(5_500), LEADER);
        assert_eq!([5_900, 6_000].map(|ms| waits.silent_leaders(at(ms)).len()), [0, 1]);
        waits.note_progress(at(6_100), LEADER, true);
        waits.note_progress(at(6_200), LEADER, false);
        assert_eq!([7_100, 7_200].map(|ms| waits.silent_leaders(at(ms)).len()), [0, 1]);
        waits.note_progress(at(7_300), LEADER, true);
        waits.note_link_end(at(9_000), LEADER);
        assert_eq!(waits.silent_leaders(at(9_000)), []);
    }

    #[test]
    fn lost_push_counts_for_a_while_or_until_the_next_answer() {
        let mut waits = Waits::default();
        waits.note_part(at(0), LEADER);
        waits.note_link_end(at(10), LEADER);
        assert_eq!([10, 3_010].map(|ms| waits.silent_leaders(at(ms)).len()), [1, 0]);
        waits.note_part(at(20), LEADER);
        waits.note_progress(at(30), LEADER, true);
        assert_eq!(waits.silent_leaders(at(30)), []);
    }
}
