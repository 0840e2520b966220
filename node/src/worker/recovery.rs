//! Reports the recoveries of a worker's shard: vbuckets that continue from the best copy, because no complete one is left.

use std::collections::BTreeSet;

use broky_ring::loss::{Kept, Loss};
use broky_ring::map::ClusterMap;
use broky_shard::Shard;
use serde::{Deserialize, Serialize};

use crate::facts::losses::SeenLosses;
use crate::threads::Cell;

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
    /// The vbuckets for which the result of the recovery is unknown.
    pub(crate) unknown_vbuckets: u64,
    /// The messages and the values of the copies.
    pub(crate) messages: u64,
    pub(crate) values: u64,
}

/// The sums of the recoveries that a worker's shard has finished.
#[derive(Default)]
pub(super) struct Recoveries(Cell<Recovered>);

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
    pub(crate) fn of(losses: impl IntoIterator<Item = Loss>) -> Self {
        let one = |loss: Loss| match loss.kept {
            Kept::Unknown => Self { unknown_vbuckets: 1, ..Self::default() },
            Kept::Copy { messages, values } => Self { vbuckets: 1, messages, values, ..Self::default() },
            Kept::Nothing => Self { empty_vbuckets: 1, ..Self::default() },
        };
        losses.into_iter().map(one).fold(Self::default(), |sum, it| sum.combine(it, u64::saturating_add))
    }

    /// The recoveries that were added to the sums `earlier`.
    pub(crate) fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            vbuckets: operation(self.vbuckets, other.vbuckets),
            empty_vbuckets: operation(self.empty_vbuckets, other.empty_vbuckets),
            unknown_vbuckets: operation(self.unknown_vbuckets, other.unknown_vbuckets),
            messages: operation(self.messages, other.messages),
            values: operation(self.values, other.values),
        }
    }
}

impl Recoveries {
    /// Counts the vbuckets that the shard has opened, and passes them on to the record of losses.
    pub(super) fn take_finished(&self, shard: &mut Shard, losses: &SeenLosses) {
        for recovered in shard.take_recovered() {
            let copy = Kept::Copy { messages: recovered.messages, values: recovered.values as u64 };
            let kept = if recovered.has_copy { copy } else { Kept::Nothing };
            let loss = Loss::recovered(recovered.former..recovered.lineage, kept);
            self.0.set(self.0.get().combine(Recovered::of([loss]), u64::saturating_add));
            losses.add(recovered.vbucket, loss);
        }
    }

    pub(super) fn report(&self, shard: &Shard, map: &ClusterMap) -> Recovery {
        let running = shard.recoveries();
        let awaited: BTreeSet<_> = running.iter().flat_map(|recovery| &recovery.awaited).collect();
        let awaited = awaited.into_iter().map(|node| map.name_of(*node).to_owned()).collect();
        Recovery { vbuckets: running.len(), awaited, finished: self.0.get() }
    }
}
