//! The follower's side of replication: storing the blocks that leaders send.
//!
//! One link from a leader carries many vbuckets, and so can one frame. The follower acknowledges all received frames
//! together at the next [`crate::Shard::flush`]. Messages become readable when the leader reports their commit.
//!
//! When a frame's messages do not start at the follower's log end, the follower closes the link. On the next link, both
//! sides compare their logs again.
//!
//! When the follower's cluster map already names a new leader for one vbucket, the link stays open. Closing it at each
//! planned leader change would delay all other vbuckets on the link. Instead the follower *detaches* that vbucket: it
//! ignores the vbucket's messages, and stores the rest of the frame. It reports this before it acknowledges the frame,
//! so the old leader does not count the ignored messages as replicated.

mod arrivals;
mod attach;
mod check;
mod fit;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_delivery::{ArenaId, Block, Retained, Run};
use broky_proto::data_v1::{Ack, Attach, Committed, Detached, Reading, Synced, to_leader};
use broky_proto::id::{Epoch, Member, Offset, VBucketCount, VBucketId};
use broky_proto::replicate::{
    BlockHeader, PeerError, ReplicatedBlock, ReplicatedRun, encode_to_leader, vbucket as vbucket_of,
};
use broky_proto::time::Timestamp;
use broky_proto::wire::{stored_messages, stored_position};
use broky_replication::{Following, Replica, Role, SequenceRun};
use bytes::Bytes;
use thiserror::Error;

pub use self::arrivals::Arrivals;
pub(crate) use self::attach::Attached;
use self::check::Header;
pub(crate) use self::check::check_vbuckets;
use self::fit::Promises;
use crate::cluster_view::ClusterView;
use crate::config::ShardConfig;
use crate::ids::InboundId;
use crate::logs::Logs;
use crate::logs::block::{Part, origins_of, part_of};
use crate::logs::open_block::{Origin, Sealed};
use crate::logs::producers::decode_part;
use crate::memory::arena::Arenas;
use crate::memory::producers::ProducerCounts;
use crate::outbox::{Frame, Outbox};
use crate::room::Room;
use crate::shares::{short_shares, surplus_of};
use crate::stats::ShardStats;

/// A follower reports its room for each frame with values and each ping. For other frames, it reports at most this often.
const ROOM_PERIOD: Duration = Duration::from_millis(100);

/// Why the follower closes a link from a leader. The follower keeps the messages that it has already stored, and the
/// leader opens another link.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum InboundError {
    /// The frame breaks the protocol.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The follower cannot append the messages, for example because they do not start at the end of its log.
    #[error("vbucket {vbucket}: {source}")]
    Accept {
        /// The vbucket of the rejected messages.
        vbucket: VBucketId,
        /// Why the replica rejected the messages.
        source: broky_replication::AcceptError,
    },
    /// The leader told the follower to continue its log at an offset below the follower's high watermark. That would
    /// discard committed messages.
    #[error("vbucket {vbucket}: {source}")]
    Attach {
        /// The vbucket for which the leader chose the offset.
        vbucket: VBucketId,
        /// Why the replica cannot continue at the offset that the leader chose.
        source: broky_replication::AttachError,
    },
    /// The frame's header does not match its messages.
    #[error("the block's messages are not those announced")]
    Content,
    /// The link is unknown or closed.
    #[error("the link is closed")]
    Closed,
}

/// One link on which a leader sends blocks to this node.
#[derive(Debug)]
struct Inbound {
    leader: Member,
    /// The leader's request for this node's log end offsets. The request waits here until this node has the map version
    /// that the request names.
    waiting: Option<Attach>,
    /// Received blocks that are not yet known to be committed, each with the number of its frame.
    blocks: VecDeque<(u64, Arc<[Run]>)>,
    taken: u64,
    acknowledged: u64,
    /// The `received_bytes` of the next acknowledgement. With `Some`, that one is due even without a new frame.
    report: Option<u64>,
    /// Whether the next acknowledgement reports the node's room.
    is_room_due: bool,
    /// From this time on, any frame makes that report due.
    room_at: Timestamp,
}

