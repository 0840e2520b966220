//! Decides which followers are out of sync, and when the shard proposes ISR changes to the control plane.
//!
//! A follower is in sync or out of sync as a whole, for all vbuckets on its link. `node/shard/src/leader/isr.rs` has the rules.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Member, NodeId};
use broky_proto::time::Timestamp;

use super::DepartureReason;

/// When the leader has sent no frame for this long, it pings the follower.
pub const PING_PERIOD: Duration = Duration::from_millis(750);
/// A follower that shows no progress for this long is out of sync. On a slow link it has more time.
pub const LAG_MAX: Duration = Duration::from_secs(1);
/// Delay before the leader again proposes ISR changes that the control plane has not decided.
pub const PROPOSE_AGAIN: Duration = Duration::from_secs(1);
/// Minimum time between two proposals that add followers to an ISR. Each accepted proposal sends a new cluster map to
/// every node. With this pause, one proposal adds all followers that catch up at nearly the same time.
const JOIN_PACE: Duration = Duration::from_millis(250);
/// When the periodic check (tick) is this late, the leader's own worker thread was stalled. The leader then restarts
/// the followers' timeouts, because their acknowledgements may have arrived but still be unread.
const STALLED: Duration = Duration::from_millis(500);
/// The first [`Suspension`] of a follower. Each further one is twice as long, up to [`SUSPENSION_MAX`].
const SUSPENSION_MIN: Duration = Duration::from_secs(15);
/// The longest suspension. This long after the end of a suspension, the leader forgets it.
const SUSPENSION_MAX: Duration = Duration::from_secs(240);

/// A follower that is disconnected or still catching up. It counts as out of sync when [`LAG_MAX`] has passed after
/// `since`.
#[derive(Clone, Copy, Debug)]
struct Absent {
    since: Timestamp,
    /// Whether the follower refuses connections. It is then out of sync at once.
    is_refused: bool,
    /// Why the leader has closed the follower's link. The follower is then out of sync at once.
    closed_for: Option<DepartureReason>,
    /// The links that have opened during this absence.
    links: u32,
}

/// The time for which a follower that was too slow stays outside the ISRs, and gets no data.
#[derive(Clone, Copy, Debug)]
struct Suspension {
    until: Timestamp,
    length: Duration,
}

/// One round of ISR changes that the shard proposes to the control plane.
#[derive(Debug)]
pub struct Round {
    /// Followers that are out of sync.
    pub leaving: Vec<Member>,
    /// Whether to repeat proposals that the control plane has not decided.
    pub is_again: bool,
    /// Whether to propose that followers join an ISR.
    pub may_join: bool,
}

/// The leader's state about its followers. It outlives the links to them.
#[derive(Debug, Default)]
pub struct Followers {
    /// Followers that are disconnected or still catching up.
    absent: BTreeMap<Member, Absent>,
    /// The latest suspension of each follower that had one.
    suspensions: BTreeMap<Member, Suspension>,
    /// Nodes that may not enter an ISR, because they are dead or being drained.
    barred: Vec<NodeId>,
    /// When a node was last removed from `barred`.
    returned_at: Timestamp,
    ticked_at: Timestamp,
    /// Followers that were out of sync in the latest [`Round`] of ISR proposals.
    leaving: Vec<Member>,
    /// Whether the next tick must begin a [`Round`] of ISR proposals.
    is_due: bool,
    proposed_at: Timestamp,
    joined_at: Timestamp,
}

impl Followers {
    /// Records a periodic check (tick) that was due at `due`. Returns true if the tick is so late that the leader's own
    /// worker thread was stalled.
    ///
    /// In that case, restarts the timeouts of the followers that seem disconnected or behind. They may have answered
    /// during the stall, and the leader has not read the answers yet.
    pub fn handle_tick(&mut self, now: Timestamp, due: Timestamp) -> bool {
        // Also treat a long time since the previous tick as a stall. An idle shard plans its ticks far apart, so such a
        // tick is not late. But the leader has not checked its followers meanwhile, so that time must not count towards
        // their timeouts.
        let was_stalled = now.since(due) >= STALLED || now.since(self.ticked_at) >= PING_PERIOD + STALLED;
        self.ticked_at = now;
        if was_stalled {
            self.absent.values_mut().for_each(|absent| absent.since = absent.since.max(now));
        }
        was_stalled
    }

