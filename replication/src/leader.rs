//! A leader's view of its vbucket's in-sync replicas.
//!
//! The high watermark is the smallest log end over the *maximal* ISR. That is the committed ISR, plus the members that
//! a pending proposal adds. A member still counts while its removal is only proposed. Otherwise an isolated leader
//! could propose to remove all followers, and then commit alone.
//!
//! While the committed ISR has fewer than `min_isr` members, the high watermark does not move. So at least `min_isr`
//! members hold every committed message. On a single node, the ISR is the leader alone.
//!
//! A follower joins the ISR when it holds all committed messages. Under constant load, a follower with a higher latency
//! than the ISR members would always lack the latest commits, and could never join. So the leader holds back commits
//! for a follower that is about to join ([`Leader::wait_for`]).
//!
//! Members are (node, incarnation) pairs. An acknowledgement counts only for the incarnation that sent it, because a
//! restarted process has an empty log. A new leader knows nothing about a follower's log until the follower reports its
//! log end in this epoch.
//!
//! Sources: Kafka's replica manager and partition state; KIP-841; KIP-903; KIP-966.

use broky_proto::id::{Epoch, IsrVersion, Member, Offset};
use broky_proto::planted::Bug;

use crate::recovery::Survey;

/// The in-sync replicas, as committed by the control plane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Isr {
    /// The members in sync, the leader included.
    pub members: Vec<Member>,
    /// The version that the next proposed change must name (compare-and-swap).
    pub version: IsrVersion,
    /// The number of members that must be in sync before a message commits; at least 1.
    pub min: usize,
}

/// Another process that holds or copies the vbucket, with its last known log end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Peer {
    id: Member,
    /// The peer holds all messages below this offset.
    log_end: Offset,
}

/// A change of the ISR that a leader wants committed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The epoch in which the proposer leads.
    pub epoch: Epoch,
    /// The ISR version that the change is based on.
    pub expected: IsrVersion,
    /// The complete new ISR.
    pub isr: Vec<Member>,
}

/// A leader's state: its epoch, the ISR, and the log ends of its followers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    epoch: Epoch,
    me: Member,
    /// The log end when this epoch began. A new member of the ISR must hold all messages below this offset.
    start: Offset,
    isr: Isr,
    /// The ISR that the leader has proposed, until the control plane decides.
    proposed: Option<Vec<Member>>,
    /// Followers that are about to join the ISR. Commits already wait for their acknowledgements. A follower must reach
    /// the high watermark to join, and under constant load the high watermark could otherwise always stay ahead.
    awaited: Vec<Member>,
    peers: Vec<Peer>,
    /// The end of the offsets that the control plane has reserved for this log, exclusive. If all replicas are lost,
    /// the new log starts after the reserved offsets, so no offset is used twice.
    limit: Offset,
    /// Set while the leader is recovering: it has not opened its lineage, and stores nothing.
    survey: Option<Box<Survey>>,
}

impl Leader {
    /// Creates the leader of `epoch`. Its log ends at `start`.
    ///
    /// # Panics
    /// When `isr.min` is zero, because then no in-sync replica would be required. Also when the ISR lacks its leader.
    #[must_use]
    pub fn new(epoch: Epoch, me: Member, start: Offset, isr: Isr) -> Self {
        assert!(isr.min > 0, "min_isr is at least one");
        assert!(isr.members.contains(&me), "the ISR {:?} lacks its leader {me}", isr.members);
        Self {
            epoch,
            me,
            start,
            isr,
            proposed: None,
            awaited: Vec::new(),
            peers: Vec::new(),
            limit: Offset(u64::MAX),
            survey: None,
        }
    }

    /// The reported copies. `None` unless the leader is recovering.
    #[must_use]
    pub fn survey(&self) -> Option<&Survey> {
        self.survey.as_deref()
    }

