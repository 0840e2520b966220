//! Brings a follower's logs up to date.
//!
//! In a *pass*, the leader reads the committed blocks in order, and sends the messages that the follower lacks. The
//! pass starts at the oldest block with such a message. One pass serves all lagging vbuckets, so the leader reads each
//! block only once.
//!
//! At the end of the pass, `finish` sends the uncommitted messages. From then on, the vbuckets are *live*: the follower
//! gets each new block. No message is missed at this switch, because the shard is single-threaded and stores no push
//! while `finish` runs. `finish` also sends the [producers](super::producers), so that the follower recognises
//! retries if it becomes the leader.
//!
//! If the follower lacks no committed message of a vbucket, that vbucket skips the pass, and becomes live at once.
//! After a leader change, this is true of nearly all vbuckets. Otherwise their commits would stall while a long pass
//! copies other vbuckets to the same node.
//!
//! Under heavy load, the leader may evict blocks before the pass reads them. Then the follower's log restarts at the
//! current start of the leader's log.

use broky_delivery::{Block, Feed};
use broky_proto::data_v1::{Hole, Ping, to_follower};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::replicate::{BlockHeader, ReplicatedRun, encode_to_follower};
use broky_proto::time::Timestamp;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::link::{CHUNK_BYTES_MAX, Ends, Pass, Session, Stage, Turn};
use broky_replication::{Attachment, Replica};
use rustc_hash::FxHashMap;

use super::pace::work_of;
use super::producers::SyncedChunk;
use super::{FRAME_OVERHEAD, Leader, header_of, held};
use crate::ids::SessionId;
use crate::logs::block::{PartBuilder, StoredMessage, add_origin, origins_of, stored_of};
use crate::logs::open_block::Origin;
use crate::outbox::{Frame, Outbox};

/// The bytes that the catch-up rate limit charges for skipping a block that the follower does not need. The cost is
/// low, because the leader checks only the block's offset ranges.
const SKIPPED: usize = 64;

/// The result of one step of a follower's catch-up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CatchUp {
    /// The next step can follow at once.
    Continues,
    /// The follower lacks nothing, or the link has reached a limit.
    Stops,
    /// The pass has sent all committed blocks. The caller must seal the open blocks, and call [`Leader::end_pass`].
    PassSent,
}

/// Messages that the leader collects for a follower, until it sends them in one frame.
#[derive(Default)]
struct Chunk {
    part: PartBuilder,
    is_committed: bool,
    runs: Vec<ReplicatedRun>,
    /// The index of each vbucket's newest entry in `runs`.
    run_of: FxHashMap<VBucketId, usize>,
    origins: Vec<Origin>,
}

impl Chunk {
    fn add(&mut self, stored: &StoredMessage<'_>, leader_epoch: Epoch) {
        self.part.add(stored);
        let (vbucket, epoch, first) = (stored.vbucket, stored.epoch, stored.offset);
        let (at, next) = (self.run_of.entry(vbucket).or_insert(self.runs.len()), self.runs.len());
        match self.runs.get_mut(*at) {
            Some(run) if run.epoch == epoch => run.count += 1,
            Some(_) | None => {
                *at = next;
                self.runs.push(ReplicatedRun { vbucket, leader_epoch, epoch, first, count: 1 });
            }
        }
    }
}

