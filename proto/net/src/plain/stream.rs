//! The two halves of a stream on a plain connection: [`Inflow`] receives, and [`Outflow`] sends.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame};

use super::calls::{Calls, Quiet, signed};
use super::frame::{DATA_BYTES_MAX, Fault, Kind, OTHER_BYTES_MAX};
use super::wire::{Position, Wire};
use super::{head, lock, store_waker, wake};
use crate::http2::Broken;

/// Removes the stream when both halves are dropped. Resets it, unless both sides have ended it.
#[derive(Debug)]
struct Handle {
    calls: Arc<Calls>,
    id: u32,
}

/// The receiving half of a stream.
#[derive(Debug)]
pub(crate) struct Inflow {
    handle: Arc<Handle>,
    /// The window that the peer knows, and the bytes that were read since the latest credit.
    window_bytes: u32,
    read_bytes: usize,
    is_ended: bool,
    quiet: Quiet,
}

/// The sending half of a stream, for [`send_body`].
#[derive(Debug)]
pub struct Outflow {
    handle: Arc<Handle>,
    /// The end of this stream's latest frame in the queue.
    last: Position,
    /// The credit that this half has taken from the table, and not used.
    credit: i64,
    /// The frame that waits for credit or for room.
    waiting: Option<(Kind, Bytes)>,
    quiet: Quiet,
}

/// The halves of a stream that the caller has just added to the table. `window_bytes` is the peer's first credit.
pub(super) fn halves(calls: &Arc<Calls>, id: u32, window_bytes: u32) -> (Inflow, Outflow) {
    let handle = Arc::new(Handle { calls: calls.clone(), id });
    let inflow =
        Inflow { handle: handle.clone(), window_bytes, read_bytes: 0, is_ended: false, quiet: Quiet::default() };
    (inflow, Outflow { handle, last: calls.wire.end(), credit: 0, waiting: None, quiet: Quiet::default() })
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut table = lock(&self.calls.table);
        let Some(stream) = table.streams.remove(&self.id) else { unreachable!("stream {} is dropped", self.id) };
        if stream.reset.is_none() && !(stream.has_sent_end && stream.trailers.is_some()) {
            self.calls.wire.answer(Kind::Reset, self.id, b"cancelled");
        }
        if table.is_closing && table.streams.is_empty() {
            wake(&table.task);
        }
    }
}

impl Inflow {
    /// The payload of the stream's `Head`.
    pub(super) fn poll_head(&mut self, cx: &Context<'_>) -> Poll<Result<Bytes, Broken>> {
        let mut table = lock(&self.handle.calls.table);
        let stream = table.held(self.handle.id);
        match (stream.head.take(), &stream.reset) {
            (Some(head), _) => Poll::Ready(Ok(head)),
            (None, Some(reason)) => Poll::Ready(Err(Broken::Stream(reason.clone()))),
            (None, None) => {
                self.quiet.end();
                store_waker(&mut stream.reader, cx);
                Poll::Pending
            }
        }
    }

    /// Whether [`Inflow::poll_frame`] would return `Pending`. May be false although it would.
    #[inline]
    pub(crate) fn is_quiet(&self, cx: &Context<'_>) -> bool {
        self.quiet.lasts(&self.handle.calls.changes, cx)
    }

