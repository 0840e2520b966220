//! Saving never leaves less than not saving, and newer data goes before older data.
//!
//! - A save gets the room of older files. Only a core displaces a core, and histories leave room for the control log.
//! - Without a file, a process would copy its leader's whole log. So when a process with a cut file joins an ISR, its log starts no
//!   later than those of its leaders, unless it has evicted messages. A log that the cut has not shortened may stay as it is.

use std::collections::BTreeMap;

use broky_proto::id::{Offset, VBucketId};
use broky_ring::disk::Size;

use super::Broken;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

const CONTROL_LOG_BYTES: u64 = 4 << 20;

/// For each cut copy outside its ISR, by its node and vbucket: its start before the cut, and the highest start of a leader's log
/// since the copy was loaded.
#[derive(Default)]
pub(super) struct SavesKept(BTreeMap<(usize, VBucketId), (Offset, Option<Offset>)>);

impl SavesKept {
    pub(super) fn forget(&mut self, at: usize) {
        self.0.retain(|(node, _), _| *node != at);
    }
}

impl World {
    /// Notes that a process loads a cut file, whose node shared these vbuckets with other nodes.
    pub(in crate::sim) fn note_cut_copies(&mut self, at: usize, vbuckets: Vec<(VBucketId, Offset)>) {
        self.checks.saves_kept.0.extend(vbuckets.into_iter().map(|(vbucket, start)| ((at, vbucket), (start, None))));
    }

    /// Checks the part of a file that was `saved`, and the older files before and after the save.
    pub(in crate::sim) fn judge_room(&mut self, free: u64, new: Size, saved: Option<Size>, [old, left]: [&[Size]; 2]) {
        let cores = |files: &[Size]| files.iter().map(|file| file.core_bytes).sum::<u64>();
        let histories = |files: &[Size]| files.iter().map(|file| file.history_bytes).sum::<u64>();
        let disk = free + cores(old) + histories(old);
        let is_right = saved.map_or(new.core_bytes > disk && left == old, |saved| {
            let used = saved.core_bytes + saved.history_bytes + cores(left) + histories(left);
            let spare = if saved.history_bytes + histories(left) > 0 { CONTROL_LOG_BYTES } else { 0 };
            let lacks_room = histories(left) == 0 && used + CONTROL_LOG_BYTES >= disk;
            let needs_cores = new.core_bytes + cores(old) > disk;
            used + spare <= disk && (saved == new || lacks_room) && (cores(left) == cores(old) || needs_cores)
        });
        if !is_right {
            let words = format!("with {free} free bytes, {new:?} is saved as {saved:?}, and {old:?} become {left:?}");
            self.fail("newer data goes first", words);
        }
    }
}

/// Runs after each event of a worker.
pub(super) fn look(world: &mut World, at: WorkerId) -> Result<(), Broken> {
    let Some(process) = &world.nodes[at.node].process else { return Ok(()) };
    let shard = &process.workers[usize::from(at.shard)].core.shard;
    let mut joined = None;
    for (&(node, vbucket), (start_at_stop, bound)) in &mut world.checks.saves_kept.0 {
        let Some(replica) = shard.replica(vbucket) else { continue };
        let log = replica.log();
        if replica.leader().is_some() && !replica.is_recovering() {
            *bound = Some(log.start()).max(*bound);
        }
        let known = world.metadata.map().vbucket(vbucket).unwrap();
        let is_open = log.lineage() == known.lineage && !shard.is_closed(vbucket);
        if node != at.node || !is_open || !known.isr.contains(&process.member) {
            continue;
        }
        joined = Some(vbucket);
        if let Some(bound) = bound.filter(|bound| {
            log.start() > *bound && log.start() != *start_at_stop && shard.stats().evicted_messages == 0
        }) {
            let words = format!("vbucket {vbucket}: {at} is in sync from {}, and its leader from {bound}", log.start());
            return Err(("a cut file is no whole copy", words));
        }
    }
    if let Some(vbucket) = joined {
        world.checks.saves_kept.0.remove(&(at.node, vbucket));
    }
    Ok(())
}