impl Leader<'_> {
    /// Does one step of a follower's catch-up: begins a pass, or sends a chunk.
    pub(crate) fn step_catch_up(&mut self, id: SessionId, out: &mut Outbox) -> CatchUp {
        let session = self.leading.session(id);
        let Some(bytes) = (!session.is_settled()).then(|| session.catch_up_room()).flatten() else {
            return CatchUp::Stops;
        };
        let Some(pass) = session.pass else {
            return if self.start_pass(id, out) { CatchUp::Continues } else { CatchUp::Stops };
        };
        if pass.at >= self.feed.tail() {
            return CatchUp::PassSent;
        }
        if session.allowance == 0 {
            return CatchUp::Stops;
        }
        self.send_chunk(id, pass, bytes, out);
        CatchUp::Continues
    }

    /// Ends the pass, and the catch-up of its vbuckets. Does nothing if sealing the open blocks has committed more
    /// blocks, because the pass must send those first.
    pub(crate) fn end_pass(&mut self, id: SessionId, out: &mut Outbox) {
        let session = self.leading.session_mut(id);
        if session.pass.take_if(|pass| pass.at >= self.feed.tail()).is_some() {
            self.finish(id, Turn::InPass, out);
        }
    }

    /// Whether a vbucket waits for a pass, although the follower already holds all its committed messages.
    pub(crate) fn has_current(&self, id: SessionId) -> bool {
        let session = self.leading.session(id);
        !session.is_settled() && session.stages().any(|stage| is_current(self.feed, stage))
    }

    /// Ends the catch-up of each vbucket in which the follower already holds all committed messages. From then on, the
    /// follower gets each new block of these vbuckets.
    ///
    /// The caller must seal the open blocks first. That can commit messages that the follower lacks, so this method
    /// checks the vbuckets again.
    pub(crate) fn finish_current(&mut self, id: SessionId, out: &mut Outbox) {
        let session = self.leading.session_mut(id);
        let current: Vec<_> = session.stages().filter(|stage| is_current(self.feed, *stage)).collect();
        for (vbucket, stage) in current {
            if let Stage::Behind { begun, next, .. } = stage {
                session.set_stage(vbucket, Stage::Behind { begun, next, turn: Turn::Now });
            }
        }
        self.finish(id, Turn::Now, out);
    }

    /// Begins a *pass*: the leader reads the committed blocks once, for all vbuckets in which the follower is behind.
    /// Returns false when there is no such vbucket.
    fn start_pass(&mut self, id: SessionId, out: &mut Outbox) -> bool {
        let session = self.leading.session(id);
        let behind: Vec<(VBucketId, Offset)> = session
            .stages()
            .filter_map(|(vbucket, stage)| match stage {
                Stage::Behind { next, .. } => Some((vbucket, next)),
                Stage::Absent | Stage::Asked | Stage::Live { .. } => None,
            })
            .collect();
        if behind.is_empty() {
            return false;
        }
        let restarts: Vec<(VBucketId, Attachment)> = behind
            .iter()
            .filter_map(|(vbucket, next)| {
                let start = held(&self.logs.replicas, *vbucket).log().start();
                (*next < start).then_some((*vbucket, Attachment::Restart { start }))
            })
            .collect();
        self.begin(id, &restarts, out);
        let feed = self.feed;
        let first = behind.iter().filter_map(|(vbucket, next)| feed.search_from(*vbucket, *next)).min();
        let at = first.map_or_else(|| feed.tail(), |first| feed.at_or_after(first));
        let session = self.leading.session_mut(id);
        for (vbucket, _) in behind {
            if let Stage::Behind { begun, next, .. } = session.stage(vbucket) {
                session.set_stage(vbucket, Stage::Behind { begun, next, turn: Turn::InPass });
            }
        }
        session.pass = Some(Pass { at });
        true
    }

    /// Sends the follower the next chunk of missing messages, with about `bytes` bytes.
    fn send_chunk(&mut self, id: SessionId, pass: Pass, bytes: usize, out: &mut Outbox) {
        let recent = self.feed.oldest_recent();
        if pass.at < recent && self.feed.at_or_after(pass.at) == recent {
            // The shard has evicted the next block to send, so start the catch-up again. If the follower lacks evicted
            // messages, `start_pass` restarts the follower's log at the leader's log start.
            self.leading.session_mut(id).pass = None;
            return;
        }
        let pass = Pass { at: self.feed.at_or_after(pass.at) };
        if self.feed.hole(pass.at).is_some() {
            return self.send_holes(id, pass, out);
        }
        let tail = self.feed.tail();
        let session = self.leading.session_mut(id);
        let mut chunk = Chunk { is_committed: true, ..Chunk::default() };
        let mut at = pass.at;
        let (mut looked, mut work) = (0, 0);
        while at < tail && chunk.part.len() < bytes && looked < 4 * CHUNK_BYTES_MAX && self.feed.hole(at).is_none() {
            if let Some(block) = self.feed.block(at) {
                let has_some = collect(session, Turn::InPass, &self.logs.replicas, block, &[], &mut chunk);
                work += if has_some { work_of(block) } else { SKIPPED };
                looked += if has_some { block.framed.len() } else { SKIPPED };
            }
            at = self.feed.at_or_after(at.next());
        }
        session.pass = Some(Pass { at });
        session.allowance = session.allowance.saturating_sub(work);
        send(session, id, self.now, chunk, out);
    }

    /// Sends the follower those of the next holes in the feed at which its logs end.
    fn send_holes(&mut self, id: SessionId, mut pass: Pass, out: &mut Outbox) {
        let session = self.leading.session_mut(id);
        let mut holes = Vec::new();
        let mut ends = Vec::new();
        while let Some((vbucket, hole)) = self.feed.hole(pass.at) {
            // A pass that rests on an evicted block begins again.
            pass.at = self.feed.at_or_after(pass.at.next());
            let Stage::Behind { begun, next, turn: turn @ Turn::InPass } = session.stage(vbucket) else { continue };
            let replica = held(&self.logs.replicas, vbucket);
            if next == hole.start && replica.log().holes().contains(&hole) {
                session.set_stage(vbucket, Stage::Behind { begun, next: hole.end, turn });
                holes.push(Hole { vbucket: vbucket.0.into(), epoch: replica.epoch().0, from: next.0, to: hole.end.0 });
                ends.push((vbucket, hole.end));
            }
        }
        session.pass = Some(pass);
        if !holes.is_empty() {
            let seq = session.send(self.now, FRAME_OVERHEAD * holes.len(), true, Ends::Offsets(ends));
            let ping = to_follower::Frame::Ping(Ping { seq, holes, ..Ping::default() });
            out.to_followers.push((id, encode_to_follower(ping).into()));
        }
    }

    /// Ends a follower's catch-up: sends the uncommitted messages and the deduplication state. From then on, the
    /// follower gets each new block.
    ///
    /// `turn` selects among the vbuckets that are [`Stage::Behind`]. `InPass` selects those whose committed messages
    /// the leader has just sent. `Now` selects those that lacked no committed message.
    fn finish(&mut self, id: SessionId, turn: Turn, out: &mut Outbox) {
        self.send_large_states(id, turn, out);
        let now = self.now;
        let session = self.leading.session_mut(id);
        for sealed in self.logs.pending.iter() {
            let mut chunk = Chunk::default();
            collect(session, turn, &self.logs.replicas, &sealed.block, &sealed.origins, &mut chunk);
            send(session, id, now, chunk, out);
        }
        let mut synced = SyncedChunk::default();
        let stages: Vec<(VBucketId, Stage)> = session.stages().collect();
        for (vbucket, stage) in stages {
            let Stage::Behind { begun, next, turn: of } = stage else { continue };
            if of != turn {
                continue;
            }
            let session = self.leading.session_mut(id);
            if next != held(&self.logs.replicas, vbucket).log().end() {
                // The follower still lacks messages, because the shard evicted them before it could send them. The next
                // pass restarts the follower's log at the leader's log start.
                session.set_stage(vbucket, Stage::Behind { begun, next, turn: Turn::Waits });
                continue;
            }
            session.set_stage(vbucket, Stage::Live { begun, synced: session.next_seq() });
            session.has_joiners = true;
            self.add_rest(id, vbucket, &mut synced);
            if synced.is_full() {
                synced.send(self.leading.session_mut(id), id, now, out);
            }
        }
        synced.send(self.leading.session_mut(id), id, now, out);
    }
}