    /// The next data, and at last the trailers, if there are any.
    #[inline]
    pub(crate) fn poll_frame(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let mut table = lock(&self.handle.calls.table);
        let stream = table.held(self.handle.id);
        let data = stream.inbox.pop();
        let is_open = stream.trailers.is_none() && stream.reset.is_none();
        if is_open && stream.inbox.is_empty() {
            self.quiet.begin(&self.handle.calls.changes, &mut stream.reader, cx);
        }
        if let Some(data) = data {
            self.read_bytes += data.len();
            if self.read_bytes >= self.window_bytes as usize / 4 {
                let before = std::mem::replace(&mut self.window_bytes, self.handle.calls.traffic.window_bytes());
                let read = u32::try_from(std::mem::take(&mut self.read_bytes)).unwrap_or(u32::MAX);
                let credit = read.saturating_add(self.window_bytes - before);
                stream.peer_credit += i64::from(credit);
                self.handle.calls.wire.answer(Kind::Credit, self.handle.id, &credit.to_be_bytes());
            }
            table.unread_bytes -= data.len();
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if is_open {
            return Poll::Pending;
        }
        if std::mem::replace(&mut self.is_ended, true) {
            return Poll::Ready(None);
        }
        Poll::Ready(match &stream.trailers {
            Some(text) if text.is_empty() => None,
            Some(text) => {
                let trailers = head::decode(text).ok_or(Broken::Plain(Fault::Malformed(Kind::End)));
                Some(trailers.map(|(_, trailers)| Frame::trailers(trailers)))
            }
            None => stream.reset.clone().map(|reason| Err(Broken::Stream(reason))),
        })
    }

    /// Whether the peer has ended the stream in order, and all its data is read.
    pub(crate) fn is_end_stream(&self) -> bool {
        let mut table = lock(&self.handle.calls.table);
        let stream = table.held(self.handle.id);
        stream.inbox.is_empty() && stream.trailers.as_ref().is_some_and(Bytes::is_empty)
    }
}

impl Drop for Inflow {
    fn drop(&mut self) {
        let mut table = lock(&self.handle.calls.table);
        let stream = table.held(self.handle.id);
        stream.is_unread = true;
        stream.reader = None;
        let unread_bytes: usize = std::iter::from_fn(|| stream.inbox.pop()).map(|data| data.len()).sum();
        table.unread_bytes -= unread_bytes;
    }
}

/// Sends a body until it ends, or until the stream breaks. An error of the body resets the stream.
///
/// While the stream has no credit or no room, this holds one chunk, and does not poll the body. It calls `flush` after it
/// has queued frames. That function must call [`Wire::flush`], at once or soon.
pub async fn send_body<B>(mut body: B, mut outflow: Outflow, flush: impl Fn(&Arc<Wire>))
where
    B: Body<Data = Bytes> + Unpin,
{
    // The frame that has opened the stream may still wait.
    let mut flushed = None;
    poll_fn(|cx| {
        let sent = outflow.poll_send(&mut body, cx);
        if flushed.replace(outflow.last) != Some(outflow.last) {
            flush(&outflow.handle.calls.wire);
        }
        sent
    })
    .await;
}

impl Outflow {
    /// Makes a `Head` the first frame.
    #[cfg(feature = "node")]
    pub(super) fn begin_with(&mut self, head: Bytes) {
        self.waiting = Some((Kind::Head, head));
    }

    /// Ready when the stream is broken.
    #[inline]
    pub(super) fn poll_reset(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.waiting.is_none() && self.quiet.lasts(&self.handle.calls.resets, cx) {
            Poll::Pending
        } else {
            self.wait(cx)
        }
    }

    fn wait(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut table = lock(&self.handle.calls.table);
        let stream = table.held(self.handle.id);
        if stream.reset.is_some() {
            return Poll::Ready(());
        }
        self.quiet.begin(&self.handle.calls.resets, &mut stream.writer, cx);
        stream.waits_for_room = self.waiting.is_some();
        if stream.waits_for_room {
            self.quiet.end();
        }
        Poll::Pending
    }

    #[inline]
    fn poll_send<B: Body<Data = Bytes> + Unpin>(&mut self, body: &mut B, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let Some((kind, payload)) = &self.waiting else {
                let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else { return self.poll_reset(cx) };
                self.waiting = Some(match frame.map(|frame| frame.map(Frame::into_data)) {
                    None => (Kind::End, Bytes::new()),
                    Some(Ok(Ok(data))) => (Kind::Data, data),
                    Some(Ok(Err(frame))) => (Kind::End, head::encode("", &frame.into_trailers().unwrap_or_default())),
                    Some(Err(_)) => return self.reset("the sender has failed"),
                });
                continue;
            };
            let kind = *kind;
            if kind != Kind::Data && payload.len() > OTHER_BYTES_MAX {
                return self.reset("the headers are too long");
            }
            // The second attempt covers credit or room that came before the waker was stored.
            if !self.try_send() {
                if self.poll_reset(cx).is_ready() {
                    return Poll::Ready(());
                }
                if !self.try_send() {
                    return Poll::Pending;
                }
            }
            if kind == Kind::End {
                lock(&self.handle.calls.table).held(self.handle.id).has_sent_end = true;
                return Poll::Ready(());
            }
        }
    }

    /// Queues the waiting frame, or its first part. Returns false without credit or room.
    fn try_send(&mut self) -> bool {
        let Handle { calls, id } = &*self.handle;
        let Some((kind, payload)) = &mut self.waiting else { return true };
        if *kind == Kind::Data && self.credit <= 0 {
            self.credit += std::mem::take(&mut lock(&calls.table).held(*id).credit);
            if self.credit <= 0 {
                return false;
            }
        }
        let part = (payload.len() > DATA_BYTES_MAX).then(|| payload.slice(..DATA_BYTES_MAX));
        let sent = part.as_ref().unwrap_or(payload);
        if !calls.wire.offer(&mut self.last, *kind, *id, sent) {
            return false;
        }
        self.credit -= if *kind == Kind::Data { signed(sent.len()) } else { 0 };
        match part {
            Some(_) => *payload = payload.slice(DATA_BYTES_MAX..),
            None => self.waiting = None,
        }
        true
    }

    fn reset(&self, reason: &str) -> Poll<()> {
        let Handle { calls, id } = &*self.handle;
        calls.change(true).held(*id).break_off(reason);
        calls.wire.answer(Kind::Reset, *id, reason.as_bytes());
        Poll::Ready(())
    }
}
