//! Holds the shard of a worker, collects the actions that the shard requests, and schedules flushes.

use std::cell::{Cell, Ref, RefCell, RefMut};

use broky_shard::{Outbox, Shard};
use tokio::sync::Notify;

pub(super) struct OwnShard {
    shard: RefCell<Shard>,
    /// Actions that the shard has requested since the last [`OwnShard::take_actions`].
    outbox: RefCell<Outbox>,
    is_flush_due: Cell<bool>,
    flush_due: Notify,
}

impl OwnShard {
    pub(super) fn new(shard: Shard, out: Outbox) -> Self {
        let (shard, outbox) = (RefCell::new(shard), RefCell::new(out));
        Self { shard, outbox, is_flush_due: Cell::new(false), flush_due: Notify::new() }
    }

    /// Takes the shard of a worker that has ended.
    pub(super) fn take(&self) -> Shard {
        self.shard.replace_with(|shard| Shard::new(shard.config().clone()))
    }

    pub(super) fn read(&self) -> Ref<'_, Shard> {
        self.shard.borrow()
    }

    /// Borrows the shard for a change that needs no [`Outbox`].
    pub(super) fn write(&self) -> RefMut<'_, Shard> {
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
