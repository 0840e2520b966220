//! Decides when a leader proposes that a follower leaves or joins an ISR.
//!
//! [`Followers`](broky_replication::link::Followers) finds the followers that must leave. [`broky_replication::Leader::may_join`] checks
//! the offsets of one that wants to join.
//!
//! **Leaving.** A follower is out of sync, for all vbuckets on its link, in each of these cases:
//! - It has shown no progress for a second, or for longer on a slow link. The length of the queue does not count. A
//!   link without messages carries pings.
//! - Nothing listens at its address any more. This case has no grace period.
//! - The bytes that it has not acknowledged exceed half of the memory budget, or 8 MiB if that is more. This case has
//!   no grace period either.
//! - It is in an ISR, but has been disconnected or behind for a second, without progress.
//!
//! A follower that is [too slow](broky_replication::link::Strain) is *suspended*. It leaves each ISR that can spare it, and gets no data
//! of these vbuckets for a while. One that is [set aside](super::aside) leaves them too, but keeps copying.
//!
//! **Joining.** A follower must hold all committed messages, and all messages that the leader had at the start of its
//! epoch. It must also hold the deduplication state, so that it can recognise retries if it becomes the leader.
//!
//! Commits normally wait only for the ISR. Under constant load, a follower outside the ISR could thus always lack the
//! newest commit, and never join. So when it lacks only blocks in flight, commits also wait for it, until the leader
//! next reviews the ISR. A follower whose link is stuck does not join, and commits do not wait for it.
//!
//! **Resigning.** A leader never shrinks the ISR below `min_isr`, but offers to resign instead. The leader itself may
//! be the isolated node, and then the other replicas can still commit under a new leader.
//!
//! The leader can still end up alone in the ISR, because the control plane removes followers that it declares dead. If
//! these followers return, but the leader cannot reach them, it also offers to resign. Its successor is a follower
//! whose removal left the ISR below `min_isr`. No message was committed after that, so this follower holds all
//! committed messages.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Member, VBucketId};
use broky_proto::time::Timestamp;
use broky_replication::Replica;
use broky_replication::link::{PING_PERIOD, PROPOSE_AGAIN, Round, Session, Stage};
use broky_ring::command::{BATCH_MAX, IsrChange};
use broky_ring::lineage::extension_due;

use super::{DepartureReason, Leader, LinkNotice, held};
use crate::ids::SessionId;
use crate::outbox::Outbox;

/// A shard is *idle* when it has had no work on its links for this long, except pings.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The pause between the pings of an idle shard. It can be long, because a broken link delays no message while the
/// shard is idle. The next block detects a broken link as quickly as a ping would.
pub const IDLE_PERIOD: Duration = Duration::from_secs(8);
/// The shortest pause between two calls of [`crate::Shard::handle_tick`]. It applies, for example, while a follower is
/// slow or out of sync.
pub const TICK: Duration = Duration::from_millis(50);

/// A leader without a link to any other replica waits at least this long before it offers to resign. The wait gives new
/// links time to open. It restarts when the vbucket's assignment changes, or when a dead or drained node returns.
const ALONE_MIN: Duration = Duration::from_millis(1_500);

/// Follow-up work that the shard collects while it proposes ISR changes for its vbuckets.
#[derive(Default)]
struct Findings {
    /// The links whose followers are still outside an ISR.
    joining: Vec<SessionId>,
    /// The vbuckets whose high watermark may now be able to advance. A high watermark also waits for followers that are
    /// about to join the ISR. In these vbuckets, the list of such followers has changed.
    released: Vec<VBucketId>,
    /// The number of ISRs that each follower is to leave.
    departures: BTreeMap<Member, usize>,
}

