//! The leader's side of replication.
//!
//! First the leader *attaches* each follower: it determines the offset at which the follower's log continues. Then the
//! leader sends blocks and handles the acknowledgements. When blocks are committed, it notifies the followers.
//!
//! [`Leader`] neither seals nor delivers blocks. When a step needs that, the caller in `shard/links.rs` does it.

mod aside;
mod attach;
mod catch_up;
mod isr;
mod pace;
mod producers;
mod read;
mod recovery;
mod strain;
mod stuck;
mod values;

use std::collections::BTreeMap;
use std::time::Duration;

use broky_delivery::{Block, Feed, Retained, Run};
use broky_proto::data_v1::{Ack, Attach, AttachVBucket, Detached, Ping, to_follower};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Member, NodeId, UserId, VBucketCount, VBucketId};
use broky_proto::replicate::{
    BlockHeader, PeerError, ReplicatedOrigin, ReplicatedRun, encode_to_follower, vbucket as vbucket_of,
};
use broky_proto::time::Timestamp;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{EncodedHeader, Push};
use broky_replication::Replica;
pub use broky_replication::link::{DepartureReason, LAG_MAX, LinkNotice};
use broky_replication::link::{Ends, Followers, Session, Stage};

pub(crate) use self::catch_up::CatchUp;
pub(crate) use self::isr::IDLE_AFTER;
pub use self::isr::{IDLE_PERIOD, TICK};
use self::pace::Pace;
use self::read::Reads;
pub(crate) use self::recovery::Verdict;
use crate::cluster_view::{Assignment, ClusterView};
use crate::config::ShardConfig;
use crate::ids::SessionId;
use crate::logs::Logs;
use crate::logs::block::{Part, origins_of, part_of};
use crate::logs::open_block::{Origin, Sealed};
use crate::logs::writers::SetId;
use crate::outbox::{Frame, Outbox};
use crate::room::{Report, Room};

/// The nominal size of a frame without messages, such as a ping. The leader uses it when it counts a link's
/// unacknowledged bytes.
const FRAME_OVERHEAD: usize = 64;
/// Maximum delay before the leader notifies a follower of a commit, when the follower's node has no subscribers.
pub const NOTICE_DELAY: Duration = Duration::from_millis(2);

/// The state that a shard keeps about its followers.
#[derive(Default, Debug)]
pub(crate) struct Leading {
    /// For each link: the users whose shares are full at the follower. No list is empty.
    full_shares: BTreeMap<SessionId, Vec<UserId>>,
    /// The links to the followers that have no room for new producers and retry keys.
    full_of_retries: Vec<SessionId>,
    /// The reports of the followers that may have less room than this node. A report outlives its link.
    reports: BTreeMap<Member, Report>,
    /// The follower whose room has rejected a message since its latest report.
    pub(crate) full_follower: Option<Member>,
    /// Links to followers.
    sessions: BTreeMap<SessionId, Session>,
    /// The leader's state about each follower. This state remains when the link to the follower closes.
    followers: Followers,
    /// The follower that is set aside, while no vbucket of this shard needs it.
    unawaited: Option<Member>,
    pace: Pace,
    /// The start of the current period of [`strain`]. `None` while no push waits for a link.
    strained_since: Option<Timestamp>,
    /// When the shard last checked whether the vbuckets that it leads need more offsets. A leader reserves offsets in
    /// the cluster state before it assigns them to messages.
    extended_at: Timestamp,
    /// The led vbuckets with copies that the steward may drop only after a release.
    releases: BTreeMap<VBucketId, recovery::Release>,
    pub(crate) reads: Reads,
    waits: stuck::Waits,
}

/// Replicates the vbuckets that a shard leads. Borrows only the necessary components of [`crate::Shard`].
pub(crate) struct Leader<'a> {
    pub(crate) now: Timestamp,
    pub(crate) config: &'a ShardConfig,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) feed: &'a Feed,
    pub(crate) retained: &'a Retained,
    pub(crate) logs: &'a mut Logs,
    pub(crate) leading: &'a mut Leading,
}

