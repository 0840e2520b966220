//! Traffic that a group does not match makes it store its positions only rarely.

use broky_proto::time::Timestamp;

use super::{Broken, View};

/// A group may store its positions this often when it starts, and when its subscription begins anew.
const FIRST_BATCHES: u64 = 20;
/// Afterwards it may do so twice a second, and once for this much traffic.
const BYTES_PER_BATCH: u64 = 512 << 10;

/// The batches of records that cursors have caused under one coordinator.
#[derive(Default)]
pub(super) struct Cost {
    /// The time and the traffic of the run at the first batch.
    first: Option<(Timestamp, u64)>,
    batches: u64,
}

impl View {
    /// Allows one more batch, because a node that rejects pushes has asked the group for higher floors.
    pub(in crate::sim) fn excuse_batch(&mut self) {
        self.cost.batches = self.cost.batches.saturating_sub(1);
    }

    /// Counts a batch of records that cursors have caused. `traffic_bytes` is the memory of all messages so far.
    pub(in crate::sim) fn check_cost(&mut self, now: Timestamp, traffic_bytes: u64) -> Result<(), Broken> {
        let (since, bytes_before) = *self.cost.first.get_or_insert((now, traffic_bytes));
        self.cost.batches += 1;
        let (time, bytes) = (now.since(since), traffic_bytes - bytes_before);
        if self.cost.batches <= FIRST_BATCHES + 2 * time.as_secs() + bytes / BYTES_PER_BATCH {
            return Ok(());
        }
        Err(("cheap when idle", format!("{} batches of positions in {time:?}, for {bytes} bytes", self.cost.batches)))
    }
}