/// Whether this vbucket waits for a pass, although the follower lacks none of its committed messages.
fn is_current(feed: &Feed, (vbucket, stage): (VBucketId, Stage)) -> bool {
    match stage {
        Stage::Behind { next, turn: Turn::Waits, .. } => {
            let log = feed.view(vbucket).log();
            next >= log.end() && next >= log.start()
        }
        Stage::Absent | Stage::Asked | Stage::Behind { .. } | Stage::Live { .. } => false,
    }
}

/// Copies the follower's missing messages from `block` into `chunk`. Considers only vbuckets that are
/// [`Stage::Behind`], and whose `turn` field equals `turn`. Returns whether the block had to be scanned.
///
/// `origins` names the producer of each message, so that the follower recognises retries if it becomes the leader. For
/// a committed block, `origins` may be empty: a follower that lacks this block is outside the ISR, and cannot be
/// elected. It gets the whole deduplication state before it joins the ISR.
fn collect(
    session: &mut Session,
    turn: Turn,
    replicas: &VBucketMap<Option<Replica>>,
    block: &Block,
    origins: &[Origin],
    chunk: &mut Chunk,
) -> bool {
    let lacks = |session: &Session, vbucket, end| matches!(session.stage(vbucket), Stage::Behind { next, turn: of, .. } if of == turn && next < end);
    if !block.runs.iter().any(|run| lacks(session, run.vbucket, run.end())) {
        return false;
    }
    for (number, stored) in (0..).zip(stored_of(block.encoded())) {
        let Stage::Behind { begun, next, turn: of } = session.stage(stored.vbucket) else { continue };
        if of != turn || stored.offset != next {
            continue;
        }
        let replica = held(replicas, stored.vbucket);
        // The feed may still have a discarded copy, with messages where the log has a hole.
        if replica.log().hole_from(next).is_some_and(|hole| hole.contains(&next)) {
            continue;
        }
        session.set_stage(stored.vbucket, Stage::Behind { begun, next: next.plus(1), turn });
        for origin in origins_of(origins, &[number]) {
            add_origin(&mut chunk.origins, Origin { first: chunk.part.messages(), ..origin });
        }
        chunk.add(&stored, replica.epoch());
    }
    true
}

fn send(session: &mut Session, id: SessionId, now: Timestamp, chunk: Chunk, out: &mut Outbox) {
    let Chunk { part, is_committed, runs, origins, .. } = chunk;
    let Some(block) = part.finish() else { return };
    let header = BlockHeader { is_committed, ..header_of(&block, runs, &origins) }.encode();
    let body = block.framed.slice(PREFIX_LEN..);
    let seq = session.send(now, body.len(), true, Ends::Runs(block.runs));
    out.to_followers.push((id, Frame { head: header.frame(seq, None, body.len()), body }));
}
