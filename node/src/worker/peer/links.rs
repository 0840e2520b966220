//! Keeps streams open to the nodes that the shard exchanges data with, such as its followers. Reconnects when a stream
//! breaks.

use std::collections::BTreeMap;
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_proto::id::Member;

use super::peers::Peers;
use super::{FrameQueue, Method, Outbound};
use crate::threads::{Task, spawn};
use crate::worker::OwnShard;

pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(20);
pub(super) const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// One task for each peer process that the shard needs a link to. The task opens the link, and reopens it after a
/// break.
#[derive(Default)]
pub(crate) struct Links(AtomicRefCell<BTreeMap<Member, Task>>);

impl Links {
    /// Spawns the task `keep` for each process in `wanted` that has no task. Aborts the tasks of processes that are not
    /// in `wanted`.
    pub(crate) fn update<F>(&self, wanted: &[Member], keep: impl Fn(Member) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut tasks = self.0.borrow_mut();
        tasks.extract_if(.., |member, _| !wanted.contains(member)).for_each(|(_, task)| task.abort());
        for member in wanted {
            tasks.entry(*member).or_insert_with(|| spawn(keep(*member)));
        }
    }
}

impl Peers {
    /// Opens a stream to a process, and opens a new stream whenever the previous stream has ended. `serve` handles each
    /// stream. Returns when the process is no longer in the map.
    pub(super) async fn keep_link<F: Future<Output = ()>>(
        &self,
        shard: &OwnShard,
        member: Member,
        method: Method,
        serve: impl Fn(Outbound, FrameQueue) -> F,
    ) {
        let id = shard.read().config().shard;
        let mut backoff = BACKOFF_MIN;
        loop {
            let queue = FrameQueue::default();
            let opened = match method == Method::Replicate {
                true => self.open_with(member, id, method, Some(self.next_share_id(member)), &queue).await,
                false => self.open_pooled((member, id, method), || queue.clone()).await,
            };
            let Some(opened) = opened else { return };
            match opened {
                Ok(stream) => {
                    backoff = BACKOFF_MIN;
                    serve(stream, queue).await;
                }
                Err(error) => {
                    if method == Method::Replicate {
                        shard.write().note_absent(member, error.is_gone());
                        self.links_changed.notify_one();
                    }
                    self.report_unreachable(member, error.is_gone());
                }
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }
}
