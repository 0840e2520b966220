//! Asks the leaders for short lists of values.
//!
//! **Invariant:** a node awaits only a few such lists, also when their callers have left. So their answers take little memory,
//! here and at the leaders.

use std::sync::Arc;
use std::time::Duration;

use broky_proto::data_v1::Selection;
use broky_proto::error::Refusal;
use broky_proto::id::VBucketId;
use broky_proto::read;
use bytes::Bytes;
use tokio::sync::oneshot;

use super::Worker;
use crate::helpers::words::shutting_down;
use crate::memory::account::Purpose;
use crate::threads::spawn;

/// The most short lists that a node awaits. Their answers take at most 2 MiB.
pub(super) const LISTS_MAX: usize = 16;
/// After this wait for its turn, a list uses a subscription. The other lists may wait for a stalled node that it does not need.
const WAIT_MAX: Duration = Duration::from_millis(50);

impl Worker {
    /// The frame with the selected values of these vbuckets. `None` when the list needs a subscription.
    pub(super) async fn short_list(
        self: &Arc<Self>,
        vbuckets: &[VBucketId],
        selection: Selection,
    ) -> Result<Option<Bytes>, Refusal> {
        let Ok(Ok(permit)) = tokio::time::timeout(WAIT_MAX, self.lists.clone().acquire_owned()).await else {
            return Ok(None);
        };
        let charge = self.clients.account.force(Purpose::Answer, read::LIST_BYTES_MAX as usize);
        let request = read::list(self.request_for_ends(vbuckets), selection);
        let (answer, answered) = oneshot::channel();
        let worker = self.clone();
        spawn(async move {
            // The send fails when the caller has left.
            let _ = answer.send((worker.read(request).await, permit, charge));
        });
        let (outcome, _permit, _charge) = answered.await.map_err(|_| shutting_down())?;
        Ok(outcome?.into_list()?.map(|lists| self.shard.read().delivery().frame_of_list(&lists)))
    }
}

#[cfg(test)]
mod tests {
    use broky_ring::state::ClusterState;
    use futures_util::FutureExt as _;
    use tokio::task::LocalSet;

    use super::*;
    use crate::access::Access;
    use crate::worker::testing::found;

    #[tokio::test]
    async fn list_keeps_its_place_until_the_answer_although_its_caller_leaves() {
        let run = async {
            let worker = found(&mut ClusterState::new(), Access::open());
            let selection = Selection { patterns: vec!["*".into()], bytes_per_vbucket: 1, ..Selection::default() };
            let list = || worker.short_list(&[VBucketId(0)], selection.clone());
            let charged_bytes = worker.clients.account.connection_bytes();
            for _ in 0..2 * LISTS_MAX {
                assert!(list().now_or_never().is_none());
            }
            assert_eq!(worker.clients.account.connection_bytes() - charged_bytes, 2 << 20);
            while worker.lists.available_permits() < LISTS_MAX {
                tokio::task::yield_now().await;
            }
            assert!(list().await.unwrap().is_some());
            assert_eq!(worker.clients.account.connection_bytes(), charged_bytes);
        };
        LocalSet::new().run_until(tokio::time::timeout(Duration::from_secs(30), run)).await.unwrap();
    }
}