    /// Like [`Leader::survey`], to record a copy.
    pub fn survey_mut(&mut self) -> Option<&mut Survey> {
        self.survey.as_deref_mut()
    }

    pub(crate) fn begin_survey(&mut self) {
        self.survey = Some(Box::default());
    }

    /// Ends the recovery. The log now ends at `start`.
    pub(crate) fn end_survey(&mut self, start: Offset) {
        self.survey = None;
        self.start = start;
    }

    /// Whether commits wait for `member`, because it is in the ISR or in the pending proposal.
    #[must_use]
    pub fn counts_on(&self, member: Member) -> bool {
        self.maximal().any(|it| it == member)
    }

    /// The epoch this leader was elected for.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The leader's own identity.
    #[must_use]
    pub fn me(&self) -> Member {
        self.me
    }

    /// The committed in-sync replicas.
    #[must_use]
    pub fn isr(&self) -> &Isr {
        &self.isr
    }

    /// Whether no message can commit: the ISR is too small, or the leader is recovering.
    #[inline]
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.isr.members.len() < self.isr.min || self.survey.is_some()
    }

    /// Sets the end of the offsets that the control plane has reserved for the vbucket's log. The leader assigns only
    /// offsets below `limit`.
    pub fn set_limit(&mut self, limit: Offset) {
        self.limit = limit;
    }

    /// Whether the leader may assign the offset `log_end`. The control plane must have reserved this offset.
    #[inline]
    #[must_use]
    pub fn has_offsets(&self, log_end: Offset) -> bool {
        log_end < self.limit
    }

    /// Applies the ISR that the control plane has committed. A newer ISR version also clears the pending proposal.
    ///
    /// Returns whether the ISR changed.
    ///
    /// # Panics
    /// When the ISR lacks its leader.
    pub fn handle_isr(&mut self, isr: Isr) -> bool {
        if isr.version < self.isr.version || isr == self.isr {
            return false;
        }
        assert!(isr.members.contains(&self.me), "the ISR {:?} lacks its leader {}", isr.members, self.me);
        if isr.version > self.isr.version {
            self.proposed = None;
        }
        self.isr = isr;
        true
    }

    /// Records that `member` holds all messages below `log_end`.
    ///
    /// Returns whether the member's log end moved forward. A lower log end than before is ignored.
    pub fn handle_ack(&mut self, member: Member, log_end: Offset) -> bool {
        match self.peers.iter_mut().find(|peer| peer.id == member) {
            Some(peer) if log_end <= peer.log_end => false,
            Some(peer) => {
                peer.log_end = log_end;
                true
            }
            None => {
                self.peers.push(Peer { id: member, log_end });
                true
            }
        }
    }

    /// Removes a peer. Call this when its process is gone, or when the peer no longer holds a copy.
    pub fn forget(&mut self, member: Member) {
        self.peers.retain(|peer| peer.id != member);
    }

    /// The last known log end of a peer. `None` until the peer has reported its log end in this epoch.
    #[must_use]
    pub fn log_end_of(&self, member: Member) -> Option<Offset> {
        self.peers.iter().find(|peer| peer.id == member).map(|peer| peer.log_end)
    }

    /// The offset below which all messages can be committed now. `log_end` is the end of the leader's own log. `None`
    /// when the ISR is too small, or when a member has not reported its log end in this epoch.
    #[inline]
    #[must_use]
    pub fn committable(&self, log_end: Offset) -> Option<Offset> {
        if self.is_frozen() {
            return None;
        }
        // A deliberate bug that tests the simulator: the leader commits without waiting for the followers.
        if Bug::AckBeforeIsr.is_planted() {
            return Some(log_end);
        }
        // Fast path: an ISR with one member is the leader alone, so the leader's whole log can commit.
        if self.isr.members.len() == 1 && self.proposed.is_none() && self.awaited.is_empty() {
            return Some(log_end);
        }
        self.least_log_end(log_end)
    }

    /// The lowest log end among the replicas that a commit waits for: the maximal ISR ([`Self::maximal`]) and the
    /// followers in `awaited`. `log_end` is the end of the leader's own log.
    ///
    /// `None` if a follower in the maximal ISR has not reported its log end yet.
    fn least_log_end(&self, log_end: Offset) -> Option<Offset> {
        let with =
            |least: Offset, member| Some(if member == self.me { least } else { least.min(self.log_end_of(member)?) });
        let least = self.maximal().try_fold(log_end, with)?;
        Some(self.awaited.iter().filter_map(|member| self.log_end_of(*member)).fold(least, Offset::min))
    }

    /// The maximal ISR: the committed ISR, and the members that a pending proposal adds. The high watermark waits for
    /// all of them.
    pub fn maximal(&self) -> impl Iterator<Item = Member> {
        let joining = self.proposed.iter().flatten().filter(|member| !self.isr.members.contains(member));
        self.isr.members.iter().chain(joining).copied()
    }

    /// Whether `member` may join the ISR. It must hold all committed messages, and all messages that this leader had at
    /// the start of its epoch.
    #[must_use]
    pub fn may_join(&self, member: Member, high_watermark: Offset) -> bool {
        let enough = high_watermark.max(self.start);
        !self.isr.members.contains(&member) && self.log_end_of(member).is_some_and(|log_end| log_end >= enough)
    }

    /// Makes commits also wait for the acknowledgements of `members`, so that these followers can reach the high
    /// watermark and join the ISR. Each call replaces the previous list.
    ///
    /// Returns whether the list has changed. If so, try to advance the high watermark: a removed follower may have held
    /// it back.
    pub fn wait_for(&mut self, members: Vec<Member>) -> bool {
        std::mem::replace(&mut self.awaited, members) != self.awaited
    }

    /// Proposes to add `joins` to the ISR and to remove `leaves`. `None` when the ISR would not change, or while
    /// another proposal is pending.
    ///
    /// While the proposal is pending, commits wait for all members of the old and the new ISR. It stays pending until
    /// [`Leader::handle_isr`] gets a newer ISR version.
    ///
    /// A rejection by the control plane does not end this wait. The proposal may have been sent twice, and the second
    /// request can succeed until the ISR version changes.
    pub fn propose(&mut self, joins: &[Member], leaves: &[Member]) -> Option<Proposal> {
        if self.proposed.is_some() {
            return None;
        }
        let stays = |member: &Member| *member == self.me || !leaves.contains(member);
        let mut isr: Vec<Member> = self.isr.members.iter().copied().filter(stays).collect();
        isr.extend(joins.iter().filter(|member| !self.isr.members.contains(member)));
        isr.sort_unstable();
        isr.dedup();
        if isr == self.isr.members {
            return None;
        }
        self.proposed = Some(isr.clone());
        Some(Proposal { epoch: self.epoch, expected: self.isr.version, isr })
    }

    /// The pending proposal: an ISR change that waits for the control plane's decision.
    #[must_use]
    pub fn proposed(&self) -> Option<Proposal> {
        let isr = self.proposed.clone()?;
        Some(Proposal { epoch: self.epoch, expected: self.isr.version, isr })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use broky_proto::id::{Incarnation, NodeId};

    fn member(node: u32, incarnation: u64) -> Member {
        Member { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    fn isr(nodes: &[u32], version: u64, min: usize) -> Isr {
        let members = nodes.iter().map(|node| member(*node, 1)).collect();
        Isr { members, version: IsrVersion(version), min }
    }

    /// Creates a leader at node 0. `followers` has the node and the log end of each in-sync follower.
    fn leader(followers: &[(u32, u64)], min: usize) -> Leader {
        let nodes: Vec<u32> = std::iter::once(0).chain(followers.iter().map(|(node, _)| *node)).collect();
        let mut leader = Leader::new(Epoch(1), member(0, 1), Offset::ZERO, isr(&nodes, 1, min));
        for (node, log_end) in followers {
            leader.handle_ack(member(*node, 1), Offset(*log_end));
        }
        leader
    }

    #[test]
    fn lone_leader_commits_its_whole_log() {
        assert_eq!(leader(&[], 1).committable(Offset(7)), Some(Offset(7)));
    }

    #[test]
    fn slowest_member_decides() {
        assert_eq!(leader(&[(1, 5), (2, 3)], 2).committable(Offset(7)), Some(Offset(3)));
    }

    #[test]
    fn nothing_commits_below_min_isr() {
        assert_eq!(leader(&[], 2).committable(Offset(7)), None);
    }

    #[test]
    fn nothing_commits_before_every_member_was_heard() {
        let leader = Leader::new(Epoch(1), member(0, 1), Offset(3), isr(&[0, 1], 1, 1));
        assert_eq!(leader.committable(Offset(7)), None);
    }

    #[test]
    fn ack_of_another_incarnation_does_not_count() {
        let mut leader = leader(&[(1, 5)], 2);
        leader.handle_ack(member(1, 2), Offset(7));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(5)));
    }

    #[test]
    fn late_ack_does_not_step_back() {
        let mut leader = leader(&[(1, 5)], 2);
        assert!(!leader.handle_ack(member(1, 1), Offset(4)));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(5)));
    }

    #[test]
    fn leaving_member_counts_until_the_change_is_committed() {
        let mut leader = leader(&[(1, 5), (2, 3)], 2);
        let proposal = leader.propose(&[], &[member(2, 1)]).unwrap();
        assert_eq!((proposal.expected, proposal.isr.len()), (IsrVersion(1), 2));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(3)));
        assert!(leader.handle_isr(isr(&[0, 1], 2, 2)));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(5)));
    }

    #[test]
    fn joining_member_counts_before_the_change_is_committed() {
        let mut leader = leader(&[(1, 7)], 2);
        assert!(!leader.may_join(member(2, 1), Offset(6)), "nothing is known of it");
        leader.handle_ack(member(2, 1), Offset(6));
        assert!(leader.may_join(member(2, 1), Offset(6)));
        leader.propose(&[member(2, 1)], &[]).unwrap();
        assert_eq!(leader.committable(Offset(7)), Some(Offset(6)));
        leader.handle_isr(isr(&[0], 2, 1));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(7)), "it was refused");
    }

    #[test]
    fn joining_member_holds_all_messages_of_earlier_epochs() {
        let mut leader = Leader::new(Epoch(1), member(0, 1), Offset(9), isr(&[0], 1, 1));
        leader.handle_ack(member(1, 1), Offset(8));
        assert!(!leader.may_join(member(1, 1), Offset(4)));
        leader.handle_ack(member(1, 1), Offset(9));
        assert!(leader.may_join(member(1, 1), Offset(4)));
    }

    #[test]
    fn awaited_follower_limits_commits_until_the_wait_ends() {
        let mut leader = leader(&[], 1);
        leader.handle_ack(member(1, 1), Offset(5));
        assert!(leader.wait_for(vec![member(1, 1)]));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(5)));
        assert!(leader.wait_for(Vec::new()));
        assert_eq!(leader.committable(Offset(7)), Some(Offset(7)));
    }

    #[test]
    fn one_proposal_at_a_time() {
        let mut leader = leader(&[(1, 5), (2, 5)], 1);
        assert_eq!(leader.propose(&[member(1, 1)], &[]), None, "it changes nothing");
        assert!(leader.propose(&[], &[member(1, 1)]).is_some());
        assert_eq!(leader.propose(&[], &[member(2, 1)]), None);
        assert!(leader.proposed().is_some());
        leader.handle_isr(isr(&[0, 1, 2], 2, 1));
        assert!(leader.propose(&[], &[member(2, 1)]).is_some());
    }
}
