//! Applies the commands that complete and end the [report of losses](crate::loss).

use broky_proto::id::{MapVersion, VBucketId};

use super::{ClusterState, NAME_BYTES_MAX};
use crate::command::Effect;
use crate::loss::{Loss, Losses};

impl ClusterState {
    /// Tells a decoded state its losses, because its bytes omit them.
    pub fn restore_losses(&mut self, losses: Losses) {
        self.map.losses = losses;
    }

    pub(super) fn note_losses(&mut self, vbuckets: Vec<(VBucketId, Loss)>, groups: Vec<String>, unix_s: i64) -> Effect {
        let mut losses = self.map.losses.clone();
        for (id, loss) in vbuckets {
            if self.map.vbucket(id).is_some_and(|vbucket| loss.lineage <= vbucket.lineage) && losses.lacks(id, loss) {
                losses.add(self.version(), id, loss);
            }
        }
        groups.into_iter().filter(|name| name.len() <= NAME_BYTES_MAX).for_each(|name| losses.add_group(name));
        losses.date(unix_s);
        if losses == self.map.losses {
            return Effect::Unchanged;
        }
        self.map.losses = losses;
        self.map.version = self.version();
        Effect::Changed
    }

    /// All nodes count each hour. Only the first proposal for an hour has an effect.
    pub(super) fn age_losses(&mut self, hour: MapVersion) -> Effect {
        if self.map.losses.hour() != Some(hour) {
            return Effect::Unchanged;
        }
        self.map.version = self.version();
        self.map.losses.end_hour(self.map.version);
        Effect::Changed
    }
}