/// The links from leaders.
#[derive(Debug, Default)]
pub(crate) struct FromLeaders {
    links: BTreeMap<InboundId, Inbound>,
    /// Whether a leader sent a frame since the last flush.
    is_turn_due: bool,
    promises: Promises,
}

/// Stores the vbuckets that a shard follows. Borrows only the necessary components of [`crate::Shard`].
pub(crate) struct Follower<'a> {
    pub(crate) vbuckets: VBucketCount,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) logs: &'a mut Logs,
    pub(crate) config: &'a ShardConfig,
    pub(crate) retained: &'a Retained,
    pub(crate) group_heap_bytes: usize,
    pub(crate) arenas: &'a mut Arenas,
    pub(crate) producers: &'a mut ProducerCounts,
    pub(crate) from_leaders: &'a mut FromLeaders,
    pub(crate) stats: &'a mut ShardStats,
}

impl FromLeaders {
    /// The leader at the other end of a link.
    pub(crate) fn leader_of(&self, id: InboundId) -> Result<Member, InboundError> {
        self.links.get(&id).map(|link| link.leader).ok_or(InboundError::Closed)
    }

    /// The link of the frame that the follower handles. Panics if [`FromLeaders::leader_of`] did not find this link.
    fn link_mut(&mut self, id: InboundId) -> &mut Inbound {
        self.links.get_mut(&id).unwrap_or_else(|| unreachable!("{id:?} is closed"))
    }

    /// Whether a leader sent a frame since the last flush.
    pub(crate) fn is_turn_due(&self) -> bool {
        self.is_turn_due
    }

    /// Makes the next flush report the node's received bytes on a link, unless the link is closed.
    pub(crate) fn report(&mut self, id: InboundId, received_bytes: u64) {
        if let Some(link) = self.links.get_mut(&id) {
            link.report = Some(received_bytes);
            self.is_turn_due = true;
        }
    }
}

