//! An unbounded queue with one reader.
//!
//! tokio's channel takes several times the instructions for a message that arrives alone. Under a light load, each post does.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker, ready};

use tokio::task::coop::poll_proceed;

use super::lock;

/// An empty queue keeps room for at most this many messages.
const KEPT_MAX: usize = 64;

pub(crate) struct Sender<T>(Arc<Mutex<Queue<T>>>);

/// Dropping this value drops the queued messages, and all later ones.
pub(crate) struct Receiver<T>(Arc<Mutex<Queue<T>>>);

struct Queue<T> {
    messages: VecDeque<T>,
    reader: Option<Waker>,
    is_closed: bool,
}

/// The receiver is gone.
#[derive(Debug)]
pub(crate) struct Closed;

pub(crate) fn open<T>() -> (Sender<T>, Receiver<T>) {
    let queue = Arc::new(Mutex::new(Queue { messages: VecDeque::new(), reader: None, is_closed: false }));
    (Sender(queue.clone()), Receiver(queue))
}

impl<T> Sender<T> {
    pub(crate) fn send(&self, message: T) -> Result<(), Closed> {
        let mut queue = lock(&self.0);
        if queue.is_closed {
            return Err(Closed);
        }
        queue.messages.push_back(message);
        let reader = queue.reader.take();
        drop(queue);
        reader.into_iter().for_each(Waker::wake);
        Ok(())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> std::fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl<T> Receiver<T> {
    /// Each message takes a part of tokio's budget, so that a flood ends the turn.
    pub(crate) fn next(&mut self) -> impl Future<Output = T> {
        poll_fn(|cx| {
            let mut queue = lock(&self.0);
            if queue.messages.is_empty() {
                queue.messages.shrink_to(KEPT_MAX);
                queue.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            ready!(poll_proceed(cx)).made_progress();
            queue.messages.pop_front().map_or(Poll::Pending, Poll::Ready)
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).messages.is_empty()
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        // Dropping a message may send another one, so it happens outside of the lock.
        let closed = Queue { messages: VecDeque::new(), reader: None, is_closed: true };
        let queue = std::mem::replace(&mut *lock(&self.0), closed);
        drop(queue);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_of_another_thread_arrive_in_order_until_the_receiver_is_dropped() {
        let (sender, mut receiver) = open();
        let held = Arc::new(());
        let (copy, token) = (sender.clone(), held.clone());
        let sending = std::thread::spawn(move || (0..=10_000).for_each(|it| copy.send((it, token.clone())).unwrap()));
        for number in 0..10_000 {
            assert_eq!(receiver.next().await.0, number);
        }
        sending.join().unwrap();
        drop(receiver);
        assert!(sender.send((0, held.clone())).is_err());
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
