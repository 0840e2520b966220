//! Ends a split for clients: the side that an operator keeps continues above the numbers of the other sides.
//!
//! Clients of those sides have their map versions, resume tokens and fences. If the kept side stayed below these, the clients
//! would ignore its maps, readers would get no gap, and a storage would reject each new holder of a lock.

use broky_proto::id::{Lineage, MapVersion};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use crate::command::Effect;
use crate::lineage::LINEAGE_END;
use crate::majority::REFOUNDING_GAP;
use crate::map::ClusterMap;
use crate::member::LogIndex;

/// The numbers that clients may have seen on one side of a split.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct UsedNumbers {
    /// The newest map version. No epoch or incarnation is higher.
    pub version: MapVersion,
    /// The first lineage whose offsets no vbucket has reserved.
    pub lineage_end: Lineage,
}

impl UsedNumbers {
    /// The numbers up to this map.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        let ends = map.vbuckets().map(|(_, vbucket)| vbucket.lineage_end);
        Self { version: map.version(), lineage_end: ends.max().unwrap_or_default() }
    }

    /// The numbers of two sides together.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { version: self.version.max(other.version), lineage_end: self.lineage_end.max(other.lineage_end) }
    }

    /// Whether the map's version, and each new offset, is above these numbers.
    #[must_use]
    pub fn are_below(self, map: &ClusterMap) -> bool {
        self.version < map.version() && map.vbuckets().all(|(_, vbucket)| self.lineage_end <= vbucket.lineage)
    }
}

impl ClusterState {
    /// The other sides may have continued since their report. The margins of a re-founding cover that.
    pub(super) fn surpass(&mut self, used: UsedNumbers) -> Effect {
        if used.are_below(&self.map) {
            return Effect::Unchanged;
        }
        let end = used.lineage_end.min(LINEAGE_END);
        self.edit_all(|vbucket| vbucket.lineage_end = vbucket.lineage_end.max(end));
        self.doubt(LogIndex(used.version.0.saturating_add(REFOUNDING_GAP)));
        Effect::Changed
    }
}
