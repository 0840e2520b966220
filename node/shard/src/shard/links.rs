//! The entry points for the replication links: their frames, their opening and closing, and the periodic tick.
//!
//! [`Leader`](crate::leader::Leader) and [`Follower`](crate::follower::Follower) do the work on the links. This module
//! calls them in order, and does the steps between that need other subjects: sealing, delivering and finding memory.

use std::time::Duration;

use broky_proto::data_v1::{Begin, Detached, Hole, News, Reading, Values, to_leader};
use broky_proto::id::{Epoch, Lineage, Member, Offset};
use broky_proto::replicate::{FromLeader, PeerError, vbucket as vbucket_of};
use broky_proto::time::Timestamp;
use broky_replication::link::PING_PERIOD;

use super::Shard;
use crate::follower::{InboundError, check_vbuckets, detach};
use crate::ids::{InboundId, SessionId};
use crate::leader::{CatchUp, IDLE_AFTER, IDLE_PERIOD, TICK};
use crate::outbox::Outbox;
use crate::room::{Report, Room};

/// How often this shard reports skipped offsets to the nodes to which it relays messages. It skips the messages that no
/// subscription at the other node matches. With the report, the subscribers' positions advance even when they receive
/// no message.
const PASS_PERIOD: Duration = Duration::from_secs(1);
/// When skipped offsets hold news, consumer groups at the other node must store their positions soon. So each tick
/// reports them, but at most once in this period.
const NEWS_PERIOD: Duration = Duration::from_millis(80);
/// Maximum number of loop iterations in one call of [`Shard::catch_up`]. The next acknowledgement or tick continues the
/// work.
const STEPS_MAX: usize = 16;

/// The links to followers.
impl Shard {
    /// Handles a newly opened link to a follower.
    pub fn handle_session_open(&mut self, now: Timestamp, id: SessionId, member: Member, out: &mut Outbox) {
        self.handle_time(now);
        self.leader().handle_session_open(now, id, member, out);
    }

    /// Handles the end of a link to a follower. `is_refused` is true when nothing listens at the follower's address any
    /// more.
    pub fn handle_session_closed(&mut self, now: Timestamp, id: SessionId, is_refused: bool) {
        self.handle_time(now);
        self.leader().handle_session_closed(id, is_refused);
    }

    /// Records that a follower's process is unreachable. `is_refused` is true when nothing listens at its address any
    /// more.
    pub fn note_absent(&mut self, member: Member, is_refused: bool) {
        self.leader().note_absent(member, is_refused);
    }

    /// Records that bytes of a process have arrived on some replication link of this node. A stalled link to that
    /// process then gets more time.
    pub fn note_heard(&mut self, at: Timestamp, member: Member) {
        self.leading.note_heard(at, member);
    }

    /// The bytes that the follower on this link has not acknowledged, with those in the outbox.
    #[must_use]
    pub fn unacknowledged_bytes(&self, id: SessionId) -> usize {
        self.leading.unacknowledged_bytes(id)
    }

    /// Handles a frame from a follower.
    ///
    /// # Errors
    /// The follower breaks the protocol: close the link.
    pub fn handle_to_leader(
        &mut self,
        now: Timestamp,
        id: SessionId,
        frame: to_leader::Frame,
        out: &mut Outbox,
    ) -> Result<(), PeerError> {
        self.handle_time(now);
        match frame {
            to_leader::Frame::Summaries(summaries) => {
                self.leader().handle_summaries(id, summaries.summaries, out)?;
                self.open_recovered(out);
                self.catch_up(id, out);
            }
            to_leader::Frame::Ack(ack) => {
                self.leading.set_full_shares(id, &ack);
                if let Some(room) = ack.room {
                    self.leading.set_retry_room(id, room.lacks_retry_room);
                    let report = Report { follower: Room::decode(room), leader: self.room() };
                    self.leading.set_report(id, report, &self.cluster);
                }
                self.retainer().handle_shortage(&ack)?;
                if self.leader().handle_ack(id, &ack)? {
                    self.admission.held.handle_ack();
                    self.deliver_committed(out);
                }
                self.leading.reads.confirmations.handle_ack(id, &ack);
                self.serve_reads(out);
                self.release_held(out);
                self.catch_up(id, out);
            }
            to_leader::Frame::Detached(detached) => self.leader().handle_detached(id, &detached)?,
            to_leader::Frame::Reading(Reading { is_read }) => self.leader().handle_reading(id, is_read, out),
        }
        Ok(())
    }

    /// Sends all waiting commit notices. Call it [`crate::NOTICE_DELAY`] after [`Outbox::has_late_notices`] was set.
    pub fn send_late_notices(&mut self, out: &mut Outbox) {
        self.leader().send_late_notices(out);
    }