    /// Applies a new cluster map. `members` has its processes, and `barred` the nodes that may not enter an ISR.
    pub fn handle_map(&mut self, now: Timestamp, members: &[Member], barred: Vec<NodeId>) {
        if self.barred.iter().any(|node| !barred.contains(node)) {
            self.returned_at = now;
            self.request_round();
        }
        self.barred = barred;
        self.absent.retain(|member, _| members.contains(member));
        self.suspensions.retain(|member, _| members.contains(member));
    }

    /// Notes that a link to a follower has opened.
    pub fn note_link(&mut self, now: Timestamp, member: Member) {
        if let Some(absent) = self.absent.get_mut(&member) {
            absent.is_refused = false;
            absent.links = absent.links.saturating_add(1);
        }
        self.note_progress(now, member);
    }

    /// Restarts the timeout of an absent follower, but only on its first link. Otherwise a follower that keeps
    /// reconnecting would never time out.
    pub fn note_progress(&mut self, now: Timestamp, member: Member) {
        if let Some(absent) = self.absent.get_mut(&member).filter(|absent| absent.links <= 1) {
            absent.since = now;
        }
    }

    /// Marks a follower as absent: it has no link, or has not caught up on its link. After [`LAG_MAX`], it is out
    /// of sync. If it refuses connections (`is_refused`), it is out of sync at once.
    pub fn note_absent(&mut self, now: Timestamp, member: Member, is_refused: bool) {
        let absent = self.absent.entry(member).or_insert(Absent { since: now, is_refused, closed_for: None, links: 0 });
        absent.is_refused |= is_refused;
    }

    /// Notes that the leader closed a link because the follower does not keep up. The follower stays out of sync until
    /// a new link has brought it up to date.
    pub fn note_lagging(&mut self, now: Timestamp, member: Member, reason: DepartureReason) {
        self.absent.insert(member, Absent { since: now, is_refused: false, closed_for: Some(reason), links: 0 });
    }

    /// Why the leader has closed the link of a follower that is out of sync.
    pub fn closed_for(&self, member: Member) -> Option<DepartureReason> {
        self.absent.get(&member)?.closed_for
    }

    /// Whether the follower was out of sync in the latest [`Round`].
    pub fn is_leaving(&self, member: Member) -> bool {
        self.leaving.contains(&member)
    }

    /// Begins a suspension, unless one is running.
    pub fn suspend(&mut self, now: Timestamp, member: Member) {
        if self.is_suspended(now, member) {
            return;
        }
        let recent = self.suspensions.get(&member).filter(|latest| now.since(latest.until) < SUSPENSION_MAX);
        let length = recent.map_or(SUSPENSION_MIN, |latest| (2 * latest.length).min(SUSPENSION_MAX));
        assert!(length >= SUSPENSION_MIN, "a suspension of {length:?} is too short");
        self.suspensions.insert(member, Suspension { until: now.plus(length), length });
        self.request_round();
    }

    /// Whether a follower must stay outside the ISRs, because it was too slow.
    pub fn is_suspended(&self, now: Timestamp, member: Member) -> bool {
        self.suspensions.get(&member).is_some_and(|latest| now < latest.until)
    }

    /// Notes that a follower has a link and is in sync, so that it is no longer absent.
    pub fn note_in_sync(&mut self, member: Member) {
        self.absent.remove(&member);
    }

    /// Whether no follower is absent, and no [`Round`] of ISR proposals is due.
    pub fn is_calm(&self) -> bool {
        self.absent.is_empty() && !self.is_due
    }

    /// Requests a [`Round`] of ISR proposals at the next tick.
    pub fn request_round(&mut self) {
        self.is_due = true;
    }

