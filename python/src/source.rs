//! [`Source`]: a stream of the Rust client that several Python threads or tasks may read.
//!
//! The streams remember one waker. A source gives them a waker that wakes all readers.

use std::pin::Pin;

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_core::Stream;
use tokio::sync::Notify;

use crate::failure::Failure;
use crate::runtime::lock;

/// After this time without a wait, a task lets the other tasks of its event loop run.
const TURN: Duration = Duration::from_millis(3);

/// A stream with several readers.
pub(crate) struct Source<S> {
    /// The stream's name in errors.
    name: &'static str,
    /// `None` once the source is closed.
    stream: Mutex<Option<S>>,
    readers: Arc<Readers>,
    waker: Waker,
    turn: Turn,
}

/// The time until which calls need not wait. Without it, a busy stream or producer would starve the event loop.
#[derive(Default)]
pub(crate) struct Turn(Mutex<Option<Instant>>);

#[derive(Default)]
struct Readers(Notify);

impl<S: Stream + Unpin> Source<S> {
    pub(crate) fn new(name: &'static str, stream: S) -> Self {
        let readers = Arc::new(Readers::default());
        let waker = Waker::from(Arc::clone(&readers));
        Self { name, stream: Mutex::new(Some(stream)), readers, waker, turn: Turn::default() }
    }

    /// The next item, if it is there and the caller's turn is not over. Otherwise the caller uses [`Source::next`].
    pub(crate) fn take(&self) -> Result<Option<S::Item>, Failure> {
        if self.turn.lasts() { self.poll() } else { Ok(None) }
    }

    /// Waits for the next item. Cancelling the call loses nothing.
    pub(crate) async fn next(&self, timeout: Option<Duration>) -> Result<S::Item, Failure> {
        self.turn.renew().await;
        let next = async {
            loop {
                // Register before the poll, or a wake-up between the two would be lost.
                let woken = self.readers.0.notified();
                if let Some(item) = self.poll()? {
                    return Ok(item);
                }
                woken.await;
                self.turn.begin();
            }
        };
        match timeout {
            Some(timeout) => tokio::time::timeout(timeout, next).await.map_err(|_| Failure::timed_out(timeout))?,
            None => next.await,
        }
    }

    /// The next item, if it is there.
    pub(crate) fn poll(&self) -> Result<Option<S::Item>, Failure> {
        let mut stream = self.stream();
        let polled = stream.as_mut().map(|stream| Pin::new(stream).poll_next(&mut Context::from_waker(&self.waker)));
        match polled {
            Some(Poll::Ready(Some(item))) => Ok(Some(item)),
            Some(Poll::Pending) => Ok(None),
            Some(Poll::Ready(None)) | None => {
                // The stream wakes only the reader that finds it waiting.
                self.waker.wake_by_ref();
                Err(Failure::closed(self.name))
            }
        }
    }

    /// Makes the next call of [`Source::next`] let other tasks run first.
    pub(crate) fn end_turn(&self) {
        *lock(&self.turn.0) = None;
    }

    pub(crate) fn stream(&self) -> MutexGuard<'_, Option<S>> {
        lock(&self.stream)
    }

    /// Ends all reads, and returns the stream. `None` if the source was already closed.
    pub(crate) fn close(&self) -> Option<S> {
        let stream = self.stream().take();
        self.waker.wake_by_ref();
        stream
    }
}

impl Turn {
    pub(crate) fn lasts(&self) -> bool {
        lock(&self.0).is_some_and(|end| Instant::now() < end)
    }

    fn begin(&self) {
        *lock(&self.0) = Some(Instant::now() + TURN);
    }

    /// If the turn is over, lets other tasks run, and begins a new turn.
    pub(crate) async fn renew(&self) {
        if !self.lasts() {
            tokio::task::yield_now().await;
            self.begin();
        }
    }
}

impl Wake for Readers {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}
