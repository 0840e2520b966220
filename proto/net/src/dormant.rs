//! Skips the polls of a source that has not woken its task.
//!
//! A task often waits for a busy source and for a rare one, such as a timer. Each message then polls both.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::task::{Context, Poll, Wake, Waker};

/// Stands between a task and one rare source.
#[derive(Default, Debug)]
pub struct Dormant(Option<(Arc<Signal>, Waker)>);

#[derive(Debug)]
struct Signal {
    is_due: AtomicBool,
    task: Waker,
}

impl Dormant {
    /// Calls `poll`, unless it has returned `Pending` to this task and has not woken it since.
    #[inline]
    pub fn poll<T>(&mut self, cx: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        self.0.take_if(|(signal, _)| !signal.task.will_wake(cx.waker()));
        let (signal, waker) = self.0.get_or_insert_with(|| signal_for(cx));
        if !signal.is_due.load(Acquire) {
            return Poll::Pending;
        }
        signal.is_due.swap(false, AcqRel);
        let polled = poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            signal.is_due.store(true, Release);
        }
        polled
    }
}

/// Waits for a future that is rarely ready.
pub fn rarely<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let mut dormant = Dormant::default();
    poll_fn(move |cx| dormant.poll(cx, |cx| Pin::new(&mut future).poll(cx)))
}

#[cold]
fn signal_for(cx: &Context<'_>) -> (Arc<Signal>, Waker) {
    let signal = Arc::new(Signal { is_due: true.into(), task: cx.waker().clone() });
    (signal.clone(), signal.into())
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task() -> (Arc<Signal>, Waker) {
        let (signal, waker) = signal_for(&Context::from_waker(Waker::noop()));
        signal.is_due.store(false, Release);
        (signal, waker)
    }

    #[test]
    fn source_is_polled_after_its_wake_up_after_a_result_and_for_a_new_task() {
        let ((first, first_waker), (_, second_waker)) = (task(), task());
        let mut dormant = Dormant::default();
        let mut waker_of_poll = |task: &Waker, result: Poll<()>| {
            let mut waker = None;
            let _ = dormant.poll(&Context::from_waker(task), |cx| {
                waker = Some(cx.waker().clone());
                result
            });
            waker
        };
        let source = waker_of_poll(&first_waker, Poll::Pending).unwrap();
        assert!(waker_of_poll(&first_waker, Poll::Pending).is_none());
        source.wake();
        assert!(first.is_due.load(Acquire));
        assert!(waker_of_poll(&first_waker, Poll::Ready(())).is_some());
        assert!(waker_of_poll(&first_waker, Poll::Pending).is_some());
        assert!(waker_of_poll(&first_waker, Poll::Pending).is_none());
        assert!(waker_of_poll(&second_waker, Poll::Pending).is_some());
    }
}
