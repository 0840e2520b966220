//! Paces raft's elections, so that they also succeed while peers answer slowly.
//!
//! An election raises the term, which cancels all earlier candidacies and unseats a new leader. So a voter must give each
//! candidacy time for its round trips. And a voter with an outdated log must leave the others even more time, because it
//! can only disturb them.
//!
//! openraft's own timeouts for this are fixed. So [`keep_pacing`] turns its elections off, until a longer limit has
//! passed. This limit grows with each election that brings no lasting leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::liveness::Monitor;
use crate::raft::group::RaftGroup;
use crate::raft::types::Vote;
use crate::timing;

/// A voter with an outdated log waits this many times longer than the others. A candidate with a low term can need two
/// elections.
const OUTRUN_FACTOR: u32 = 3;
/// Each recent term lengthens the limit by its first value, up to this factor.
const TERMS_MAX: u32 = 4;
/// Earlier terms stop counting when a leader has lasted this long.
const STABLE: Duration = Duration::from_secs(20);
/// This many voters have a majority without their leader and without a process that is set aside.
const VOTERS_TO_SPARE_ONE: usize = 5;
/// After this time without a leader, more voters may be dead. Elections then wait for a process that is set aside.
const SPARING_MAX: Duration = Duration::from_secs(6);
/// A voter that loses large packets waits this long before an election. By then, a healthy leader has taken its vote.
const BLOCKED_WAIT: Duration = Duration::from_secs(12);

/// Decides again and again whether raft may begin an election by its own timeout. Never returns.
pub(crate) async fn keep_pacing(monitor: Arc<Monitor>, group: Arc<RaftGroup>) {
    let mut metrics = group.raft.server_metrics();
    let (mut vote, mut voted, mut terms) = (metrics.borrow().vote, Instant::now(), 1);
    let mut was_stalled = false;
    loop {
        tokio::select! {
            Ok(()) = metrics.changed() => {}
            () = monitor.groups.quiet.rest(timing::HEARTBEAT) => {}
        }
        // The ticks of raft's timer would pile up while raft waits for room on the disk.
        let is_stalled = group.is_stalled();
        if std::mem::replace(&mut was_stalled, is_stalled) || is_stalled {
            group.raft.runtime_config().tick(!is_stalled && !monitor.groups.quiet.is_on());
        }
        let newest = metrics.borrow_and_update().vote;
        if newest != vote {
            terms = (terms + u32::from(newest.leader_id.term > vote.leader_id.term)).min(TERMS_MAX);
            (vote, voted) = (newest, Instant::now());
        } else if group.living_leader().is_some() && voted.elapsed() > STABLE {
            terms = 1;
        }
        let is_outrun = group.is_outrun.load(Ordering::Relaxed) && !vote.is_committed();
        let extra = group.election_limit(Duration::ZERO);
        let limit = (timing::RAFT_ELECTION_MIN + extra) * terms * if is_outrun { OUTRUN_FACTOR } else { 1 };
        let waited = group.leaderless().map_or(voted.elapsed(), |silence| silence.min(voted.elapsed()));
        // A voter that loses large packets misses appends, and its higher term would unseat a healthy leader. When the rule is at
        // the leader instead, `blocked_leader` begins the election.
        let may_be_blocked = monitor.loses_large_echoes.load(Ordering::Relaxed) && waited < BLOCKED_WAIT;
        group.raft.runtime_config().elect(!may_be_blocked && (extra.is_zero() || waited > limit));
        // The outdated rival may find no peer slow. It would then raise its term again during each wait of this voter.
        let lacks_only_term = group.lacks_only_term.swap(false, Ordering::Relaxed);
        if lacks_only_term && !is_outrun && !vote.is_committed() && !extra.is_zero() {
            // This fails only when raft has ended.
            let _ = group.raft.trigger().elect().await;
        }
    }
}

impl RaftGroup {
    /// Begins up to `count` elections to replace the leader with the vote `old`, without waiting for raft's timeout.
    /// Each election gets the limit for `usual`. Ends early when there is a new leader. While peers are slow, also
    /// ends when a voter has a newer log.
    pub(crate) async fn campaign(&self, old: Vote, count: u32, usual: Duration) {
        // Another voter's candidacy may already have this process's vote.
        if self.metrics().vote != old && self.wait_for_successor(old, usual).await {
            return;
        }
        for _ in 0..count {
            if self.is_stalled()
                || self.raft.trigger().elect().await.is_err()
                || self.wait_for_successor(old, usual).await
                || self.is_outrun.load(Ordering::Relaxed) && !self.election_limit(Duration::ZERO).is_zero()
            {
                return;
            }
        }
    }

    /// Waits until raft knows a leader with another vote than `old`. That can be the same member in a later term.
    /// Returns false when this process's vote has not changed for the limit for `usual`.
    pub(crate) async fn wait_for_successor(&self, old: Vote, usual: Duration) -> bool {
        let mut metrics = self.raft.server_metrics();
        loop {
            let vote = metrics.borrow_and_update().vote;
            if vote != old && vote.is_committed() {
                return true;
            }
            if !matches!(tokio::time::timeout(self.election_limit(usual), metrics.changed()).await, Ok(Ok(()))) {
                return false;
            }
        }
    }

    /// The time limit for a step of an election. A process that is set aside lengthens it only when its vote may be needed.
    fn election_limit(&self, usual: Duration) -> Duration {
        let map = self.replicated.map().borrow().clone();
        let spared = map.aside().and_then(|aside| map.node(aside.node)).filter(|_| {
            self.voters().len() >= VOTERS_TO_SPARE_ONE && self.leaderless().is_some_and(|time| time < SPARING_MAX)
        });
        self.patience.limit_without(spared.map(|node| node.addresses.peer.as_str()), usual)
    }
}