impl Leading {
    /// The open links to followers, ascending.
    pub(crate) fn session_ids(&self) -> Vec<SessionId> {
        self.sessions.keys().copied().collect()
    }

    /// Whether a link is open. Frames can still arrive on a link that the leader has closed.
    pub(crate) fn is_open(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    #[inline]
    pub(crate) fn has_links(&self) -> bool {
        !self.sessions.is_empty()
    }

    pub(crate) fn unacknowledged_bytes(&self, id: SessionId) -> usize {
        self.sessions.get(&id).map_or(0, Session::unacknowledged_bytes)
    }

    pub(crate) fn note_heard(&mut self, at: Timestamp, member: Member) {
        self.sessions.values_mut().filter(|session| session.member == member).for_each(|it| it.node_heard_at = at);
    }

    /// Whether a link is open, and its follower lacks messages or values.
    pub(crate) fn is_behind(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| !session.is_settled() || session.lacking().next().is_some())
    }

    /// The links whose window is full, and for which pushes wait.
    #[inline]
    pub(crate) fn full_links(&self) -> impl Iterator<Item = SessionId> {
        let full = self.sessions.iter().filter(|(_, session)| session.is_full());
        full.filter(|(_, session)| Some(session.member) != self.unawaited).map(|(id, _)| *id)
    }

    /// Whether a message of `push` would go over this open link at once.
    pub(crate) fn carries(&self, id: SessionId, push: &Push, vbuckets: VBucketCount) -> bool {
        let session = self.session(id);
        push.entries.iter().any(|entry| session.stage(vbuckets.vbucket_of(entry.token)).is_live())
    }

    /// Replaces the full shares of a follower, and forgets those of closed links.
    pub(crate) fn set_full_shares(&mut self, link: SessionId, ack: &Ack) {
        if ack.short_shares.is_empty() && self.full_shares.is_empty() {
            return;
        }
        let users: Vec<_> =
            ack.short_shares.iter().filter(|share| share.is_full).map(|share| UserId(share.user)).collect();
        self.full_shares.retain(|id, _| *id != link && self.sessions.contains_key(id));
        if !users.is_empty() {
            self.full_shares.insert(link, users);
        }
    }

    /// Replaces the report of a follower on its room for producers and retry keys.
    pub(crate) fn set_retry_room(&mut self, link: SessionId, is_lacking: bool) {
        self.full_of_retries.retain(|id| *id != link && self.sessions.contains_key(id));
        self.full_of_retries.extend(is_lacking.then_some(link));
    }

    #[inline]
    pub(crate) fn lacks_retry_room(&self) -> bool {
        self.full_of_retries.iter().any(|id| self.is_open(*id))
    }

    /// Whether a follower has no room for more producers and retry keys, and may have less room than this node.
    fn is_short_of_retry_room(&self, link: SessionId) -> bool {
        self.full_of_retries.contains(&link) && self.reports.contains_key(&self.session(link).member)
    }

    /// Whether a follower that gets the new messages of a vbucket has no room for new producers and retry keys.
    pub(crate) fn lacks_retry_room_for(&self, vbucket: VBucketId) -> bool {
        self.full_of_retries.iter().filter_map(|id| self.sessions.get(id)).any(|it| it.stage(vbucket).is_live())
    }

    pub(crate) fn has_full_follower(&self) -> bool {
        self.lacks_retry_room()
            || !self.full_shares.is_empty() && self.full_shares.keys().any(|id| self.is_open(*id))
            || self.full_follower.is_some_and(|full| self.sessions.values().any(|session| session.member == full))
    }

    /// A follower that gets the new messages of a vbucket, and at which a user's share is full.
    pub(crate) fn with_full_share(&self, user: UserId, vbucket: VBucketId) -> Option<Member> {
        let full = self.full_shares.iter().filter(|(_, users)| users.contains(&user));
        full.filter_map(|(id, _)| self.sessions.get(id)).find(|it| it.stage(vbucket).is_live()).map(|it| it.member)
    }

