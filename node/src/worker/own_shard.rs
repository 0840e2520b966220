//! Holds the core of a worker with its shard, collects the core's effects, and schedules flushes.

use std::sync::OnceLock;
use std::task::{Context, Waker};

use atomic_refcell::{AtomicRef, AtomicRefCell, AtomicRefMut};
use broky_shard::{Outbox, Shard};

use super::peer::FrameQueue;
use super::requests::Caller;
use super::surroundings::Surroundings;
use crate::threads::{Flag, is_last_ready};

/// Another node gets the outcomes of its forwarded requests through a queue of frames.
pub(super) type Core = broky_host::worker::Core<Caller, FrameQueue>;
pub(super) type Effects = broky_host::worker::Effects<Caller, FrameQueue>;

pub(super) struct OwnShard {
    state: AtomicRefCell<State>,
    is_flush_due: Flag,
    /// Whether the running task will look at `is_flush_due` itself.
    is_flush_held: Flag,
    /// Wakes the task that flushes.
    flusher: OnceLock<Waker>,
}

struct State {
    core: Core,
    surroundings: Surroundings,
    /// The effects are large, so they change hands in a box, which is used again.
    effects: Box<Effects>,
    /// Empty boxes. Carrying out an effect can cause further ones, and each level needs its own box.
    #[expect(clippy::vec_box, reason = "only the boxes move")]
    spare: Vec<Box<Effects>>,
}

/// The result of [`OwnShard::step`].
pub(super) struct Stepped<T> {
    pub(super) done: T,
    /// `None` when there is nothing to carry out. Return the box with [`OwnShard::recycle`].
    pub(super) effects: Option<Box<Effects>>,
    pub(super) has_stored: bool,
}

impl OwnShard {
    /// `out` has the actions that the shard has requested so far. The first step returns them.
    pub(super) fn new(shard: Shard, out: Outbox, surroundings: Surroundings) -> Self {
        let mut effects = Box::<Effects>::default();
        effects.shard = out;
        Self {
            state: AtomicRefCell::new(State { core: Core::new(shard), surroundings, effects, spare: Vec::new() }),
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
        AtomicRef::map(self.core(), |core| &core.shard)
    }

    /// Borrows the shard for a change that needs no [`Outbox`].
    pub(super) fn write(&self) -> AtomicRefMut<'_, Shard> {
        AtomicRefMut::map(self.core_mut(), |core| &mut core.shard)
    }

    pub(super) fn core(&self) -> AtomicRef<'_, Core> {
        AtomicRef::map(self.state.borrow(), |state| &state.core)
    }

    /// Borrows the core for a change without effects.
    pub(super) fn core_mut(&self) -> AtomicRefMut<'_, Core> {
        AtomicRefMut::map(self.state.borrow_mut(), |state| &mut state.core)
    }

    /// Runs a poll of the core, which can only send posts.
    #[inline]
    pub(super) fn poll<T>(&self, poll: impl FnOnce(&mut Core, &mut Surroundings) -> T) -> T {
        let State { core, surroundings, .. } = &mut *self.state.borrow_mut();
        poll(core, surroundings)
    }

    /// Runs a step of the core, and takes its effects.
    #[inline]
    pub(super) fn step<T>(&self, step: impl FnOnce(&mut Core, &mut Surroundings, &mut Effects) -> T) -> Stepped<T> {
        let state = &mut *self.state.borrow_mut();
        let done = step(&mut state.core, &mut state.surroundings, &mut state.effects);
        let has_stored = std::mem::take(&mut state.effects.has_stored);
        Stepped { done, effects: state.take_effects(), has_stored }
    }

    /// Takes back effects that were carried out.
    pub(super) fn recycle(&self, effects: Box<Effects>) {
        debug_assert!(effects.is_empty(), "an effect was not carried out; the shard's are {:?}", effects.shard);
        self.state.borrow_mut().spare.push(effects);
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

impl State {
    fn take_effects(&mut self) -> Option<Box<Effects>> {
        if self.effects.is_empty() {
            return None;
        }
        let empty = self.spare.pop().unwrap_or_default();
        Some(std::mem::replace(&mut self.effects, empty))
    }
}
