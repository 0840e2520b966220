//! Holds the shard of a worker, collects the actions that the shard requests, and schedules flushes.

use atomic_refcell::{AtomicRef, AtomicRefCell, AtomicRefMut};
use broky_shard::{Outbox, Shard};
use tokio::sync::Notify;

use crate::threads::Cell;

pub(super) struct OwnShard {
    shard: AtomicRefCell<Shard>,
    /// Actions that the shard has requested since the last [`OwnShard::take_actions`].
    outbox: AtomicRefCell<Outbox>,
    is_flush_due: Cell<bool>,
    flush_due: Notify,
}

impl OwnShard {
    pub(super) fn new(shard: Shard, out: Outbox) -> Self {
        let (shard, outbox) = (AtomicRefCell::new(shard), AtomicRefCell::new(out));
        Self { shard, outbox, is_flush_due: Cell::new(false), flush_due: Notify::new() }
    }

    /// Takes the shard of a worker that has ended.
    pub(super) fn take(&self) -> Shard {
        let empty = Shard::new(self.read().config().clone());
        std::mem::replace(&mut self.write(), empty)
    }

    pub(super) fn read(&self) -> AtomicRef<'_, Shard> {
        self.shard.borrow()
    }

    /// Borrows the shard for a change that needs no [`Outbox`].
    pub(super) fn write(&self) -> AtomicRefMut<'_, Shard> {
        self.shard.borrow_mut()
    }

    /// Runs `change` on the shard. Actions that the shard requests stay in the outbox until [`OwnShard::take_actions`].
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        change(&mut self.shard.borrow_mut(), &mut self.outbox.borrow_mut())
    }

    /// Passes the shard's outbox to `carry_out`, which must execute and remove all actions in it.
    pub(super) fn take_actions(&self, carry_out: impl FnOnce(&mut Outbox)) {
        let mut outbox = std::mem::take(&mut *self.outbox.borrow_mut());
        carry_out(&mut outbox);
        // Reuse the memory of the emptied lists, unless the shard has requested new actions in the meantime.
        let mut current = self.outbox.borrow_mut();
        if current.is_empty() {
            *current = outbox;
        }
    }

    /// Schedules a flush of the open blocks. It runs after the tasks that are ready now.
    pub(super) fn request_flush(&self) {
        if self.read().needs_flush() && !self.is_flush_due.replace(true) {
            self.flush_due.notify_one();
        }
    }

    /// Waits until a flush is due.
    pub(super) async fn flush_due(&self) {
        self.flush_due.notified().await;
        self.is_flush_due.set(false);
    }
}