impl Follower<'_> {
    /// Handles a newly opened link from a leader. Closes an older link from the same node.
    /// `is_read` is true when this node has subscribers.
    pub(crate) fn handle_inbound_open(&mut self, id: InboundId, leader: Member, is_read: bool, out: &mut Outbox) {
        for (older, _) in self.from_leaders.links.extract_if(.., |_, link| link.leader.node == leader.node) {
            out.close_inbound.push((older, "replaced by a newer link".to_owned()));
        }
        let link = Inbound {
            leader,
            waiting: None,
            blocks: VecDeque::new(),
            taken: 0,
            acknowledged: 0,
            report: None,
            is_room_due: true,
            room_at: Timestamp::default(),
        };
        self.from_leaders.links.insert(id, link);
        if is_read {
            out.to_leaders.push((id, reading(true)));
        }
    }

    /// Reports to all leaders whether this node has subscribers.
    pub(crate) fn send_reading(&self, is_read: bool, out: &mut Outbox) {
        out.to_leaders.extend(self.from_leaders.links.keys().map(|id| (*id, reading(is_read))));
    }

    /// Handles the end of a link from a leader.
    pub(crate) fn handle_inbound_closed(&mut self, id: InboundId) {
        self.from_leaders.links.remove(&id);
    }

    /// Records that a frame was handled, so that the next flush acknowledges it. `seq` is `None` for a frame without a
    /// number.
    pub(crate) fn note_frame(&mut self, now: Timestamp, id: InboundId, seq: Option<u64>) {
        if let Some(seq) = seq {
            let link = self.from_leaders.link_mut(id);
            link.taken = link.taken.max(seq);
            if link.room_at <= now {
                link.is_room_due = true;
                link.room_at = now.plus(ROOM_PERIOD);
            }
        }
        self.from_leaders.is_turn_due = true;
    }

    /// Acknowledges the frames that arrived since the last flush.
    pub(crate) fn acknowledge(&mut self, out: &mut Outbox) {
        self.follow_values();
        for (id, link) in &mut self.from_leaders.links {
            if link.taken > link.acknowledged || link.report.is_some() {
                link.acknowledged = link.taken;
                let received_bytes = link.report.take().unwrap_or(0);
                let room = || Room::of(self.config, self.retained, self.group_heap_bytes).encode(self.config);
                let ack = to_leader::Frame::Ack(Ack {
                    seq: link.taken,
                    received_bytes,
                    map_version: self.cluster.version.0,
                    surplus: surplus_of(self.retained.evictable().common()),
                    short_shares: short_shares(self.retained.evictable()),
                    room: std::mem::take(&mut link.is_room_due).then(room),
                });
                out.to_leaders.push((*id, encode_to_leader(ack).into()));
            }
        }
        self.from_leaders.is_turn_due = false;
    }

    /// Checks the header of a block, and applies the commit notices in that header.
    pub(crate) fn handle_header(
        &mut self,
        id: InboundId,
        leader: Member,
        block: &ReplicatedBlock,
    ) -> Result<Header, InboundError> {
        let header = Header::of(block, self.vbuckets)?;
        if let Some(committed) = &block.committed {
            self.handle_committed(id, leader, committed)?;
        }
        Ok(header)
    }

    /// Appends a block to the logs of its vbuckets. `framed` is this shard's copy of the messages, and lies in `arena`.
    pub(crate) fn store_block(
        &mut self,
        id: InboundId,
        leader: Member,
        ReplicatedBlock { seq, header, .. }: ReplicatedBlock,
        Header { origins, messages }: Header,
        (arena, framed): (ArenaId, Bytes),
        out: &mut Outbox,
    ) -> Result<u64, InboundError> {
        let BlockHeader { mut runs, has_system, has_retained, has_ttl, is_committed, .. } = header;
        let whole = Block { framed, runs: merged(&runs), messages, has_system, has_retained, has_ttl, arena };
        let detached = self.detached_runs(leader, &runs);
        let (stored, origins) = if detached.vbuckets.is_empty() {
            (whole, origins)
        } else {
            let is_detached = |vbucket: VBucketId| detached.vbuckets.contains(&u32::from(vbucket.0));
            runs.retain(|run| !is_detached(run.vbucket));
            let part = part_of(&whole, |vbucket, _| !is_detached(vbucket));
            self.arenas.note_gone(whole.arena);
            detach(id, detached, out);
            let Some(Part { block: kept, numbers }) = part else { return Ok(seq) };
            (kept, origins_of(&origins, &numbers))
        };
        if let Err(error) = self.accept(&runs) {
            self.arenas.note_gone(stored.arena);
            return Err(error);
        }
        self.note_producers(&origins, &runs, &stored);
        if is_committed {
            for run in stored.runs.iter() {
                self.commit_to(leader, run.vbucket, run.end());
            }
        } else {
            self.from_leaders.link_mut(id).blocks.push_back((seq, stored.runs.clone()));
        }
        for run in stored.runs.iter() {
            self.producers.count(self.logs, run.vbucket);
        }
        self.stats.replicated_messages += u64::from(stored.messages);
        self.logs.pending.push(Sealed::new(stored, origins));
        Ok(seq)
    }

    /// Lists the vbuckets in `runs` for which this node does not follow `leader` in the given epoch. The follower
    /// *detaches* these vbuckets: it ignores their messages, and stores the rest of the frame.
    fn detached_runs(&self, leader: Member, runs: &[ReplicatedRun]) -> Detached {
        let mut detached = Detached::default();
        for run in runs {
            let follows = self.follows_in(run.vbucket, leader, run.leader_epoch);
            let vbucket = u32::from(run.vbucket.0);
            if !follows && !detached.vbuckets.contains(&vbucket) {
                detached.vbuckets.push(vbucket);
                detached.epochs.push(run.leader_epoch.0);
            }
        }
        detached
    }

    /// Appends the messages of a block to the logs of their vbuckets. If one log rejects its messages, no log changes.
    fn accept(&mut self, runs: &[ReplicatedRun]) -> Result<(), InboundError> {
        for (at, run) in runs.iter().enumerate() {
            let not_attached = broky_replication::AcceptError::NotAttached { asked: run.leader_epoch };
            let accepted = match self.logs.replica_mut(run.vbucket) {
                Some(replica) => replica.accept(run.leader_epoch, run.first, u64::from(run.count), run.epoch),
                None => Err(not_attached),
            };
            if let Err(source) = accepted {
                for accepted in runs.iter().take(at).rev() {
                    if let Some(replica) = self.logs.replica_mut(accepted.vbucket) {
                        replica.retract(accepted.first);
                    }
                }
                return Err(InboundError::Accept { vbucket: run.vbucket, source });
            }
        }
        Ok(())
    }

    /// Records which producers sent the messages. So this node recognises their retries if it becomes the leader.
    fn note_producers(&mut self, origins: &[Origin], runs: &[ReplicatedRun], stored: &Block) {
        if origins.is_empty() {
            return;
        }
        if let [run] = runs {
            for origin in origins {
                let offset = run.first.plus(u64::from(origin.first));
                let noted = SequenceRun { first: origin.sequence, count: u64::from(origin.count), offset };
                if let Some(replica) = self.logs.replica_mut(run.vbucket) {
                    replica.note_producer(origin.producer, noted);
                }
            }
            return;
        }
        let offsets = offsets_of(stored);
        for origin in origins {
            let messages = offsets.iter().skip(origin.first as usize).take(origin.count as usize);
            for (number, (vbucket, offset)) in (0..).zip(messages) {
                let noted = SequenceRun { first: origin.sequence.plus(number), count: 1, offset: *offset };
                if let Some(replica) = self.logs.replica_mut(*vbucket) {
                    replica.note_producer(origin.producer, noted);
                }
            }
        }
    }

    /// Adds the deduplication state that the leader sends at the end of a catch-up.
    pub(crate) fn handle_synced(&mut self, id: InboundId, leader: Member, synced: Synced) -> Result<u64, InboundError> {
        self.from_leaders.link_mut(id).is_room_due = true;
        let mut checked = Vec::with_capacity(synced.vbuckets.len());
        for entry in synced.vbuckets {
            checked.push((vbucket_of(entry.vbucket, self.vbuckets)?, decode_part(&entry)?, entry));
        }
        for (vbucket, part, entry) in checked {
            if self.follows_in(vbucket, leader, Epoch(entry.epoch))
                && let Some(replica) = self.logs.replica_mut(vbucket)
            {
                replica.dedup_mut().merge(part);
                replica.commit_to(Offset(entry.high_watermark));
                if !entry.is_partial {
                    replica.dedup_mut().note_synced();
                    replica.note_synced(Epoch(entry.epoch));
                }
            }
            self.producers.count(self.logs, vbucket);
        }
        Ok(synced.seq)
    }

    /// Whether this node's replica of a vbucket accepts messages from this leader in this epoch.
    pub(crate) fn follows_in(&self, vbucket: VBucketId, leader: Member, epoch: Epoch) -> bool {
        let role = self.logs.replica(vbucket).map(Replica::role);
        matches!(role, Some(Role::Follower(following)) if *following == Following { epoch, leader, is_attached: true })
    }

    /// Advances the high watermarks past the messages that the leader reports as committed.
    pub(crate) fn handle_committed(
        &mut self,
        id: InboundId,
        leader: Member,
        notice: &Committed,
    ) -> Result<(), InboundError> {
        if notice.vbuckets.len() != notice.high_watermarks.len() {
            return Err(PeerError::Lengths.into());
        }
        check_vbuckets(notice.vbuckets.iter().copied(), self.vbuckets)?;
        for seq in &notice.seqs {
            let link = self.from_leaders.link_mut(id);
            let at = link.blocks.iter().position(|(known, _)| known == seq);
            let Some((_, runs)) = at.and_then(|at| link.blocks.remove(at)) else { continue };
            for run in runs.iter() {
                self.commit_to(leader, run.vbucket, run.end());
            }
        }
        for (number, high) in notice.vbuckets.iter().zip(&notice.high_watermarks) {
            let vbucket = vbucket_of(*number, self.vbuckets)?;
            self.commit_to(leader, vbucket, Offset(*high));
            self.logs.pending.note_uneven();
        }
        if !notice.vbuckets.is_empty() {
            self.forget_committed(id);
        }
        Ok(())
    }

    /// Removes committed blocks from the front of the link's `blocks`.
    ///
    /// A leader reports a commit either by the block's frame number, or by high watermarks. In the first case,
    /// `handle_committed` removes the block itself. This function handles the second case.
    fn forget_committed(&mut self, id: InboundId) {
        let link = self.from_leaders.link_mut(id);
        let replicas = &self.logs.replicas;
        let is_committed = |run: &Run| {
            let replica = replicas.get(run.vbucket).and_then(Option::as_ref);
            replica.is_none_or(|replica| replica.log().high_watermark() >= run.end())
        };
        while link.blocks.front().is_some_and(|(_, runs)| runs.iter().all(is_committed)) {
            link.blocks.pop_front();
        }
    }

    fn commit_to(&mut self, leader: Member, vbucket: VBucketId, to: Offset) {
        if let Some(replica) = self.logs.replica_mut(vbucket)
            && is_following(replica.role(), leader)
        {
            replica.commit_to(to);
        }
    }
}