    /// Sends a follower more of its missing messages. Stops when too many bytes are unacknowledged, or when the link
    /// reaches its rate limit for catch-up (`Session::allowance`).
    ///
    /// At the end of a catch-up, the leader sends the uncommitted messages, but only from sealed blocks. So this method
    /// flushes before each such end.
    pub(super) fn catch_up(&mut self, id: SessionId, out: &mut Outbox) {
        if !self.leading.is_behind(id) {
            return;
        }
        self.send_values(id, out);
        if self.leader().has_current(id) {
            self.flush(out);
            self.leader().finish_current(id, out);
        }
        for _ in 0..STEPS_MAX {
            match self.leader().step_catch_up(id, out) {
                CatchUp::Continues => {}
                CatchUp::Stops => return,
                CatchUp::PassSent => {
                    self.flush(out);
                    self.leader().end_pass(id, out);
                }
            }
        }
    }
}

/// The links from leaders.
impl Shard {
    /// Handles a newly opened link from a leader. Closes an older link from the same node.
    pub fn handle_inbound_open(&mut self, id: InboundId, leader: Member, out: &mut Outbox) {
        let is_read = self.upstreams.is_read();
        self.follower().handle_inbound_open(id, leader, is_read, out);
    }

    /// Handles the end of a link from a leader.
    pub fn handle_inbound_closed(&mut self, id: InboundId) {
        self.follower().handle_inbound_closed(id);
    }

    /// Handles the result of [`crate::Arrivals::handle_bytes`]. The next [`Shard::flush`] reports the progress to the leader.
    pub fn handle_arrival(&mut self, id: InboundId, bytes: u64) {
        self.from_leaders.report(id, self.config.memory.count_replicated(bytes));
    }

    /// Handles a frame from a leader. The next [`Shard::flush`] acknowledges it.
    ///
    /// # Errors
    /// [`InboundError`] gives the reason to close the link.
    pub fn handle_to_follower(
        &mut self,
        now: Timestamp,
        id: InboundId,
        frame: FromLeader,
        out: &mut Outbox,
    ) -> Result<(), InboundError> {
        self.handle_time(now);
        let leader = self.from_leaders.leader_of(id)?;
        let seq = match frame {
            FromLeader::Attach(attach) => {
                self.follower().handle_attach(id, attach, out)?;
                None
            }
            FromLeader::Begin(begin) => Some(self.handle_begin(id, begin, out)?),
            FromLeader::Block(block) => {
                let header = self.follower().handle_header(id, leader, &block)?;
                if block.header.has_retained {
                    let vbuckets = block.header.runs.iter().map(|run| run.vbucket.0.into());
                    self.follower().expect_values(id, leader, vbuckets, out)?;
                }
                let copy = self.allocator().keep_copy(&block.messages, out);
                Some(self.follower().store_block(id, leader, block, header, copy, out)?)
            }
            FromLeader::Synced(synced) => {
                let seq = self.follower().handle_synced(id, leader, synced)?;
                self.review_closed(out);
                Some(seq)
            }
            FromLeader::Committed(committed) => {
                self.follower().handle_committed(id, leader, &committed)?;
                None
            }
            FromLeader::Ping(ping) => {
                self.handle_holes(leader, &ping.holes, out)?;
                let has_content = !ping.holes.is_empty() || !ping.values.is_empty();
                self.follower().expect_values(id, leader, ping.values.iter().map(|entry| entry.vbucket), out)?;
                self.handle_values(leader, ping.values, out)?;
                if has_content {
                    self.review_closed(out);
                }
                Some(ping.seq)
            }
        };
        self.follower().note_frame(now, id, seq);
        Ok(())
    }

    /// Makes the logs continue at the offsets that the leader sends next.
    fn handle_begin(&mut self, id: InboundId, begin: Begin, out: &mut Outbox) -> Result<u64, InboundError> {
        check_vbuckets(begin.vbuckets.iter().map(|entry| entry.vbucket), self.config.vbuckets)?;
        let mut detached = Detached::default();
        for entry in begin.vbuckets {
            let vbucket = vbucket_of(entry.vbucket, self.config.vbuckets)?;
            if entry.restart {
                // A restart discards this follower's log, and can continue at a higher offset. Deliver the committed
                // messages first, so that readers get them before the resulting gap.
                self.deliver_committed(out);
            }
            let Some(attached) = self.follower().attach(vbucket, &entry)? else {
                detached.vbuckets.push(entry.vbucket);
                detached.epochs.push(entry.epoch);
                continue;
            };
            let lineage = Lineage(entry.lineage);
            if attached.is_replaced {
                self.close_replica(vbucket, out);
                self.roles().replace_copy(vbucket, lineage, Offset(entry.next), out);
                continue;
            }
            self.roles().continue_copy(vbucket, lineage, attached, out);
        }
        detach(id, detached, out);
        self.review_closed(out);
        Ok(begin.seq)
    }

    /// Appends holes that the leader has sent. A hole also commits the messages before it.
    fn handle_holes(&mut self, leader: Member, holes: &[Hole], out: &mut Outbox) -> Result<(), InboundError> {
        check_vbuckets(holes.iter().map(|hole| hole.vbucket), self.config.vbuckets)?;
        for hole in holes {
            let vbucket = vbucket_of(hole.vbucket, self.config.vbuckets)?;
            if !self.follower().follows_in(vbucket, leader, Epoch(hole.epoch)) {
                continue;
            }
            self.roles().commit_to_hole(vbucket, hole)?;
            self.deliver_committed(out);
            self.roles().add_hole(vbucket, hole);
        }
        Ok(())
    }

