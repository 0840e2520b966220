//! Holds the shard of a worker, collects the actions that the shard requests, and schedules flushes.

use std::sync::OnceLock;
use std::task::{Context, Waker};

use atomic_refcell::{AtomicRef, AtomicRefCell, AtomicRefMut};
use broky_shard::{Outbox, Shard};

use crate::threads::{Flag, is_last_ready};

pub(super) struct OwnShard {
    shard: AtomicRefCell<Shard>,
    /// Actions that the shard has requested since the last [`OwnShard::take_actions`].
    outbox: AtomicRefCell<Outboxes>,
    is_flush_due: Flag,
    /// Whether the running task will look at `is_flush_due` itself.
    is_flush_held: Flag,
    /// Wakes the task that flushes.
    flusher: OnceLock<Waker>,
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
            is_flush_held: Flag::default(),
            flusher: OnceLock::new(),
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

    /// Schedules a flush, if the shard needs one. It runs after the tasks that are ready now. Returns whether one is due.
    #[inline]
    pub(super) fn request_flush(&self) -> bool {
        if !self.is_flush_due.get() && self.read().needs_flush() {
            self.is_flush_due.set(true);
            if !self.is_flush_held.get() {
                self.wake_flusher();
            }
        }
        self.is_flush_due.get()
    }

    /// Runs `work`. Also returns whether the caller must flush now: `work` has requested that, and no other task is ready.
    #[inline]
    pub(super) fn hold_flush<T>(&self, work: impl FnOnce() -> T) -> (T, bool) {
        let was_due = self.is_flush_due.get();
        self.is_flush_held.set(true);
        let done = work();
        self.is_flush_held.set(false);
        if was_due || !self.is_flush_due.get() {
            return (done, false);
        }
        let is_next = is_last_ready();
        if is_next {
            self.is_flush_due.set(false)
        } else {
            self.wake_flusher()
        }
        (done, is_next)
    }

    fn wake_flusher(&self) {
        self.flusher.get().into_iter().for_each(Waker::wake_by_ref);
    }

    /// Whether a flush was requested since the latest call. Each later request wakes the first caller.
    pub(super) fn take_flush_request(&self, cx: &Context<'_>) -> bool {
        self.flusher.get_or_init(|| cx.waker().clone());
        let is_due = self.is_flush_due.get();
        self.is_flush_due.set(false);
        is_due
    }
}