fn reading(is_read: bool) -> Frame {
    encode_to_leader(to_leader::Frame::Reading(Reading { is_read })).into()
}

/// Reports to the leader the vbuckets whose messages this follower ignores. Call this before the follower acknowledges
/// the frame. Otherwise the leader would count the ignored messages as replicated.
pub(crate) fn detach(id: InboundId, detached: Detached, out: &mut Outbox) {
    if !detached.vbuckets.is_empty() {
        out.to_leaders.push((id, encode_to_leader(to_leader::Frame::Detached(detached)).into()));
    }
}

/// Whether a replica follows this leader, and the leader has told it at which offset to continue. Until then, the
/// replica ignores the leader's frames.
fn is_following(role: &Role, leader: Member) -> bool {
    matches!(role, Role::Follower(following) if following.leader == leader && following.is_attached)
}

/// Merges the offset ranges of the same vbucket: for example, `0..3` and `3..5` become `0..5`. The search for a range
/// to extend looks back only 16 entries. So the result may still have several ranges of one vbucket.
fn merged(runs: &[ReplicatedRun]) -> Arc<[Run]> {
    if let &[ReplicatedRun { vbucket, count, first, .. }] = runs {
        return [Run { vbucket, count, first }].into();
    }
    let mut merged: Vec<Run> = Vec::with_capacity(runs.len());
    for run in runs {
        let known = merged.iter_mut().rev().take(16).find(|known| known.vbucket == run.vbucket);
        match known {
            Some(known) => known.count += run.count,
            None => merged.push(Run { vbucket: run.vbucket, count: run.count, first: run.first }),
        }
    }
    merged.into()
}

/// The vbucket and the offset of each message of a block.
fn offsets_of(block: &Block) -> Vec<(VBucketId, Offset)> {
    let mut offsets = Vec::with_capacity(block.encoded().len().min(block.messages as usize));
    offsets.extend(stored_messages(block.encoded()).flatten().filter_map(|(_, message)| stored_position(message)));
    offsets
}
