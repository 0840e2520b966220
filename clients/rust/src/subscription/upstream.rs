//! The requests that a subscription sends to its node: the opening request, credit for more messages, and progress
//! reports.
//!
//! Unsent credit is added up. A newer progress report or opening request replaces the unsent one. So there is no queue
//! that could grow.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use broky_proto::frame::encode;
use broky_proto::v1::{Progress, SubscribeRequest, subscribe_request::Request};
use bytes::Bytes;

use crate::sync::{lock, store_waker, wake};
use crate::transport::Outgoing;

/// Holds the requests of a subscription until [`UpstreamBody`] sends them.
#[derive(Default)]
pub(crate) struct Upstream(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of the current stream, counted from 1. The request body of an older stream ends when it sees that
    /// this number has changed.
    stream: u64,
    open: Option<Bytes>,
    credit: u64,
    progress: Option<Progress>,
    wants_cursors: bool,
    is_closed: bool,
    /// Waker of the task that sends the request body. Only set while there is nothing to send.
    body: Option<Waker>,
    /// Waker of the subscription's task. Only set while the subscription waits for a delivery.
    reader: Option<Waker>,
}

impl Upstream {
    /// Begins a stream with this opening request, and returns the stream's request body.
    pub(super) fn begin(self: &Arc<Self>, open: Bytes) -> UpstreamBody {
        let stream = self.change(|state| {
            state.stream += 1;
            state.credit = 0;
            state.progress = None;
            state.wants_cursors = false;
            state.open = Some(open);
            state.stream
        });
        UpstreamBody { upstream: Arc::clone(self), stream }
    }

    /// Allows the node to send this many more messages.
    pub(super) fn add_credit(&self, credit: u64) {
        self.change(|state| state.credit = state.credit.saturating_add(credit));
    }

    /// Reports the application's progress to the node.
    pub(super) fn report(&self, progress: Progress) {
        self.change(|state| state.progress = Some(progress));
    }

    /// Asks the node for the subscription's cursors.
    pub(super) fn ask_cursors(&self) {
        self.change(|state| state.wants_cursors = true);
    }

    /// Ends the subscription.
    pub(crate) fn close(&self) {
        let reader = self.change(|state| {
            state.is_closed = true;
            state.reader.take()
        });
        wake(reader);
    }

    /// Whether the subscription is closed. If not, a later call of [`Upstream::close`] wakes the task of `cx`.
    pub(super) fn poll_closed(&self, cx: &Context<'_>) -> bool {
        let mut state = lock(&self.0);
        store_waker(&mut state.reader, cx);
        state.is_closed
    }

    /// Changes the state under its lock. After unlocking, wakes the task that sends the request body.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.0);
        let (changed, body) = (change(&mut state), state.body.take());
        drop(state);
        wake(body);
        changed
    }
}

/// The request body of one stream. It sends the unsent requests of the subscription.
pub(super) struct UpstreamBody {
    upstream: Arc<Upstream>,
    stream: u64,
}

impl Outgoing for UpstreamBody {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut state = lock(&self.upstream.0);
        if state.is_closed || state.stream != self.stream {
            return Poll::Ready(None);
        }
        let request = if let Some(open) = state.open.take() {
            return Poll::Ready(Some(open));
        } else if state.credit > 0 {
            Request::Credit(std::mem::take(&mut state.credit))
        } else if std::mem::take(&mut state.wants_cursors) {
            Request::Cursors(true)
        } else if let Some(progress) = state.progress.take() {
            Request::Progress(progress)
        } else {
            store_waker(&mut state.body, cx);
            return Poll::Pending;
        };
        Poll::Ready(Some(encode(&SubscribeRequest { request: Some(request) })))
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::Open;
    use prost::Message as _;

    use super::*;

    fn open() -> Bytes {
        encode(&SubscribeRequest { request: Some(Request::Open(Open::default())) })
    }

    fn poll(body: &mut UpstreamBody) -> Poll<Option<Request>> {
        body.poll_next(&mut Context::from_waker(Waker::noop()))
            .map(|request| request.map(|framed| SubscribeRequest::decode(framed.slice(5..)).unwrap().request.unwrap()))
    }

    #[test]
    fn credit_goes_as_one_sum_behind_the_opening() {
        let upstream = Arc::new(Upstream::default());
        let mut body = upstream.begin(open());
        upstream.add_credit(3);
        upstream.add_credit(4);
        assert_eq!(poll(&mut body), Poll::Ready(Some(Request::Open(Open::default()))));
        assert_eq!(poll(&mut body), Poll::Ready(Some(Request::Credit(7))));
        assert!(poll(&mut body).is_pending());
    }

    #[test]
    fn body_of_an_older_stream_ends() {
        let upstream = Arc::new(Upstream::default());
        let mut old = upstream.begin(open());
        let mut new = upstream.begin(open());
        assert_eq!(poll(&mut old), Poll::Ready(None));
        assert!(matches!(poll(&mut new), Poll::Ready(Some(Request::Open(_)))));
        upstream.close();
        assert_eq!(poll(&mut new), Poll::Ready(None));
    }
}
