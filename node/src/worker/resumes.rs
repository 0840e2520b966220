//! Follows the named subscribers of `PubSub` from one call to the next.
//!
//! Such a subscriber cannot report its progress, but its deadline makes it resume regularly. A resume begins at the position that its
//! program has reached. So all messages of a call count as lag, until the next call replaces it.
//!
//! A program that hangs does not resume. So the subscription outlives its call: the worker discards its frames, and they count as
//! the lag of an *absent* subscriber. The next call can arrive at any node, so each node announces its calls to all nodes.
//! When an announcement is lost, the one of the following call removes the absent subscriber.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_proto::v1::Open;
use broky_shard::ReaderId;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// An absent subscriber stays in the reports for this long. That outlasts the delay of the alert `BrokySubscriberBehind`.
pub(super) const ABSENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// With a longer deadline, a subscriber that keeps up would cause that alert.
const DEADLINE_MAX: Duration = Duration::from_secs(60);
/// The absent subscribers of a worker have at most this [`Subscriber::weight`]. That allows 256 with one pattern each.
const ABSENT_WEIGHT_MAX: usize = 512;

/// By [`Subscriber::hash`]: when its latest call began, on the cluster clock.
pub(crate) type LatestCalls = BTreeMap<u32, i64>;

/// A subscriber that resumes regularly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subscriber {
    /// The checksum of its user, name, patterns and key_partitions.
    pub(super) hash: u32,
    /// One for the subscription, and one for each pattern and key_partition.
    weight: u32,
}

/// The calls of a worker that no later call has replaced.
pub(super) struct Resumes {
    /// By subscriber and start. Dropping a sender notifies the task of its call.
    calls: AtomicRefCell<BTreeMap<(u32, i64, ReaderId), oneshot::Sender<()>>>,
    room: Semaphore,
}

/// An entry of [`Resumes`]. Dropping it removes the entry.
pub(super) struct AwaitedResume {
    resumes: Arc<Resumes>,
    key: (u32, i64, ReaderId),
}

impl Subscriber {
    /// `None` when the call's `deadline` promises no regular resumes.
    pub(crate) fn new(user: &str, open: &Open, deadline: Option<Duration>) -> Option<Self> {
        deadline.filter(|deadline| *deadline <= DEADLINE_MAX)?;
        let mut filters: Vec<&[u8]> = open.patterns.iter().chain(&open.key_partitions).map(|it| &**it).collect();
        filters.sort_unstable();
        let weight = u32::try_from(1 + filters.len()).ok()?;
        let mut hasher = crc32fast::Hasher::new();
        for text in [user.as_bytes(), open.name.as_bytes()].into_iter().chain(filters) {
            hasher.update(&(text.len() as u64).to_le_bytes());
            hasher.update(text);
        }
        Some(Self { hash: hasher.finalize(), weight })
    }
}

impl Resumes {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { calls: AtomicRefCell::default(), room: Semaphore::new(ABSENT_WEIGHT_MAX) })
    }

    /// Registers a call. The receiver completes when a later call of the subscriber has begun.
    pub(super) fn insert(
        self: &Arc<Self>,
        subscriber: Subscriber,
        begun_ns: i64,
        id: ReaderId,
    ) -> (AwaitedResume, oneshot::Receiver<()>) {
        let key = (subscriber.hash, begun_ns, id);
        let (sender, replaced) = oneshot::channel();
        self.calls.borrow_mut().insert(key, sender);
        (AwaitedResume { resumes: self.clone(), key }, replaced)
    }

    /// Handles the announcement of any node.
    pub(super) fn handle_calls(&self, latest: &LatestCalls) {
        let mut calls = self.calls.borrow_mut();
        for (&hash, &begun_ns) in latest {
            let earlier = (hash, i64::MIN, ReaderId::default())..(hash, begun_ns, ReaderId::default());
            calls.extract_if(earlier, |_, _| true).for_each(drop);
        }
    }

    /// `None` when the worker has too many absent subscribers.
    pub(super) fn admit_absent(&self, subscriber: Subscriber) -> Option<SemaphorePermit<'_>> {
        self.room.try_acquire_many(subscriber.weight).ok()
    }
}

impl Drop for AwaitedResume {
    fn drop(&mut self) {
        self.resumes.calls.borrow_mut().remove(&self.key);
    }
}
