//! An operator updates a group, or moves its position. The changes arrive at the coordinator at random times, while faults
//! occur. A failover can lose a change, or keep a part of its records.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::{Seek, Stated};
use broky_proto::id::{Lineage, Offset, VBucketId};

use super::coordinator::Running;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// A seek to a time goes back by at most this many nanoseconds.
const SEEK_AGO_NS_MAX: u64 = 5_000_000_000;

impl World {
    /// Changes a running group, if its next change is due.
    pub(super) fn change_group(&mut self, at: WorkerId, group: usize, running: &mut Running) {
        let (now, mean) = (self.clock(at), Duration::from_millis(self.options.change_every_ms));
        if mean.is_zero() || self.nemesis.is_calm {
            return running.change_at = None;
        }
        let rng = &mut self.groups.rng;
        if *running.change_at.get_or_insert_with(|| now.plus(rng.around(mean))) > now {
            return;
        }
        running.change_at = None;
        let (kind, ago_ns) = (rng.below(6), i64::try_from(rng.below(SEEK_AGO_NS_MAX)).unwrap());
        let option = match kind {
            0 => return self.seek_group(at, group, running, None),
            1 => return self.seek_group(at, group, running, Some(0)),
            2 => return self.seek_group(at, group, running, Some(self.wall_clock() - ago_ns)),
            3 => ("ack_deadline_ms", rng.pick(&["300", "1000", "4000"]).unwrap()),
            _ => ("mode", rng.pick(&["round_robin", "key_affinity"]).unwrap()),
        };
        let options = running.group.options().with(&Stated::parse([option]).unwrap()).unwrap();
        if running.group.update(options.clone()).is_ok() {
            self.say(|| format!("group {group} gets the option {option:?}"));
            self.checks.coverage.groups.changes += 1;
            running.view.update(&options);
        }
    }

    /// Moves a group to the messages from the time `keeps_from` on, or with `None` to new messages.
    fn seek_group(&mut self, at: WorkerId, group: usize, running: &mut Running, keeps_from: Option<i64>) {
        let Some(positions) = self.positions_at_leaders(keeps_from.is_some()) else { return };
        let (seek, now) = (Seek { positions, keeps_from }, self.clock(at));
        self.say(|| format!("group {group}: {seek:?}"));
        self.checks.coverage.groups.changes += 1;
        self.groups.all[group].has_sought = true;
        std::mem::take(&mut running.members).into_values().for_each(|id| self.pass_to_member(at, id, None));
        self.checks.groups.note_seek(group, &mut running.view, now, &seek);
        running.group.seek(seek);
        self.close_source(at, running);
        running.reopen_at = now;
    }

    /// The start or the committed end of each vbucket's log. `None` when a vbucket has no leader that runs.
    fn positions_at_leaders(&self, is_start: bool) -> Option<BTreeMap<VBucketId, (Lineage, Offset)>> {
        let position = |(id, vbucket): (VBucketId, &broky_ring::map::VBucket)| {
            let log = self.nodes[self.node_of(vbucket.leader?)?].process.as_ref()?.log(id)?;
            Some((id, (log.lineage(), if is_start { log.start() } else { log.high_watermark() })))
        };
        self.metadata.map().vbuckets().map(position).collect()
    }
}
