//! Tells the nodes which groups need pins, and which pinned messages a group no longer needs in the log.
//!
//! The latter is the group's *floor* in each vbucket: the next coordinator would begin to read there. It comes from the committed
//! records, so any replica of them can give it, and an outdated one only keeps pins longer.

use std::collections::BTreeMap;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_records::ShardView;

use super::Coordinator;
use crate::coordinator::driver::{Action, Host};
use crate::coordinator::instance::Instance;
use crate::coordinator::storage::{StoredRoster, led_rosters, stored_floors};
use crate::options::{GroupName, WhenFull};
use crate::record::Roster;
use crate::rounds::{Grant, StoredGates};

/// Some offsets for each group: the ends of its pins, or its floors.
pub type GroupOffsets = BTreeMap<String, Vec<(VBucketId, Offset)>>;

/// The gates of the groups with `reject` in the vbuckets that a shard leads.
#[must_use]
pub fn stored_gates(shard: &dyn ShardView) -> StoredGates {
    let grant = |stored: StoredRoster| {
        let roster = Roster::decode(&stored.payload).ok()?;
        (roster.options.when_full() == WhenFull::Reject).then(|| Grant::of_stored(&stored.group, &roster))
    };
    StoredGates {
        vbuckets: shard.vbuckets().iter().filter_map(|vbucket| Some((vbucket, shard.lead(vbucket)?.epoch))).collect(),
        grants: led_rosters(shard).into_iter().filter_map(grant).collect(),
    }
}

impl Coordinator {
    /// The floors in the pinned vbuckets of the groups whose records this shard holds. With `is_urgent`, a group whose floors lie
    /// before the `ends` of the pins raises them as soon as it can.
    pub fn floors(
        &mut self,
        host: &mut dyn Host,
        ends: &GroupOffsets,
        is_urgent: bool,
        out: &mut Vec<Action>,
    ) -> GroupOffsets {
        let mut all = GroupOffsets::new();
        for (group, ends) in ends {
            let Ok(name) = GroupName::new(group) else { continue };
            let mut stored = stored_floors(host.shard(), &name, ends.iter().map(|(vbucket, _)| *vbucket));
            if Bug::UnpinWhenRead.is_planted()
                && let Some(running) = self.find(&name).and_then(Instance::running)
            {
                stored.extend(running.group.positions().map(|(vbucket, _, next)| (vbucket, next)));
            }
            let is_behind = ends.iter().any(|(vbucket, end)| stored.get(vbucket).is_some_and(|floor| floor < end));
            if let Some(key) = self.by_name.get(&name).copied().filter(|_| is_urgent && is_behind) {
                self.input(host, key, out, |instance, cx| instance.raise_floors(cx));
            }
            let floors: Vec<_> = ends.iter().filter_map(|(id, _)| Some((*id, *stored.get(id)?))).collect();
            if !floors.is_empty() {
                all.insert(group.clone(), floors);
            }
        }
        all
    }
}
