//! Notifies a worker's tasks when the worker stops.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use atomic_refcell::AtomicRefCell;
use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use slab::Slab;

use crate::threads::Flag;

/// The refusal that ends a call because the node stops.
pub(crate) fn shutting_down() -> Refusal {
    Refusal::new(ErrorCode::ShuttingDown, "the node is shutting down")
}

/// Whether the worker is stopping, and the wakers of the tasks that wait for the stop.
#[derive(Default)]
pub(super) struct Stop {
    is_stopping: Flag,
    waiting: AtomicRefCell<Slab<Option<Waker>>>,
}

impl Stop {
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    pub(super) fn stop(&self) {
        self.is_stopping.set(true);
        for (_, waker) in self.waiting.borrow_mut().iter_mut() {
            if let Some(waker) = waker.take() {
                waker.wake();
            }
        }
    }
}

/// Lets one task wait for the worker's stop.
pub(crate) struct StopWatch {
    stop: Arc<Stop>,
    key: usize,
}

impl StopWatch {
    pub(super) fn new(stop: Arc<Stop>) -> Self {
        let key = stop.waiting.borrow_mut().insert(None);
        Self { stop, key }
    }

    /// Fails when the worker is stopping. Otherwise a later stop wakes the task.
    pub(crate) fn check(&self, cx: &Context<'_>) -> Result<(), Refusal> {
        if self.poll(cx).is_ready() { Err(shutting_down()) } else { Ok(()) }
    }

    /// Ready once the worker stops.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        if self.stop.is_stopping() {
            return Poll::Ready(());
        }
        let mut waiting = self.stop.waiting.borrow_mut();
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
        self.stop.waiting.borrow_mut().try_remove(self.key);
    }
}
