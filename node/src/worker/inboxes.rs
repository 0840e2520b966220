//! The way from a worker to all workers of its node.

use std::ops::Deref;
use std::sync::Arc;

use broky_proto::id::ProducerId;
use tokio::sync::mpsc;

use super::{Inbox, ToWorker, WorkerConfig};

/// The inboxes of all workers, including this one. The workers with a shard come first. Clones are cheap.
#[derive(Clone)]
pub(super) struct Inboxes {
    all: Arc<[Inbox]>,
    shards: usize,
}

impl Inboxes {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        Self { all: config.inboxes.as_slice().into(), shards: config.shard.shards.into() }
    }

    /// The inboxes of the workers that have a shard.
    pub(super) fn of_shards(&self) -> impl Iterator<Item = &Inbox> {
        self.all.iter().take(self.shards)
    }

    /// Lets all routers forget the failed messages of a producer.
    pub(super) fn forget_failures(&self, producer: ProducerId) {
        for inbox in self.all.iter() {
            // The send fails only when the node stops.
            let _ = inbox.send(ToWorker::ForgetFailures(producer));
        }
    }

    /// Waits until the workers with the chosen numbers have handled all earlier messages of this worker, or have stopped.
    pub(super) async fn until_taken(&self, is_chosen: impl Fn(usize) -> bool) {
        let (marker, mut dropped) = mpsc::unbounded_channel();
        for (_, inbox) in self.all.iter().enumerate().filter(|(number, _)| is_chosen(*number)) {
            let _ = inbox.send(ToWorker::Marker(marker.clone()));
        }
        drop(marker);
        dropped.recv().await;
    }

    /// Like [`Inboxes::until_taken`], for all workers that have a shard.
    pub(super) async fn until_taken_by_shards(&self) {
        self.until_taken(|number| number < self.shards).await;
    }
}

impl Deref for Inboxes {
    type Target = [Inbox];

    fn deref(&self) -> &[Inbox] {
        &self.all
    }
}
