//! Invariant I1 (acked is kept): no acknowledged message is lost while an ISR member lives.
//!
//! Every ISR member, and every elected leader, must have all acknowledged messages of the vbucket's current log. The
//! vbucket may begin a new *lineage* only when all electable replicas are dead.

use std::collections::BTreeMap;
use std::ops::Range;

use broky_proto::id::{Member, VBucketCount, VBucketId};

use super::one_leader::Change;
use super::{Broken, MessageId, Place};
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// The acknowledged messages of a run.
pub(super) struct AckedKept {
    /// For each vbucket: the offset after the highest acknowledged offset.
    ends: Vec<u64>,
    acked: BTreeMap<(VBucketId, u64), MessageId>,
}

impl AckedKept {
    pub(super) fn new(vbuckets: VBucketCount) -> Self {
        Self { ends: vec![0; vbuckets.len()], acked: BTreeMap::new() }
    }

    pub(super) fn note(&mut self, id: MessageId, place: Place) {
        self.acked.insert((place.vbucket, place.offset), id);
        let end = &mut self.ends[usize::from(place.vbucket.0)];
        *end = (*end).max(place.offset + 1);
    }

    /// The acknowledged offsets of a vbucket in a range, ascending.
    pub(super) fn offsets(&self, vbucket: VBucketId, range: Range<u64>) -> impl DoubleEndedIterator<Item = u64> {
        self.acked.range((vbucket, range.start)..(vbucket, range.end)).map(|((_, offset), _)| *offset)
    }
}

/// The index of the node that runs the process `member`. `None` if the process is dead.
fn lives(world: &World, member: Member) -> Option<usize> {
    world.nodes.iter().position(|node| node.is_running && node.member() == Some(member))
}

/// Checks that an ISR member has all acknowledged messages of a vbucket.
fn check_copy(world: &World, at: usize, vbucket: VBucketId) -> Result<(), Broken> {
    let end = world.checks.acked_kept.ends[usize::from(vbucket.0)];
    let map = world.metadata.map().vbucket(vbucket).unwrap();
    let Some(process) = &world.nodes[at].process else { return Ok(()) };
    let Some(log) = process.log(vbucket).filter(|log| log.lineage() == map.lineage) else { return Ok(()) };
    if log.end().0 < end && end > broky_ring::lineage::lineage_base(map.lineage).0 {
        let words =
            format!("vbucket {vbucket}: {} is in sync and ends at {}, acked is up to {end}", process.member, log.end());
        return Err(("acked is kept", words));
    }
    Ok(())
}

/// Runs after each event of a node. In every vbucket that has the node in its ISR, the node must have all acknowledged
/// messages.
pub(super) fn look(world: &World, at: WorkerId) -> Result<(), Broken> {
    let config = world.worker(at).core.shard.config();
    for (vbucket, known) in world.metadata.map().vbuckets() {
        if config.owns(vbucket) && known.isr.contains(&config.me) {
            check_copy(world, at.node, vbucket)?;
        }
    }
    Ok(())
}

/// Checks that all ISR members of a vbucket have all acknowledged messages. Runs after an acknowledgement or a change
/// of the leader.
pub(super) fn check_holders(world: &World, vbucket: VBucketId) -> Result<(), Broken> {
    let known = world.metadata.map().vbucket(vbucket).unwrap();
    known.isr.iter().filter_map(|member| lives(world, *member)).try_for_each(|at| check_copy(world, at, vbucket))
}

/// Checks that the loss of a vbucket's messages was unavoidable. A new lineage may begin only when every process that
/// held all committed messages is dead, or when the control plane has lost its record of these processes.
pub(super) fn check_excuse(world: &World, change: &Change) -> Result<(), Broken> {
    if world.metadata.is_in_doubt() {
        return Ok(());
    }
    let alive = change.holders.iter().find(|member| lives(world, **member).is_some() || world.is_saved(**member));
    match alive {
        Some(member) => Err(("acked is kept", format!("vbucket {}: lost, and {member} lives", change.vbucket))),
        None => Ok(()),
    }
}

/// Runs at the end of the run. Each acknowledged message must be at its offset, and committed on every node with a
/// copy. Skips the messages from before a vbucket lost all its copies, because `check_excuse` has already judged that
/// loss.
pub(super) fn finish(world: &World) -> Result<(), Broken> {
    for ((vbucket, offset), id) in &world.checks.acked_kept.acked {
        let map = world.metadata.map().vbucket(*vbucket).unwrap();
        if *offset < broky_ring::lineage::lineage_base(map.lineage).0 {
            continue;
        }
        let found = world.checks.offsets.id_at(*vbucket, *offset);
        if found != Some(*id) {
            return Err(("acked is kept", format!("{id:?} at {offset} of vbucket {vbucket} is {found:?}")));
        }
        for node in &world.nodes {
            let Some(log) = node.process.as_ref().and_then(|process| process.log(*vbucket)) else { continue };
            if log.lineage() == map.lineage && log.high_watermark().0 <= *offset {
                return Err((
                    "acked is kept",
                    format!("{id:?} at {offset} of vbucket {vbucket} is not at {}", node.name),
                ));
            }
        }
    }
    Ok(())
}
