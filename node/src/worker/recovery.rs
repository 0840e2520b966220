//! Reports the recoveries of a worker's shard: vbuckets that continue from the best copy, because no complete one is left.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Worker;

/// The recoveries of the vbuckets that a worker, a node or the cluster leads.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub(crate) struct Recovery {
    /// The number of vbuckets that still compare their copies.
    pub(crate) vbuckets: usize,
    /// The names of the nodes whose copies these vbuckets wait for.
    pub(crate) awaited: BTreeSet<String>,
    /// The finished recoveries. A worker counts them since its start.
    pub(crate) finished: Recovered,
}

/// The sums of finished recoveries.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(default)]
pub(crate) struct Recovered {
    /// The vbuckets that continue from a copy.
    pub(crate) vbuckets: u64,
    /// The vbuckets that start empty, because no copy was left.
    pub(crate) empty_vbuckets: u64,
    /// The messages and the values of the copies.
    pub(crate) messages: u64,
    pub(crate) values: u64,
}

impl Recovery {
    pub(crate) fn sum(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut sum = Self::default();
        for part in parts {
            sum.vbuckets += part.vbuckets;
            sum.awaited.extend(part.awaited);
            sum.finished = sum.finished.combine(part.finished, u64::saturating_add);
        }
        sum
    }
}

impl Recovered {
    /// The recoveries that were added to the sums `earlier`.
    pub(crate) fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub(crate) fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            vbuckets: operation(self.vbuckets, other.vbuckets),
            empty_vbuckets: operation(self.empty_vbuckets, other.empty_vbuckets),
            messages: operation(self.messages, other.messages),
            values: operation(self.values, other.values),
        }
    }
}

impl Worker {
    pub(super) fn recovery(&self) -> Recovery {
        let mut finished = self.recovered.get();
        for recovered in self.shard.write().take_recovered() {
            finished.vbuckets += u64::from(recovered.has_copy);
            finished.empty_vbuckets += u64::from(!recovered.has_copy);
            finished.messages += recovered.messages;
            finished.values += recovered.values as u64;
        }
        self.recovered.set(finished);
        let running = self.shard.read().recoveries();
        let map = self.peers.map();
        let awaited: BTreeSet<_> = running.iter().flat_map(|recovery| &recovery.awaited).collect();
        let awaited = awaited.into_iter().map(|node| map.name_of(*node).to_owned()).collect();
        Recovery { vbuckets: running.len(), awaited, finished }
    }
}
