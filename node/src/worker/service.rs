//! Whether this node can serve its clients. Each call of each protocol obeys this state, through its session.
//!
//! | the node | open calls | new calls |
//! |---|---|---|
//! | stops | end after their pushes have outcomes | only single pushes are served |
//! | is [cut off](broky_ring::reach) | end at once; waiting pushes get the outcome `UNKNOWN` | fail, unless their vbuckets can still commit |
//! | is set aside | subscriptions end | are served, because a client that returns has no better node |
//!
//! A subscription at a cut-off node first gets the messages that the node has, so that a lone survivor can be read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};

use atomic_refcell::AtomicRefCell;
use broky_proto::error::{CUT_OFF_REASON, Cause, Refusal};
use broky_proto::id::VBucketId;
use broky_proto::v1::ErrorCode;
use broky_proto::wire::Push;
use broky_ring::map::ClusterMap;
use broky_ring::reach::Reach;
use slab::Slab;

use super::Peers;
use crate::helpers::words::shutting_down;
use crate::threads::Flag;

/// The refusal that ends a call because the node is cut off.
pub(super) fn cut_off() -> Refusal {
    Refusal::new(ErrorCode::NotReady, CUT_OFF_REASON).with_cause(Cause::CutOff)
}

/// The state of a worker's service, and the wakers of the tasks that wait for its end.
#[derive(Default)]
pub(super) struct Service {
    is_stopping: Flag,
    is_aside: Flag,
    /// Whether `reach` is set. Each push reads this flag.
    is_cut_off: Flag,
    reach: AtomicRefCell<Option<Arc<Reach>>>,
    cuts: AtomicU32,
    waiting: AtomicRefCell<Slab<Option<Waker>>>,
}

/// How often the node has been cut off, or has lost a further process meanwhile.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Cuts(u32);

impl Service {
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    pub(super) fn is_aside(&self) -> bool {
        self.is_aside.get()
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off.get()
    }

    pub(super) fn cuts(&self) -> Cuts {
        Cuts(self.cuts.load(Ordering::Relaxed))
    }

    /// Whether the node is cut off, by a cut that has come after `before`.
    pub(super) fn is_cut_since(&self, before: Cuts) -> bool {
        self.is_cut_off() && self.cuts() != before
    }

    /// Whether the node is cut off from an in-sync copy of the vbucket.
    pub(super) fn is_cut_from(&self, map: &ClusterMap, id: VBucketId) -> bool {
        let can_commit = |reach: &Reach| map.vbucket(id).is_some_and(|vbucket| reach.can_commit(vbucket));
        self.is_cut_off() && !self.reach.borrow().as_deref().is_some_and(can_commit)
    }

    /// Whether the node is cut off from an in-sync copy of each vbucket, and so gets no new message.
    pub(super) fn is_cut_from_all(&self, map: &ClusterMap) -> bool {
        map.vbuckets().all(|(id, _)| self.is_cut_from(map, id))
    }

    /// Fails when a message of the request could get its outcome only after the cut.
    pub(super) fn check_reach(&self, peers: &Peers, push: &Push) -> Result<(), Refusal> {
        if !self.is_cut_off() {
            return Ok(());
        }
        let map = peers.borrowed_map();
        let Some(vbuckets) = map.vbucket_count() else { unreachable!("a worker starts in a founded cluster") };
        let is_stuck = push.entries.iter().any(|entry| self.is_cut_from(&map, vbuckets.vbucket_of(entry.token)));
        if is_stuck { Err(cut_off()) } else { Ok(()) }
    }

    /// Returns whether the state has changed.
    pub(super) fn set_aside(&self, is_aside: bool) -> bool {
        let has_changed = self.is_aside() != is_aside;
        self.is_aside.set(is_aside);
        has_changed
    }

    /// Takes the reach of this node while it is cut off, and otherwise `None`. Returns whether that is a new cut.
    pub(super) fn set_reach(&self, reach: Option<Arc<Reach>>) -> bool {
        self.is_cut_off.set(reach.is_some());
        let before = std::mem::replace(&mut *self.reach.borrow_mut(), reach.clone());
        let is_new = reach.is_some_and(|now| before.is_none_or(|before| !before.members.is_subset(&now.members)));
        if is_new {
            self.cuts.fetch_add(1, Ordering::Relaxed);
            self.wake_all();
        }
        is_new
    }

    pub(super) fn stop(&self) {
        self.is_stopping.set(true);
        self.wake_all();
    }

    fn wake_all(&self) {
        self.waiting.borrow_mut().iter_mut().filter_map(|(_, waker)| waker.take()).for_each(Waker::wake);
    }
}

/// Lets one task wait for the worker's stop. A cut wakes the task too.
pub(crate) struct StopWatch {
    pub(super) service: Arc<Service>,
    key: usize,
}

impl StopWatch {
    pub(super) fn new(service: Arc<Service>) -> Self {
        let key = service.waiting.borrow_mut().insert(None);
        Self { service, key }
    }

    /// Fails when the worker is stopping. Otherwise a later stop wakes the task.
    pub(crate) fn check(&self, cx: &Context<'_>) -> Result<(), Refusal> {
        if self.poll(cx).is_ready() { Err(shutting_down()) } else { Ok(()) }
    }

    /// Ready once the worker stops.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        if self.service.is_stopping() {
            return Poll::Ready(());
        }
        let mut waiting = self.service.waiting.borrow_mut();
        if let Some(slot) = waiting.get_mut(self.key)
            && !slot.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            *slot = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for StopWatch {
    fn drop(&mut self) {
        self.service.waiting.borrow_mut().try_remove(self.key);
    }
}