impl Leader<'_> {
    /// Begins a tick that was planned for `due`: reviews the followers' timeouts.
    pub(crate) fn begin_tick(&mut self, due: Timestamp) {
        // When this worker was stalled, acknowledgements may have arrived but still be unread.
        if self.leading.followers.handle_tick(self.now, due) {
            self.leading.sessions.values_mut().for_each(|session| session.restart_timeouts(self.now));
        }
        self.leading.pace.handle_tick();
        self.note_absent_followers();
        self.note_waiting_commits();
    }

    /// Does the periodic work on one link: renews its rate limit for catch-up, pings, and asks for log ends again.
    pub(crate) fn tick_session(&mut self, id: SessionId, is_idle: bool, out: &mut Outbox) {
        let allowance = self.leading.pace.allowance(self.lacks_copies(id));
        let window_bytes_max = self.window_bytes_max();
        let session = self.leading.session_mut(id);
        session.limit_window(window_bytes_max);
        session.allowance = allowance;
        session.has_sent_messages = false;
        if self.now.since(session.last_sent) >= if is_idle { IDLE_AFTER } else { PING_PERIOD } {
            self.ping(id, out);
        }
        self.spare_suspended(id);
        // On a slow link, a request in each tick would fill the link.
        if !self.leading.session(id).is_asked {
            self.ask(id, out);
        }
    }

    /// Stops replicating the vbuckets whose ISR a suspended follower has left.
    fn spare_suspended(&mut self, id: SessionId) {
        let session = self.leading.session(id);
        if !self.leading.followers.is_suspended(self.now, session.member) {
            return;
        }
        let sent = session.stages().filter(|(_, stage)| stage.is_live() || stage.is_behind());
        let spared: Vec<_> = sent.filter(|(vbucket, _)| self.is_spared(session.member, *vbucket)).collect();
        for (vbucket, _) in spared {
            self.leading.session_mut(id).set_stage(vbucket, Stage::Asked);
            self.leading.request_round();
        }
    }

    /// Whether a follower is suspended, and the vbucket can commit without it.
    pub(super) fn is_spared(&self, member: Member, vbucket: VBucketId) -> bool {
        let followers = &self.leading.followers;
        let Some(leader) = self.replica(vbucket).and_then(Replica::leader) else { return false };
        let isr = leader.isr();
        followers.is_suspended(self.now, member)
            && !isr.members.contains(&member)
            && leader.proposed().is_none_or(|proposal| !proposal.isr.contains(&member))
            && isr.members.iter().filter(|other| !followers.is_leaving(**other)).count() >= isr.min
    }

    /// Records which followers have a link that keeps them in sync, and which have none.
    fn note_absent_followers(&mut self) {
        let is_current = |member: &Member| {
            self.leading.sessions.values().any(|session| session.member == *member && self.keeps_in_sync(session))
        };
        let (present, lacking): (Vec<Member>, Vec<Member>) =
            self.cluster.wanted_sessions.iter().partition(|it| is_current(it));
        present.into_iter().for_each(|member| self.leading.followers.note_in_sync(member));
        lacking.into_iter().for_each(|member| self.leading.followers.note_absent(self.now, member, false));
        for session in self.leading.sessions.values().filter(|session| session.is_attaching()) {
            self.leading.followers.note_progress(self.now, session.member);
        }
    }

    /// Whether the follower of a link is up to date in every vbucket for which it is in the ISR.
    fn keeps_in_sync(&self, session: &Session) -> bool {
        let is_in_isr = |vbucket: VBucketId| self.cluster.assignment(vbucket).isr.contains(&session.member);
        let lacks = |(vbucket, stage): (VBucketId, Stage)| {
            stage != Stage::Absent
                && !session.is_synced(vbucket)
                && is_in_isr(vbucket)
                && !self.cluster.is_closed(vbucket)
        };
        session.is_synced_throughout() || !session.stages().any(lacks)
    }

    /// Whether the follower on this link is catching up in an under-replicated vbucket: one with too few in-sync
    /// copies.
    fn lacks_copies(&self, id: SessionId) -> bool {
        let session = self.leading.session(id);
        if session.is_settled() {
            return false;
        }
        let mut assignments = session.stages().zip(self.cluster.assignments());
        assignments.any(|((_, stage), assignment)| stage.is_behind() && !assignment.is_whole)
    }

    /// The most unacknowledged bytes on one link. The link's window stays far below that.
    fn in_flight_bytes_max(&self) -> usize {
        (self.config.memory.share_bytes() / 2).max(8 << 20)
    }

    /// The largest window of a link. Each follower holds the messages that wait for the slowest link, so the smallest node decides.
    pub(super) fn window_bytes_max(&self) -> usize {
        self.config.memory.uncommitted_bytes_max() / 4
    }

    /// Closes links to followers that show no progress, or that have too many bytes in flight.
    pub(crate) fn close_laggards(&mut self, out: &mut Outbox) {
        let bytes_max = self.in_flight_bytes_max();
        let now = self.now;
        let lags =
            |_: &SessionId, session: &mut Session| session.is_silent(now) || session.in_flight_bytes() > bytes_max;
        for (id, session) in self.leading.sessions.extract_if(.., lags) {
            let reason = if session.is_silent(now) { DepartureReason::Silent } else { DepartureReason::Slow };
            out.close_sessions.push(id);
            self.leading.followers.note_lagging(now, session.member, reason);
        }
    }

    /// Begins a round of ISR proposals, if one is due.
    pub(crate) fn begin_round(&mut self) -> Option<Round> {
        let has_joiners = self.leading.sessions.values().any(|session| session.has_joiners);
        self.leading.followers.begin_round(self.now, has_joiners)
    }

    /// Proposes the ISR changes of a round. The caller must seal the open blocks first.
    pub(crate) fn propose(&mut self, round: &Round, out: &mut Outbox) {
        // A follower that is aside does not count as joining, but any round can find that an ISR needs it.
        let is_due =
            |session: &Session| round.is_again || session.has_joiners || Some(session.member) == self.cluster.aside;
        let considered = self.leading.sessions.iter().filter(|(_, session)| is_due(session));
        let sessions: Vec<(SessionId, Member)> = considered.map(|(id, s)| (*id, s.member)).collect();
        if round.may_join && !sessions.is_empty() {
            self.leading.followers.note_joiners(self.now);
        }
        let led: Vec<VBucketId> = self.cluster.led().map(|(vbucket, _)| vbucket).collect();
        let mut findings = Findings::default();
        for vbucket in led {
            self.propose_one(vbucket, round, &sessions, &mut findings, out);
        }
        self.release_copies(out);
        self.review_aside();
        // Advance the high watermarks only after the ISR proposals are made. A follower may join the ISR only if it
        // holds all committed messages. An earlier advance could commit messages that a joining follower lacks. Once
        // the follower is in a proposal, the high watermark waits for it.
        for vbucket in findings.released {
            if let Some(replica) = self.logs.replica_mut(vbucket) {
                replica.advance_high_watermark();
            }
        }
        for (id, _) in sessions {
            self.leading.session_mut(id).has_joiners = findings.joining.contains(&id);
        }
        for (follower, vbuckets) in findings.departures {
            out.link_notices.push(LinkNotice::Departure { follower, reason: self.reason_for(follower), vbuckets });
        }
    }

    fn reason_for(&self, follower: Member) -> DepartureReason {
        let has_link = self.leading.sessions.values().any(|session| session.member == follower);
        match self.leading.followers.closed_for(follower) {
            Some(reason) => reason,
            None if !self.leading.followers.is_leaving(follower) => DepartureReason::Slow,
            None if has_link => DepartureReason::Behind,
            None => DepartureReason::Unreachable,
        }
    }

    fn propose_one(
        &mut self,
        vbucket: VBucketId,
        round: &Round,
        sessions: &[(SessionId, Member)],
        findings: &mut Findings,
        out: &mut Outbox,
    ) {
        if out.proposals.isr_changes.len() >= BATCH_MAX {
            self.leading.followers.request_round();
            return;
        }
        if let Some(verdict) = self.verdict(vbucket) {
            return self.propose_recovery(vbucket, verdict, round, out);
        }
        let live = |id: &SessionId| self.leading.session(*id).stage(vbucket).is_live();
        let Round { leaving, is_again, .. } = round;
        let needless = self.needless_follower(vbucket);
        let must_leave = |member: &Member| leaving.contains(member) || Some(*member) == needless;
        let may_enter = |member: &Member| !self.leading.followers.is_barred(member.node) && !must_leave(member);
        let candidates: Vec<(SessionId, Member)> =
            sessions.iter().copied().filter(|(id, member)| live(id) && may_enter(member)).collect();
        let is_alone = self.is_cut_off(vbucket, leaving);
        let high_watermark = held(&self.logs.replicas, vbucket).log().high_watermark();
        let Some(leader) = self.logs.replicas.at_mut(vbucket).as_mut().and_then(Replica::leader_mut) else {
            unreachable!("the map names this shard as the leader of vbucket {vbucket}, but its replica does not lead");
        };
        let is_outside = |(_, member): &&(SessionId, Member)| !leader.isr().members.contains(member);
        let is_synced = |id: &SessionId| {
            let session = self.leading.session(*id);
            session.is_synced(vbucket) && !session.is_stuck(self.now)
        };
        findings.joining.extend(candidates.iter().filter(is_outside).map(|(id, _)| *id));
        let synced = candidates.iter().filter(is_outside).filter(|(id, _)| is_synced(id)).map(|(_, member)| *member);
        let (joins, awaited): (Vec<Member>, Vec<Member>) =
            synced.partition(|member| round.may_join && leader.may_join(*member, high_watermark));
        if leader.wait_for(awaited) {
            findings.released.push(vbucket);
        }
        if let Some(proposal) = leader.proposed() {
            if *is_again {
                out.proposals.isr_changes.push(change(vbucket, proposal));
            }
            findings.joining.extend(candidates.iter().map(|(id, _)| *id));
            return;
        }
        let isr = leader.isr();
        let mut leaves: Vec<Member> = isr.members.iter().copied().filter(must_leave).collect();
        let left = isr.members.len() + joins.len() - leaves.len();
        if left < isr.min && (!leaves.is_empty() || is_alone) {
            // Offer to give up the lead of at most `BATCH_MAX` vbuckets at a time. The other vbuckets follow after the
            // control plane has decided on this batch.
            if *is_again && out.proposals.resign.len() < BATCH_MAX {
                out.proposals.resign.push((vbucket, leader.epoch()));
            }
            return;
        }
        let is_slow = |member: &&Member| self.leading.followers.is_suspended(self.now, **member) && !must_leave(member);
        leaves.extend(isr.members.iter().filter(is_slow).take(left.saturating_sub(isr.min)));
        if let Some(proposal) = leader.propose(&joins, &leaves) {
            leaves.into_iter().for_each(|member| *findings.departures.entry(member).or_default() += 1);
            out.proposals.isr_changes.push(change(vbucket, proposal));
        }
    }

    /// Whether this leader is cut off from the other replicas of the vbucket. All conditions must hold:
    /// - The leader has no link to any follower of the vbucket.
    /// - One of the out-of-sync followers in `leaving` is alive, and could be elected instead.
    /// - New links have had `ALONE_MIN` to open.
    fn is_cut_off(&self, vbucket: VBucketId, leaving: &[Member]) -> bool {
        let assignment = self.cluster.assignment(vbucket);
        if self.now.since(assignment.since.max(self.leading.followers.returned_at())) < ALONE_MIN {
            return false;
        }
        let may_lead = |member: &Member| leaving.contains(member) && !self.leading.followers.is_barred(member.node);
        assignment.eligible.iter().any(may_lead)
            && !self.leading.sessions.values().any(|it| it.stage(vbucket) != Stage::Absent)
    }

    /// Asks the control plane for more offsets, for each led vbucket whose reserved offsets run low.
    pub(crate) fn extend_lineages(&mut self, out: &mut Outbox) {
        if self.now.since(self.leading.extended_at) < PROPOSE_AGAIN {
            return;
        }
        self.leading.extended_at = self.now;
        for (vbucket, assignment) in self.cluster.led() {
            let replica = held(&self.logs.replicas, vbucket);
            if let Some(end) = extension_due(assignment.lineage_end, replica.log().end()) {
                out.proposals.extend.push((vbucket, assignment.epoch, end));
            }
        }
    }
}

pub(super) fn change(vbucket: VBucketId, proposal: broky_replication::Proposal) -> IsrChange {
    IsrChange { vbucket, epoch: proposal.epoch, expected: proposal.expected, isr: proposal.isr }
}