    /// Begins a round of ISR proposals, if one is due. `has_joiners` is true when followers may be ready to join an
    /// ISR.
    pub fn begin_round(&mut self, now: Timestamp, has_joiners: bool) -> Option<Round> {
        let out_of_sync =
            |absent: &Absent| absent.is_refused || absent.closed_for.is_some() || now.since(absent.since) >= LAG_MAX;
        let leaving: Vec<Member> =
            self.absent.iter().filter(|(_, absent)| out_of_sync(absent)).map(|(member, _)| *member).collect();
        let is_again = now.since(self.proposed_at) >= PROPOSE_AGAIN;
        let may_join = is_again || now.since(self.joined_at) >= JOIN_PACE;
        let has_changed = leaving != self.leaving;
        if !(has_joiners && may_join || self.is_due || is_again || has_changed) {
            return None;
        }
        self.is_due = false;
        if is_again || has_changed {
            self.proposed_at = now;
        }
        self.leaving.clone_from(&leaving);
        Some(Round { leaving, is_again, may_join })
    }

    /// Starts the pause of `JOIN_PACE` between proposals that add followers to an ISR. Call this when the current
    /// [`Round`] may make such a proposal.
    pub fn note_joiners(&mut self, now: Timestamp) {
        self.joined_at = now;
    }

    /// Whether a node may not enter an ISR.
    pub fn is_barred(&self, node: NodeId) -> bool {
        self.barred.contains(&node)
    }

    /// The last time that any barred (dead or draining) node became eligible for ISRs again.
    pub fn returned_at(&self) -> Timestamp {
        self.returned_at
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Incarnation;

    use super::*;

    const MEMBER: Member = Member { node: NodeId(1), incarnation: Incarnation(1) };

    fn at(time: Duration) -> Timestamp {
        Timestamp::default().plus(time)
    }

    #[test]
    fn follower_leaves_after_a_second_or_at_once_when_it_is_gone() {
        let mut followers = Followers::default();
        let begun = at(Duration::from_secs(60));
        assert!(followers.begin_round(begun, false).is_some_and(|round| round.is_again && round.leaving.is_empty()));
        followers.note_absent(begun, MEMBER, false);
        assert!(followers.begin_round(begun.plus(LAG_MAX / 2), false).is_none());
        followers.note_absent(begun, MEMBER, true);
        let round = followers.begin_round(begun.plus(LAG_MAX / 2), false).unwrap();
        assert_eq!((round.leaving, round.is_again), (vec![MEMBER], false));
        assert!(followers.begin_round(begun.plus(LAG_MAX / 2), false).is_none(), "nothing is new");
    }

    #[test]
    fn only_the_first_link_of_an_absence_restarts_its_timeout() {
        let mut followers = Followers::default();
        followers.note_absent(at(LAG_MAX), MEMBER, false);
        followers.note_link(at(2 * LAG_MAX), MEMBER);
        assert_eq!(followers.begin_round(at(2 * LAG_MAX), false).unwrap().leaving, []);
        followers.note_link(at(3 * LAG_MAX), MEMBER);
        assert_eq!(followers.begin_round(at(3 * LAG_MAX), false).unwrap().leaving, [MEMBER]);
    }

    #[test]
    fn suspensions_grow_until_the_follower_keeps_up() {
        let mut followers = Followers::default();
        let mut now = 0;
        let lengths = [5, 5, 5, 5, 5, 5, 300].map(|calm_seconds| {
            let begun = now + calm_seconds;
            followers.suspend(at(Duration::from_secs(begun)), MEMBER);
            now = (begun..9_999).find(|it| !followers.is_suspended(at(Duration::from_secs(*it)), MEMBER)).unwrap();
            now - begun
        });
        assert_eq!(lengths, [15, 30, 60, 120, 240, 240, 15]);
    }

    #[test]
    fn silence_does_not_count_while_the_worker_is_stalled() {
        let mut followers = Followers::default();
        let (begun, late) = (at(Duration::from_secs(60)), at(Duration::from_secs(70)));
        followers.handle_tick(begun, begun);
        followers.begin_round(begun, false);
        followers.note_absent(begun, MEMBER, false);
        assert!(followers.handle_tick(late, late), "no tick was planned for ten seconds");
        assert!(followers.begin_round(late, false).is_some_and(|it| it.leaving.is_empty()));
        let next = late.plus(PING_PERIOD);
        assert!(!followers.handle_tick(next, next));
        assert!(followers.handle_tick(next.plus(STALLED), next));
    }
}