    /// Replaces the report of a follower's room.
    pub(crate) fn set_report(&mut self, link: SessionId, report: Report, cluster: &ClusterView) {
        let Some(member) = self.sessions.get(&link).map(|session| session.member) else { return };
        self.full_follower.take_if(|full| *full == member);
        // With the same values and no less memory, the follower is full no earlier than this node.
        if cluster.is_mirrored && report.follower.kept.max_bytes >= report.leader.kept.max_bytes {
            self.reports.remove(&member);
        } else {
            self.reports.insert(member, report);
        }
    }

    /// Forgets the rooms of the processes that follow no vbucket of this shard any more.
    pub(crate) fn forget_reports(&mut self, cluster: &ClusterView) {
        self.reports.retain(|member, _| cluster.wanted_sessions.contains(member));
    }

    /// The estimated rooms of the followers that may have less than this node, which has `own`.
    pub(crate) fn rooms(&self, own: Room) -> impl Iterator<Item = (Member, Room)> {
        self.reports.iter().map(move |(member, report)| (*member, report.estimate(&own)))
    }

    /// Whether a follower gets the new messages of a vbucket at once.
    pub(crate) fn is_live(&self, member: Member, vbucket: VBucketId) -> bool {
        self.sessions.values().any(|session| session.member == member && session.stage(vbucket).is_live())
    }

    /// A link that the caller knows to be open. Panics if the link is closed.
    fn session(&self, id: SessionId) -> &Session {
        self.sessions.get(&id).unwrap_or_else(|| unreachable!("{id:?} is closed"))
    }

    fn session_mut(&mut self, id: SessionId) -> &mut Session {
        self.sessions.get_mut(&id).unwrap_or_else(|| unreachable!("{id:?} is closed"))
    }

    /// Requests a round of ISR proposals at the next tick.
    pub(crate) fn request_round(&mut self) {
        self.followers.request_round();
    }

    /// Whether every follower is in sync and answers quickly, and no ISR proposal is due.
    pub(crate) fn is_calm(&self, now: Timestamp) -> bool {
        // A frame that is unacknowledged after one `TICK` may time out soon, so the shard must tick often.
        let is_calm = |session: &Session| {
            let is_answered = session.waits_since().is_none_or(|since| now.since(since) < TICK);
            session.is_synced_throughout() && !session.has_joiners && is_answered
        };
        self.followers.is_calm()
            && self.strained_since.is_none()
            && (!self.has_links() || self.sessions.values().all(is_calm))
    }

    /// Whether the leader has sent messages to a follower since the last tick.
    pub(crate) fn has_sent_messages(&self) -> bool {
        self.has_links() && self.sessions.values().any(|session| session.has_sent_messages)
    }

    /// Whether the followers have acknowledged all frames.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.sessions.values().all(|session| session.waits_since().is_none())
    }
}

