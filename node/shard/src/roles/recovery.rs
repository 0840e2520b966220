//! Continues a vbucket from its best copy, after the cluster map has begun a new lineage.
//!
//! The map cannot know what the surviving processes and the saved files hold. So it elects any living replica, and
//! treats all of them as empty. But each replica keeps its copy, and is *closed* until that copy reaches into the new
//! lineage, and has the messages that follow the hole. No reader sees a closed replica.
//!
//! A closed leader asks all other replicas for their copies, and hands the lead to the best one
//! (`leader/recovery.rs`). That replica *opens* the lineage:
//!
//! - Its committed messages and its values stay at their offsets.
//! - A *hole* follows, up to the first offset of the lineage. Readers get it as a gap.
//! - Its uncommitted messages follow the hole, at new offsets. They may be acknowledged, so they must stay. But a lost
//!   leader may have committed other messages at their old offsets.
//!
//! **Invariant:** a lineage commits nothing while its ISR has a closed member that lacks older messages. So an elected
//! replica that is still closed may start the recovery again.

use broky_delivery::{Block, Run};
use broky_proto::data_v1::Hole;
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Epoch, Lineage, NodeId, Offset, VBucketId};
use broky_proto::replicate::PeerError;
use broky_proto::wire::{append_moved, stored_messages};
use broky_replication::Replica;
use bytes::BytesMut;

use super::Roles;
use crate::logs::block::{Part, origins_of, part_of};
use crate::logs::open_block::{Origin, Sealed};
use crate::outbox::Outbox;

/// A vbucket that this shard leads, but has not opened yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovery {
    /// The vbucket.
    pub vbucket: VBucketId,
    /// The nodes that have not reported their copies. Empty while the lead moves to a better copy.
    pub awaited: Vec<NodeId>,
}

/// The copy with which this shard has opened a lineage. Later messages may be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The vbucket.
    pub vbucket: VBucketId,
    /// The new lineage.
    pub lineage: Lineage,
    /// The lineage of the copy, before the recovery.
    pub former: Lineage,
    /// False when no replica had a copy. The copy of a vbucket without messages counts as one.
    pub has_copy: bool,
    /// The offset after the copy's last message, before the recovery.
    pub end: Offset,
    /// The number of messages in the copy's log.
    pub messages: u64,
    /// The number of its retained values, with the records of groups and of MQTT.
    pub values: usize,
}

