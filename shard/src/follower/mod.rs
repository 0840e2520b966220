//! The follower's side of replication: storing the blocks that leaders send.
//!
//! One link from a leader carries many vbuckets, and so can one frame. The follower acknowledges all received frames
//! together at the next [`Shard::flush`]. Messages become readable when the leader reports their commit.
//!
//! When a frame's messages do not start at the follower's log end, the follower closes the link. On the next link, both
//! sides compare their logs again.
//!
//! When the follower's cluster map already names a new leader for one vbucket, the link stays open. Closing it at each
//! planned leader change would delay all other vbuckets on the link. Instead the follower *detaches* that vbucket: it
//! ignores the vbucket's messages, and stores the rest of the frame. It reports this before it acknowledges the frame,
//! so the old leader does not count the ignored messages as replicated.

mod attach;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use broky_delivery::{Block, Run};
use broky_proto::data_v1::{Ack, Attach, Committed, Detached, Reading, Replicated, Synced, to_follower, to_leader};
use broky_proto::id::{Epoch, Member, Offset, ProducerId, Sequence, VBucketId};
use broky_proto::replicate::{PeerError, ReplicatedOrigin, ReplicatedRun, encode_to_leader, vbucket as vbucket_of};
use broky_proto::time::Timestamp;
use broky_proto::wire::{Fields, stored_messages};
use broky_replication::{Following, ProducerState, Replica, Role, SequenceRun};
use thiserror::Error;

use crate::commit::block::{Part, origins_of, part_of};
use crate::outbox::{Frame, InboundId, Outbox};
use crate::shard::Shard;
use crate::store::open_block::{Origin, Sealed};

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
}

/// The links from leaders.
#[derive(Debug, Default)]
pub(crate) struct FromLeaders {
    links: BTreeMap<InboundId, Inbound>,
    /// Whether a leader sent a frame since the last flush.
    pub(crate) is_turn_due: bool,
    /// Vbuckets whose retained values (the last `retain` message of each key) are incomplete at this follower. Its copy
    /// of the log starts after messages that the leader had already evicted. So the leader still has to send their
    /// retained values separately.
    pub(crate) lacks_values: BTreeSet<VBucketId>,
}

impl FromLeaders {
    /// Whether no leader has a link to this shard.
    pub(crate) fn is_unused(&self) -> bool {
        self.links.is_empty()
    }
}

impl Shard {
    /// Handles a newly opened link from a leader. Closes an older link from the same node.
    pub fn handle_inbound_open(&mut self, id: InboundId, leader: Member, out: &mut Outbox) {
        for (older, _) in self.from_leaders.links.extract_if(.., |_, link| link.leader.node == leader.node) {
            out.close_inbound.push((older, "replaced by a newer link".to_owned()));
        }
        let link = Inbound { leader, waiting: None, blocks: VecDeque::new(), taken: 0, acknowledged: 0 };
        self.from_leaders.links.insert(id, link);
        if self.upstreams.is_read() {
            out.to_leaders.push((id, reading(true)));
        }
    }

    /// Notifies the leaders when this node gets its first subscriber or loses its last one. Leaders need to know this,
    /// because they delay their commit notices while a follower has no subscribers.
    pub(crate) fn note_readers(&mut self, were_here: bool, out: &mut Outbox) {
        let is_read = self.upstreams.is_read();
        if is_read != were_here {
            out.to_leaders.extend(self.from_leaders.links.keys().map(|id| (*id, reading(is_read))));
        }
    }

    /// Handles the end of a link from a leader.
    pub fn handle_inbound_closed(&mut self, id: InboundId) {
        self.from_leaders.links.remove(&id);
    }

    /// Handles a frame from a leader. The next [`Shard::flush`] acknowledges it.
    ///
    /// # Errors
    /// [`InboundError`] gives the reason to close the link.
    pub fn handle_to_follower(
        &mut self,
        now: Timestamp,
        id: InboundId,
        frame: to_follower::Frame,
        out: &mut Outbox,
    ) -> Result<(), InboundError> {
        self.now = self.now.max(now);
        let leader = self.from_leaders.links.get(&id).ok_or(InboundError::Closed)?.leader;
        let seq = match frame {
            to_follower::Frame::Attach(attach) => {
                self.handle_attach(id, attach, out)?;
                None
            }
            to_follower::Frame::Begin(begin) => Some(self.handle_begin(id, begin, out)?),
            to_follower::Frame::Block(block) => Some(self.handle_block(id, leader, &block, out)?),
            to_follower::Frame::Synced(synced) => Some(self.handle_synced(leader, synced)?),
            to_follower::Frame::Committed(committed) => {
                self.handle_committed(id, leader, &committed)?;
                None
            }
            to_follower::Frame::Ping(ping) => {
                self.handle_values(leader, ping.values, out)?;
                Some(ping.seq)
            }
        };
        if let Some(seq) = seq
            && let Some(link) = self.from_leaders.links.get_mut(&id)
        {
            link.taken = link.taken.max(seq);
        }
        self.from_leaders.is_turn_due = true;
        Ok(())
    }