    /// Stores retained values that the leader sent separately, because they are older than this follower's log.
    ///
    /// # Errors
    /// The vbucket does not exist.
    fn handle_values(&mut self, leader: Member, values: Vec<Values>, out: &mut Outbox) -> Result<(), PeerError> {
        check_vbuckets(values.iter().map(|entry| entry.vbucket), self.config.vbuckets)?;
        for Values { vbucket, epoch, messages, is_last } in values {
            let vbucket = vbucket_of(vbucket, self.config.vbuckets)?;
            if !self.follower().follows_in(vbucket, leader, Epoch(epoch)) {
                continue;
            }
            self.retainer().retain(&messages, out);
            if is_last {
                self.logs.stop_awaiting_values(vbucket);
            }
        }
        Ok(())
    }
}

/// Time, and the periodic work.
impl Shard {
    /// Advances the shard's clock. An idle shard ticks only once per [`IDLE_PERIOD`], so its clock falls behind.
    ///
    /// While the shard is idle, call this before any method that changes the shard. Otherwise a timeout could start in
    /// the past, and expire too early.
    pub fn handle_time(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
    }

    /// The pause before the next [`Shard::handle_tick`]. The pause is longer while all followers are in sync.
    ///
    /// The result can shrink while the caller sleeps. So call this again when a link opens or closes, a follower
    /// becomes unreachable, or the cluster map changes. During a pause of [`IDLE_PERIOD`], call it after every method
    /// that changes the shard.
    #[must_use]
    pub fn tick_pause(&self) -> Duration {
        if !self.is_calm() {
            TICK
        } else if self.periodic.is_idle && !self.has_traffic() && !self.leading.has_full_follower() {
            IDLE_PERIOD
        } else {
            PING_PERIOD
        }
    }

    /// Does the periodic work on links and ISRs: pings, time-outs, catching up, and proposals. In a cluster of several
    /// nodes, [`Shard::tick_pause`] returns the time between two calls. `due` is the planned time of this call.
    pub fn handle_tick(&mut self, now: Timestamp, due: Timestamp, out: &mut Outbox) {
        self.handle_time(now);
        // Only the answer to a ping shows that a follower has room again.
        if !self.is_calm() || self.has_traffic() || self.leading.has_full_follower() {
            self.periodic.busy_at = self.now;
        }
        let is_idle = self.now.since(self.periodic.busy_at) >= IDLE_AFTER;
        self.leader().begin_tick(due);
        for id in self.leading.session_ids() {
            self.leader().tick_session(id, is_idle, out);
            self.catch_up(id, out);
        }
        self.leader().close_laggards(out);
        self.release_held(out);
        let awaited = self.admission.held.awaited();
        self.leader().review_strain(&awaited, out);
        if let Some(round) = self.leader().begin_round() {
            // Seal the open blocks first. This round may advance high watermarks, and a high watermark must not pass
            // messages of an open block.
            self.flush(out);
            self.leader().propose(&round, out);
        }
        self.leader().extend_lineages(out);
        self.flush(out);
        self.send_late_notices(out);
        self.relay().rewatch(out);
        self.relay().withdraw_ended(out);
        let now = self.now;
        self.relay().end_overdue_readers(now, out);
        self.allocator().count_interests(out);
        self.settle_subscriptions(out);
        if self.now.since(self.periodic.passed_at) >= PASS_PERIOD {
            self.periodic.passed_at = self.now;
            self.delivery.relays().pass();
        }
        if self.now.since(self.periodic.passed_news_at) >= NEWS_PERIOD {
            self.periodic.passed_news_at = self.now;
            self.delivery.relays().pass_news(News::Some);
            // A worker without subscriptions has no heartbeats.
            if self.delivery.subscriptions() == 0 {
                self.feeder().follow_rounds(out);
            }
        }
        out.collect_woken_relays(&mut self.delivery);
        self.periodic.is_idle = is_idle && self.leading.is_acknowledged();
    }

    /// Whether the shard can tick less often. All conditions must hold:
    /// - Every follower is in sync and answers quickly, and no ISR proposal is due.
    /// - This shard fetches no messages from other nodes for subscribers.
    fn is_calm(&self) -> bool {
        self.leading.is_calm(self.now)
            && self.admission.held.is_empty()
            && self.upstreams.is_unused()
            && !self.has_histories()
    }

    /// True in each of these cases:
    /// - This shard has sent messages to a follower since the last tick.
    /// - This shard relays to another node.
    /// - A subscription waits for a vbucket that this node cannot serve yet.
    /// - A read waits for its confirmation.
    fn has_traffic(&self) -> bool {
        self.leading.has_sent_messages()
            || !self.leading.reads.is_empty()
            || self.delivery.has_relays()
            || self.upstreams.lacks_vbuckets
    }
}