impl Leader<'_> {
    /// Applies the members of a new cluster map. `barred` has the nodes that may not enter an ISR.
    pub(crate) fn handle_map(&mut self, barred: Vec<NodeId>) {
        self.leading.followers.handle_map(self.now, &self.cluster.members, barred);
    }

    /// Starts or stops the replication of a vbucket on the links to its followers.
    ///
    /// After an ISR change, the leader also asks each learner (a replica that is being added) again where its log ends.
    /// The learner may have been removed and added again, in versions of the cluster map that this shard never saw. It
    /// would then have dropped its log.
    pub(crate) fn restage(&mut self, id: VBucketId, former: &Assignment, assignment: &Assignment) {
        let leads = assignment.leader == Some(self.config.me) && assignment.is_held;
        let (epoch_changed, isr_changed) =
            (former.epoch != assignment.epoch, former.isr_version != assignment.isr_version);
        for session in self.leading.sessions.values_mut() {
            let is_wanted = leads && assignment.others.contains(&session.member.node);
            let stage = session.stage(id);
            if !is_wanted {
                session.set_stage(id, Stage::Absent);
            } else if stage == Stage::Absent
                || epoch_changed
                || isr_changed && assignment.learners.contains(&session.member.node)
            {
                session.set_stage(id, Stage::Asked);
            }
        }
    }

    /// Handles a newly opened link to a follower.
    pub(crate) fn handle_session_open(&mut self, now: Timestamp, id: SessionId, member: Member, out: &mut Outbox) {
        self.leading.followers.note_link(now, member);
        let mut session = Session::new(member, self.config.vbuckets, now, self.window_bytes_max());
        let led = self.cluster.led_with_copy_at(member);
        led.for_each(|vbucket| session.set_stage(vbucket, Stage::Asked));
        self.leading.sessions.insert(id, session);
        self.ask(id, out);
    }

    /// Handles the end of a link to a follower. `is_refused` is true when nothing listens at the follower's address any
    /// more.
    pub(crate) fn handle_session_closed(&mut self, id: SessionId, is_refused: bool) {
        let Some(session) = self.leading.sessions.remove(&id) else { return };
        if session.has_joiners {
            // This follower was about to join an ISR, so the high watermark may already wait for its acknowledgements.
            // None can arrive now. Review the ISRs at the next tick, so that commits stop waiting for this follower.
            self.leading.followers.request_round();
        }
        self.note_absent(session.member, is_refused);
    }

    /// Records that a follower's process is unreachable. `is_refused` is true when nothing listens at its address any
    /// more.
    pub(crate) fn note_absent(&mut self, member: Member, is_refused: bool) {
        self.leading.followers.note_absent(self.now, member, is_refused);
    }

    /// Asks a follower for its log end in each vbucket that is not yet replicated over this link.
    pub(crate) fn ask(&mut self, id: SessionId, out: &mut Outbox) {
        let session = self.leading.session(id);
        if session.is_settled() {
            return;
        }
        let asked = session
            .stages()
            .filter(|(vbucket, stage)| *stage == Stage::Asked && !self.is_spared(session.member, *vbucket))
            .filter(|(vbucket, _)| !self.has_surveyed(session.member, *vbucket));
        let epoch = |vbucket: VBucketId| self.replica(vbucket).map(|replica| replica.epoch().0).unwrap_or_default();
        let entry = |(vbucket, _): (VBucketId, Stage)| AttachVBucket {
            vbucket: u32::from(vbucket.0),
            epoch: epoch(vbucket),
            kept_bytes: self.retained.kept_bytes(vbucket) as u64,
        };
        let vbuckets: Vec<_> = asked.map(entry).collect();
        if !vbuckets.is_empty() {
            self.leading.session_mut(id).is_asked = true;
            let attach = Attach { map_version: self.cluster.version.0, vbuckets };
            out.to_followers.push((id, encode_to_follower(to_follower::Frame::Attach(attach)).into()));
        }
    }

    /// Records whether the follower's node has subscribers. Such a follower gets its commit notices without delay.
    pub(crate) fn handle_reading(&mut self, id: SessionId, is_read: bool, out: &mut Outbox) {
        if let Some(session) = self.leading.sessions.get_mut(&id) {
            session.is_read = is_read;
        }
        self.send_notices(out);
    }

    /// Handles the acknowledgement of all frames up to `ack.seq`. Returns whether a high watermark has advanced.
    pub(crate) fn handle_ack(&mut self, id: SessionId, ack: &Ack) -> Result<bool, PeerError> {
        let Some(session) = self.leading.sessions.get_mut(&id) else { return Ok(false) };
        let Ack { seq, received_bytes, .. } = *ack;
        if received_bytes > 0 {
            session.strain.note_report(self.now, received_bytes);
            if session.is_full() {
                self.config.memory.count_advance();
            }
        }
        let (member, replicas) = (session.member, &mut self.logs.replicas);
        let mut has_moved = false;
        let mut has_joiner = false;
        let is_sane = session.handle_ack(self.now, seq, |vbucket, end| {
            if let Some(replica) = replicas.at_mut(vbucket) {
                has_moved |= replica.handle_ack(member, end);
                has_joiner |= replica.leader().is_some_and(|leader| !leader.isr().members.contains(&member));
            }
        });
        session.has_joiners |= has_joiner;
        if !is_sane {
            return Err(PeerError::Malformed(format!("frame {seq} was never sent")));
        }
        Ok(has_moved)
    }

    /// Handles a follower's notice that it now ignores this leader's messages for some vbuckets. Most likely, the
    /// follower's cluster map already has a newer leader epoch for them. The leader stops sending these vbuckets. At
    /// the next tick, it asks again for the follower's log ends.
    pub(crate) fn handle_detached(&mut self, id: SessionId, detached: &Detached) -> Result<(), PeerError> {
        if detached.vbuckets.len() != detached.epochs.len() {
            return Err(PeerError::Lengths);
        }
        for (number, epoch) in detached.vbuckets.iter().zip(&detached.epochs) {
            let vbucket = vbucket_of(*number, self.config.vbuckets)?;
            let is_present = self.replica(vbucket).is_some_and(|replica| replica.epoch().0 == *epoch);
            if let Some(session) = self.leading.sessions.get_mut(&id).filter(|_| is_present)
                && session.stage(vbucket) != Stage::Absent
            {
                session.set_stage(vbucket, Stage::Asked);
            }
        }
        Ok(())
    }

    /// Sends a sealed block to the followers of its replica set. A follower that is still catching up in a vbucket gets
    /// the block without that vbucket's messages.
    pub(crate) fn send_block(&mut self, set: SetId, sealed: &mut Sealed, out: &mut Outbox) {
        self.leading.pace.note_block(&sealed.block);
        if self.leading.sessions.is_empty() || self.logs.writers.nodes(set).is_empty() {
            return;
        }
        let mut header = None;
        let nodes = self.logs.writers.nodes(set);
        sealed.sent = Vec::with_capacity(nodes.len());
        for (id, session) in &mut self.leading.sessions {
            if !nodes.contains(&session.member.node) {
                continue;
            }
            let is_live = |vbucket| session.stage(vbucket).is_live();
            if session.is_settled() || sealed.block.runs.iter().all(|run| is_live(run.vbucket)) {
                let block = &sealed.block;
                let header = header.get_or_insert_with(|| encode_header(block, &sealed.origins, &self.logs.replicas));
                let body = block.framed.slice(PREFIX_LEN..);
                let seq = session.send(self.now, body.len(), false, Ends::Runs(block.runs.clone()));
                sealed.sent.push((*id, seq));
                let head = session.notices.take_with(|committed| header.frame(seq, committed, body.len()));
                out.to_followers.push((*id, Frame { head, body }));
            } else if let Some(Part { block, numbers }) = part_of(&sealed.block, |vbucket, _| is_live(vbucket)) {
                let header = encode_header(&block, &origins_of(&sealed.origins, &numbers), &self.logs.replicas);
                let body = block.framed.slice(PREFIX_LEN..);
                let seq = session.send(self.now, body.len(), false, Ends::Runs(block.runs));
                let head = session.notices.take_with(|committed| header.frame(seq, committed, body.len()));
                out.to_followers.push((*id, Frame { head, body }));
            }
        }
    }

    /// Queues a commit notice for this block on each link to a follower.
    pub(crate) fn note_commit(&mut self, sealed: &Sealed) {
        for (id, session) in &mut self.leading.sessions {
            match sealed.sent.iter().find(|(sent, _)| sent == id) {
                Some((_, seq)) => {
                    session.notices.seqs.push(*seq);
                    // This notice commits only the messages in frame `seq`. If a vbucket's replication restarted after
                    // that frame, the follower may have received the same messages again in a later frame. To commit
                    // those too, also send the vbucket's high watermark.
                    let runs = sealed.block.runs.iter().filter(|run| session.stage(run.vbucket).is_newer_than(*seq));
                    let highs: Vec<_> = runs.map(|run| (run.vbucket, run.end())).collect();
                    session.notices.highs.extend(highs);
                }
                None => {
                    let live = sealed.block.runs.iter().filter(|run| session.stage(run.vbucket).is_live());
                    let highs: Vec<_> = live.map(|run| (run.vbucket, run.end())).collect();
                    session.notices.highs.extend(highs);
                }
            }
        }
    }

    /// Sends the queued commit notices to each follower that has subscribers. Other followers get their notices with
    /// the next block, or from [`Leader::send_late_notices`]. The delay saves those followers a wake-up.
    pub(crate) fn send_notices(&mut self, out: &mut Outbox) {
        for (id, session) in &mut self.leading.sessions {
            if session.is_read {
                send_notice(*id, session, out);
            }
            out.has_late_notices |= !session.notices.is_empty();
        }
    }

    /// Sends all waiting commit notices.
    pub(crate) fn send_late_notices(&mut self, out: &mut Outbox) {
        for (id, session) in &mut self.leading.sessions {
            send_notice(*id, session, out);
        }
    }

    /// Sends a frame without content. The follower has to acknowledge it, so the leader detects a silent follower.
    fn ping(&mut self, id: SessionId, out: &mut Outbox) {
        let now = self.now;
        let session = self.leading.session_mut(id);
        let seq = session.send(now, FRAME_OVERHEAD, false, Ends::Nothing);
        out.to_followers
            .push((id, encode_to_follower(to_follower::Frame::Ping(Ping { seq, ..Ping::default() })).into()));
    }

    fn replica(&self, vbucket: VBucketId) -> Option<&Replica> {
        self.logs.replicas.at(vbucket).as_ref()
    }
}

