//! The questions of a worker that other nodes must answer. The control thread asks them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use broky_group::Starts;
use broky_proto::id::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::{LatestCalls, Sought, StreamProgress, Subscriber};
use crate::helpers::task::lock;

/// A node asks the others for responders this many times at once. So its clients cannot keep the control threads from their
/// heartbeats.
const SEARCHES_MAX: usize = 4;
/// The same bound for the progress of streams at other nodes.
const FORWARDS_MAX: usize = 32;
/// An announcement has at most this many subscribers. It omits further ones.
const ANNOUNCED_MAX: usize = 1 << 14;

/// A request to the control thread. A worker has at most one open for each call of a client.
pub(crate) enum Errand {
    /// Ask the nodes where their logs start. The answer is `None` when a leader is silent.
    Starts(oneshot::Sender<Option<Starts>>),
    /// Ask the nodes whether a request that has begun at this time has no responder.
    Responders(Sought, Instant, OwnedSemaphorePermit, oneshot::Sender<bool>),
    /// Pass the progress of streams to their nodes. The answer says whether all living ones have taken it.
    Progress(BTreeMap<NodeId, Vec<StreamProgress>>, OwnedSemaphorePermit, oneshot::Sender<bool>),
    /// Take these calls, and announce them to all nodes. The workers add further calls until then.
    Announce(Arc<Mutex<LatestCalls>>),
}

/// The workers' end of the queue of errands.
#[derive(Clone)]
pub(crate) struct Errands {
    queue: mpsc::UnboundedSender<Errand>,
    searches: Arc<Semaphore>,
    forwards: Arc<Semaphore>,
    unannounced: Arc<Mutex<LatestCalls>>,
}

impl Errands {
    pub(crate) fn open() -> (Self, mpsc::UnboundedReceiver<Errand>) {
        let (queue, errands) = mpsc::unbounded_channel();
        let searches = Arc::new(Semaphore::new(SEARCHES_MAX));
        let forwards = Arc::new(Semaphore::new(FORWARDS_MAX));
        (Self { queue, searches, forwards, unannounced: Arc::default() }, errands)
    }

    /// Whether no node has had a responder since a request has begun.
    pub(super) async fn lacks_responders(&self, sought: Sought, begun: Instant) -> bool {
        let Ok(permit) = self.searches.clone().acquire_owned().await else { unreachable!("the semaphore stays open") };
        let (answer, answered) = oneshot::channel();
        self.send(Errand::Responders(sought, begun, permit, answer));
        answered.await.unwrap_or(false)
    }

    /// See [`Errand::Progress`].
    pub(super) async fn forward_progress(&self, reports: BTreeMap<NodeId, Vec<StreamProgress>>) -> bool {
        let Ok(permit) = self.forwards.clone().acquire_owned().await else { unreachable!("the semaphore stays open") };
        let (answer, answered) = oneshot::channel();
        self.send(Errand::Progress(reports, permit, answer));
        answered.await.unwrap_or(false)
    }

    /// See [`Errand::Announce`].
    pub(super) fn announce_call(&self, subscriber: Subscriber, begun_ns: i64) {
        let mut calls = lock(&self.unannounced);
        if calls.is_empty() {
            self.send(Errand::Announce(self.unannounced.clone()));
        }
        if calls.len() < ANNOUNCED_MAX {
            calls.insert(subscriber.hash, begun_ns);
        }
    }

    /// Passes an errand to the control thread. It is dropped when the node stops.
    pub(super) fn send(&self, errand: Errand) {
        let _ = self.queue.send(errand);
    }
}