impl Roles<'_> {
    /// Commits the messages that any surveyed copy knows as committed. The caller must deliver them before [`Roles::open`].
    pub(crate) fn commit_surveyed(&mut self, vbucket: VBucketId) {
        self.held_mut(vbucket).commit_surveyed();
        self.logs.pending.note_uneven();
    }

    /// Opens the lineage of the map with this shard's copy.
    pub(crate) fn open(&mut self, vbucket: VBucketId) -> Recovered {
        let assignment = self.cluster.assignment(vbucket);
        let lineage = assignment.lineage;
        let epoch = assignment.epoch;
        let base = self.cluster.base_of(lineage);
        let log = self.held_mut(vbucket).log().clone();
        let values = self.delivery.retained().from(vbucket, Offset::ZERO).count();
        let summary = self.held_mut(vbucket).summary();
        let has_copy = summary.synced > Epoch::default() || summary.epochs.latest().is_some();
        let recovered = Recovered {
            vbucket,
            lineage,
            former: log.lineage(),
            has_copy,
            end: log.end(),
            messages: log.messages(),
            values,
        };
        self.held_mut(vbucket).open(lineage, base);
        self.delivery.continue_in(vbucket, lineage, base);
        if log.high_watermark() < base {
            self.delivery.add_hole(vbucket, base);
            self.move_uncommitted(vbucket, log.high_watermark(), (epoch, base));
        }
        self.logs.stop_awaiting_values(vbucket);
        recovered
    }

    /// Gives the pending messages of a vbucket, which begin at `from`, the offsets from `to` on.
    fn move_uncommitted(&mut self, vbucket: VBucketId, from: Offset, (epoch, to): (Epoch, Offset)) {
        let moved = |sealed: &mut Sealed| {
            let Part { block, numbers } = part_of(&sealed.block, |of, _| of == vbucket)?;
            let first = to.plus(block.runs.first()?.first.since(from));
            let block = moved_block(block, vbucket, (epoch, first));
            let unanswered = |origin| Origin { reply: None, ..origin };
            let origins = origins_of(&sealed.origins, &numbers).into_iter().map(unanswered).collect();
            Some(Sealed::new(block, origins))
        };
        let moved: Vec<Sealed> = self.logs.pending.holding(vbucket).filter_map(moved).collect();
        self.purge(vbucket, from);
        moved.into_iter().for_each(|sealed| self.logs.pending.push(sealed));
        self.logs.pending.note_uneven();
    }

    /// Commits the messages before a hole that the leader has sent. The caller must deliver them before [`Roles::add_hole`].
    pub(crate) fn commit_to_hole(&mut self, vbucket: VBucketId, hole: &Hole) -> Result<(), PeerError> {
        let replica = self.held_mut(vbucket);
        if replica.log().end() != Offset(hole.from) || hole.to <= hole.from {
            return Err(PeerError::Malformed(format!("the hole does not continue vbucket {vbucket}")));
        }
        if replica.commit_to(Offset(hole.from)) {
            self.logs.pending.note_uneven();
        }
        Ok(())
    }

    pub(crate) fn add_hole(&mut self, vbucket: VBucketId, hole: &Hole) {
        self.held_mut(vbucket).add_hole(Offset(hole.to));
        self.delivery.add_hole(vbucket, Offset(hole.to));
    }

    /// Replaces this shard's copy of a vbucket by an empty log that starts at `start`. The replica keeps its role.
    pub(crate) fn replace_copy(&mut self, vbucket: VBucketId, lineage: Lineage, start: Offset, out: &mut Outbox) {
        let epoch = self.cluster.assignment(vbucket).epoch;
        self.purge(vbucket, Offset::ZERO);
        self.drop_values(vbucket, out);
        self.delivery.set_view(vbucket, (lineage, epoch), start, &mut out.woken_parts);
        self.delivery.continue_in(vbucket, lineage, self.cluster.base_of(lineage));
        self.memory.producers.count(self.logs, vbucket);
        self.logs.await_values(vbucket);
    }

    /// The closed vbuckets whose replicas now reach into their lineage.
    pub(crate) fn opened(&self) -> Vec<VBucketId> {
        self.cluster.closed().filter(|vbucket| !self.lacks_lineage(*vbucket)).collect()
    }

    /// Whether this shard has a replica that does not reach into the lineage of the map.
    pub(crate) fn lacks_lineage(&self, vbucket: VBucketId) -> bool {
        let Some(replica) = self.logs.replica(vbucket) else { return false };
        let assignment = self.cluster.assignment(vbucket);
        let base = self.cluster.base_of(assignment.lineage);
        let log = replica.log();
        let is_incomplete = log.end() < base || replica.lacks_tail() || self.logs.lacks_values(vbucket);
        let has_begun = assignment.is_first_lineage || log.high_watermark() > base;
        log.lineage() != assignment.lineage || is_incomplete && !has_begun
    }

    /// The replica of a vbucket that this shard leads or follows.
    fn held_mut(&mut self, vbucket: VBucketId) -> &mut Replica {
        self.logs.replica_mut(vbucket).unwrap_or_else(|| unreachable!("vbucket {vbucket} has a role, but no replica"))
    }
}

/// A copy of a block of one vbucket, whose messages have this epoch and the offsets from `first` on.
fn moved_block(block: Block, vbucket: VBucketId, (epoch, first): (Epoch, Offset)) -> Block {
    let mut framed = BytesMut::zeroed(PREFIX_LEN);
    for (number, (_, message)) in (0..).zip(stored_messages(block.encoded()).flatten()) {
        append_moved(&mut framed, message, epoch, first.plus(number));
    }
    let header = prefix(framed.len() - PREFIX_LEN);
    framed.iter_mut().zip(header).for_each(|(place, byte)| *place = byte);
    Block { framed: framed.freeze(), runs: [Run { vbucket, first, count: block.messages }].into(), ..block }
}