/// The replica of a vbucket that this shard stores or sends messages of.
///
/// # Panics
/// When there is none. The shard drops a replica only for a new map. That seals the open blocks first, and stops the
/// vbucket's replication on all links.
fn held(replicas: &VBucketMap<Option<Replica>>, vbucket: VBucketId) -> &Replica {
    replicas.at(vbucket).as_ref().unwrap_or_else(|| unreachable!("the leader has no replica of vbucket {vbucket}"))
}

fn send_notice(id: SessionId, session: &mut Session, out: &mut Outbox) {
    if let Some(committed) = session.notices.take() {
        out.to_followers.push((id, encode_to_follower(to_follower::Frame::Committed(committed)).into()));
    }
}

/// Encodes the replication header of a newly sealed block. Each message of such a block has the current epoch of its
/// vbucket.
fn encode_header(block: &Block, origins: &[Origin], replicas: &VBucketMap<Option<Replica>>) -> EncodedHeader {
    let replicated = |run: &Run| {
        let epoch = held(replicas, run.vbucket).epoch();
        ReplicatedRun { vbucket: run.vbucket, leader_epoch: epoch, epoch, first: run.first, count: run.count }
    };
    header_of(block, block.runs.iter().map(replicated).collect(), origins).encode()
}

fn header_of(block: &Block, runs: Vec<ReplicatedRun>, origins: &[Origin]) -> BlockHeader {
    let replicated = |&Origin { first, count, producer, sequence, .. }: &Origin| ReplicatedOrigin {
        first,
        count,
        producer,
        sequence,
    };
    BlockHeader {
        runs,
        origins: origins.iter().filter(|origin| origin.producer.0 != 0).map(replicated).collect(),
        has_system: block.has_system,
        has_retained: block.has_retained,
        has_ttl: block.has_ttl,
        is_committed: false,
        crc32: crc32fast::hash(block.encoded()),
    }
}
