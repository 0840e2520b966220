//! Holds the shard of a worker, collects the actions that the shard requests, and schedules flushes.

use atomic_refcell::{AtomicRef, AtomicRefCell, AtomicRefMut};
use broky_shard::{Outbox, Shard};
use tokio::sync::Notify;

use crate::threads::Flag;

pub(super) struct OwnShard {
    shard: AtomicRefCell<Shard>,
    /// Actions that the shard has requested since the last [`OwnShard::take_actions`].
    outbox: AtomicRefCell<Outboxes>,
    is_flush_due: Flag,
    flush_due: Notify,
}

/// An outbox is large, so it changes hands in a box, and is used again.
struct Outboxes {
    current: Box<Outbox>,
    /// Empty outboxes. Carrying out an action can cause further ones, and each level needs its own outbox.
    #[expect(clippy::vec_box, reason = "only the boxes move")]
    spare: Vec<Box<Outbox>>,
}

impl OwnShard {
    pub(super) fn new(shard: Shard, out: Outbox) -> Self {
        Self {
            shard: AtomicRefCell::new(shard),
            outbox: AtomicRefCell::new(Outboxes { current: Box::new(out), spare: Vec::new() }),
            is_flush_due: Flag::default(),
            flush_due: Notify::new(),
        }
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
        change(&mut self.shard.borrow_mut(), &mut self.outbox.borrow_mut().current)
    }

    /// Passes the shard's outbox to `carry_out`, which must execute and remove all actions in it. Skips an empty outbox.
    pub(super) fn take_actions(&self, carry_out: impl FnOnce(&mut Outbox)) {
        let mut outboxes = self.outbox.borrow_mut();
        if outboxes.current.is_empty() {
            return;
        }
        let empty = outboxes.spare.pop().unwrap_or_default();
        let mut outbox = std::mem::replace(&mut outboxes.current, empty);
        drop(outboxes);
        carry_out(&mut outbox);
        debug_assert!(outbox.is_empty(), "{outbox:?} was not carried out");
        self.outbox.borrow_mut().spare.push(outbox);
    }

    /// Schedules a flush of the open blocks. It runs after the tasks that are ready now.
    pub(super) fn request_flush(&self) {
        if !self.is_flush_due.get() && self.read().needs_flush() {
            self.is_flush_due.set(true);
            self.flush_due.notify_one();
        }
    }

    /// Waits until a flush is due.
    pub(super) async fn flush_due(&self) {
        self.flush_due.notified().await;
        self.is_flush_due.set(false);
    }
}