    /// Acknowledges the frames that arrived since the last flush.
    pub(crate) fn acknowledge(&mut self, out: &mut Outbox) {
        for (id, link) in &mut self.from_leaders.links {
            if link.taken > link.acknowledged {
                link.acknowledged = link.taken;
                let ack = to_leader::Frame::Ack(Ack { seq: link.taken });
                out.to_leaders.push((*id, encode_to_leader(ack).into()));
            }
        }
    }

    fn handle_block(
        &mut self,
        id: InboundId,
        leader: Member,
        block: &Replicated,
        out: &mut Outbox,
    ) -> Result<u64, InboundError> {
        block.check()?;
        if let Some(committed) = &block.committed {
            self.handle_committed(id, leader, committed)?;
        }
        let mut runs = block.runs(self.config.vbuckets)?;
        let origins: Vec<Origin> = block.origins()?.iter().map(origin).collect();
        let (arena, framed) = self.keep_copy(&block.messages, out);
        let messages = runs.iter().map(|run| run.count).fold(0_u32, u32::saturating_add);
        let whole = Block {
            framed,
            runs: merged(&runs),
            messages,
            has_system: block.has_system,
            has_retained: block.has_retained,
            has_ttl: block.has_ttl,
            arena,
        };
        let detached = self.detached_runs(leader, &runs);
        let (stored, origins) = if detached.vbuckets.is_empty() {
            (whole, origins)
        } else {
            let is_detached = |vbucket: VBucketId| detached.vbuckets.contains(&u32::from(vbucket.0));
            runs.retain(|run| !is_detached(run.vbucket));
            let part = part_of(&whole, |vbucket, _| !is_detached(vbucket));
            self.memory.arenas.note_gone(whole.arena);
            detach(id, detached, out);
            let Some(Part { block: kept, numbers }) = part else { return Ok(block.seq) };
            (kept, origins_of(&origins, &numbers))
        };
        if let Err(error) = self.accept(&runs) {
            self.memory.arenas.note_gone(stored.arena);
            return Err(error);
        }
        self.note_producers(&origins, &runs, &stored)?;
        if block.is_committed {
            for run in stored.runs.iter() {
                self.commit_to(leader, run.vbucket, run.end());
            }
        } else if let Some(link) = self.from_leaders.links.get_mut(&id) {
            link.blocks.push_back((block.seq, stored.runs.clone()));
        }
        for run in stored.runs.iter() {
            self.count_producers(run.vbucket);
        }
        self.stats.replicated_messages += u64::from(stored.messages);
        self.pending.push(Sealed {
            block: stored,
            entries: Vec::new(),
            origins,
            waiting: Vec::new(),
            sent: Vec::new(),
        });
        Ok(block.seq)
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
            let accepted = match self.replica_mut(run.vbucket) {
                Some(replica) => replica.accept(run.leader_epoch, run.first, u64::from(run.count), run.epoch),
                None => Err(not_attached),
            };
            if let Err(source) = accepted {
                for accepted in runs.iter().take(at).rev() {
                    if let Some(replica) = self.replica_mut(accepted.vbucket) {
                        replica.retract(accepted.first);
                    }
                }
                return Err(InboundError::Accept { vbucket: run.vbucket, source });
            }
        }
        Ok(())
    }

    /// Records which producers sent the messages. So this node recognises their retries if it becomes the leader.
    fn note_producers(
        &mut self,
        origins: &[Origin],
        runs: &[ReplicatedRun],
        stored: &Block,
    ) -> Result<(), InboundError> {
        if origins.is_empty() {
            return Ok(());
        }
        if let [run] = runs {
            for origin in origins {
                let offset = run.first.plus(u64::from(origin.first));
                let noted = SequenceRun { first: origin.sequence, count: u64::from(origin.count), offset };
                if let Some(replica) = self.replica_mut(run.vbucket) {
                    replica.note_producer(origin.producer, noted);
                }
            }
            return Ok(());
        }
        let places = places_of(stored);
        for origin in origins {
            let messages = places.get(origin.first as usize..).and_then(|rest| rest.get(..origin.count as usize));
            let messages = messages.ok_or(InboundError::Content)?;
            for (sequence, (vbucket, offset)) in (origin.sequence.0..).map(Sequence).zip(messages) {
                let noted = SequenceRun { first: sequence, count: 1, offset: *offset };
                if let Some(replica) = self.replica_mut(*vbucket) {
                    replica.note_producer(origin.producer, noted);
                }
            }
        }
        Ok(())
    }

    fn handle_synced(&mut self, leader: Member, synced: Synced) -> Result<u64, InboundError> {
        for entry in synced.vbuckets {
            let vbucket = vbucket_of(entry.vbucket, self.config.vbuckets)?;
            let states = entry.producers.into_iter().map(producer_state).collect::<Result<Vec<_>, _>>()?;
            if self.follows_in(vbucket, leader, Epoch(entry.epoch))
                && let Some(replica) = self.replica_mut(vbucket)
            {
                replica.restore_producers(states, entry.has_forgotten);
                replica.commit_to(Offset(entry.high_watermark));
            }
            self.count_producers(vbucket);
        }
        Ok(synced.seq)
    }

    /// Whether this node's replica of a vbucket accepts messages from this leader in this epoch.
    pub(crate) fn follows_in(&self, vbucket: VBucketId, leader: Member, epoch: Epoch) -> bool {
        let role = self.replica(vbucket).map(Replica::role);
        matches!(role, Some(Role::Follower(following)) if *following == Following { epoch, leader, is_attached: true })
    }

    fn handle_committed(&mut self, id: InboundId, leader: Member, news: &Committed) -> Result<(), InboundError> {
        for seq in &news.seqs {
            let Some(link) = self.from_leaders.links.get_mut(&id) else { return Err(InboundError::Closed) };
            let Some(at) = link.blocks.iter().position(|(known, _)| known == seq) else { continue };
            let Some((_, runs)) = link.blocks.remove(at) else { continue };
            for run in runs.iter() {
                self.commit_to(leader, run.vbucket, run.end());
            }
        }
        if news.vbuckets.len() != news.high_watermarks.len() {
            return Err(PeerError::Lengths.into());
        }
        for (number, high) in news.vbuckets.iter().zip(&news.high_watermarks) {
            let vbucket = vbucket_of(*number, self.config.vbuckets)?;
            self.commit_to(leader, vbucket, Offset(*high));
            self.pending.note_uneven();
        }
        if !news.vbuckets.is_empty() {
            self.forget_committed(id);
        }
        Ok(())
    }

    /// Removes committed blocks from the front of the link's `blocks`.
    ///
    /// A leader reports a commit either by the block's frame number, or by high watermarks. In the first case,
    /// `handle_committed` removes the block itself. This function handles the second case.
    fn forget_committed(&mut self, id: InboundId) {
        let Some(link) = self.from_leaders.links.get_mut(&id) else { return };
        let replicas = &self.replicas;
        let is_committed = |run: &Run| {
            let replica = replicas.get(run.vbucket).and_then(Option::as_ref);
            replica.is_none_or(|replica| replica.log().high_watermark() >= run.end())
        };
        while link.blocks.front().is_some_and(|(_, runs)| runs.iter().all(is_committed)) {
            link.blocks.pop_front();
        }
    }

    fn commit_to(&mut self, leader: Member, vbucket: VBucketId, to: Offset) {
        if let Some(replica) = self.replica_mut(vbucket)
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
fn detach(id: InboundId, detached: Detached, out: &mut Outbox) {
    if !detached.vbuckets.is_empty() {
        out.to_leaders.push((id, encode_to_leader(to_leader::Frame::Detached(detached)).into()));
    }
}

/// Whether a replica follows this leader, and the leader has told it at which offset to continue. Until then, the
/// replica ignores the leader's frames.
fn is_following(role: &Role, leader: Member) -> bool {
    matches!(role, Role::Follower(following) if following.leader == leader && following.is_attached)
}

fn origin(origin: &ReplicatedOrigin) -> Origin {
    let ReplicatedOrigin { first, count, producer, sequence } = *origin;
    Origin { first, index: first, count, producer, sequence, reply: None }
}

/// Merges the offset ranges of the same vbucket: for example, `0..3` and `3..5` become `0..5`. The search for a range
/// to extend looks back only 16 entries. So the result may still have several ranges of one vbucket.
fn merged(runs: &[ReplicatedRun]) -> Arc<[Run]> {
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

/// Scans a block, and returns vbucket and offset of each message.
fn places_of(block: &Block) -> Vec<(VBucketId, Offset)> {
    let fields = stored_messages(block.encoded()).flatten().filter_map(|(_, message)| Fields::scan(message).ok());
    fields
        .filter_map(|fields| Some((u16::try_from(fields.vbucket).map(VBucketId).ok()?, Offset(fields.offset))))
        .collect()
}

fn producer_state(known: broky_proto::data_v1::ProducerState) -> Result<ProducerState, PeerError> {
    if [known.run_counts.len(), known.run_offsets.len()] != [known.run_firsts.len(); 2] {
        return Err(PeerError::Lengths);
    }
    let runs = known.run_firsts.iter().zip(&known.run_counts).zip(&known.run_offsets);
    let run = |((first, count), offset): ((&u64, &u64), &u64)| SequenceRun {
        first: Sequence(*first),
        count: *count,
        offset: Offset(*offset),
    };
    Ok(ProducerState {
        id: ProducerId(known.id),
        last: Sequence(known.last),
        runs: runs.map(run).collect(),
        has_dropped: known.has_dropped,
        used: Offset(known.used),
    })
}
