//! The task that sends the requests of a call. The source of the requests may do a step of that task itself.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};

use super::body::{RequestBody, Requests};
use crate::sync::lock;

/// The future that sends a body. `None` after its end.
type Work = Option<Pin<Box<dyn Future<Output = ()> + Send>>>;

/// A handle on the task that sends a body. It does not keep the stream open.
#[derive(Clone, Default)]
pub(crate) struct Sending(Weak<Mutex<Work>>);

impl Sending {
    /// Returns the task that sends `body` with `send`. A stream of requests gets a handle on this task.
    pub(super) fn task<F: Future<Output = ()> + Send + 'static>(
        mut body: RequestBody,
        send: impl FnOnce(Requests) -> F,
    ) -> impl Future<Output = ()> {
        let work: Arc<Mutex<Work>> = Arc::default();
        if let RequestBody::Stream(requests) = &mut body {
            requests.attach(Self(Arc::downgrade(&work)));
        }
        *lock(&work) = Some(Box::pin(send(Requests::of(body))));
        poll_fn(move |cx| poll(&mut lock(&work), cx))
    }

    /// Replaces a call of `task.wake()`: sends the waiting requests now. This never waits, and leaves the rest to the task.
    ///
    /// The caller must not hold a lock that the body takes.
    pub(crate) fn run(&self, task: Waker) {
        let polled =
            self.0.upgrade().and_then(|work| Some(poll(&mut *work.try_lock().ok()?, &mut Context::from_waker(&task))));
        if polled != Some(Poll::Pending) {
            task.wake();
        }
    }
}

fn poll(work: &mut Work, cx: &mut Context<'_>) -> Poll<()> {
    if let Some(future) = work {
        ready!(future.as_mut().poll(cx));
    }
    *work = None;
    Poll::Ready(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use broky_net::http2::{KeepAlive, Window};
    use broky_net::plain::{self, Link};
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::transport::Outgoing;

    #[derive(Default)]
    struct Source {
        request: Option<Bytes>,
        sending: Sending,
        task: Option<Waker>,
    }

    impl Outgoing for Arc<Mutex<Source>> {
        fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
            lock(self).task = Some(cx.waker().clone());
            lock(self).request.take().map_or(Poll::Pending, |request| Poll::Ready(Some(request)))
        }

        fn attach(&mut self, sending: Sending) {
            lock(self).sending = sending;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn caller_fills_the_socket_and_the_tasks_write_the_rest() {
        let (socket, mut peer) = tokio::io::duplex(100);
        let hour = Duration::from_secs(3600);
        let link = Link::new(socket, Window::fixed(1 << 20), KeepAlive { interval: hour, timeout: hour });
        let (caller, running) = plain::connect(link, 1 << 20);
        let (_response, outflow) = caller.call(&http::Request::new(())).unwrap();
        let source = Arc::<Mutex<Source>>::default();
        let body = RequestBody::Stream(Box::new(Arc::clone(&source)));
        tokio::spawn(running);
        tokio::spawn(Sending::task(body, |body| plain::send_body(body, outflow, |wire| wire.flush())));
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut bytes = [0; 900];
        assert!(peer.read(&mut bytes).await.unwrap() < 100, "the head of the call");

        let Source { sending, task, .. } = std::mem::take(&mut *lock(&source));
        lock(&source).request = Some(vec![7; 1_000].into());
        sending.run(task.unwrap());
        assert_eq!(peer.read(&mut bytes).now_or_never().unwrap().unwrap(), 100);
        tokio::time::timeout(hour / 2, peer.read_exact(&mut bytes)).await.unwrap().unwrap();
        assert_eq!(bytes, [7; 900]);
    }
}
