//! The bodies of requests and responses.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::buf::Chain;
use bytes::{Buf, Bytes};
use h2::{Reason, RecvStream, SendStream};
use http_body::{Body, Frame};
use tokio::time::Instant;

use super::{Broken, Traffic};
use crate::plain::Inflow;

/// A body that the peer sends, in either framing. Reading a chunk returns its part of the window, so a reader that stops also stops the
/// peer.
#[derive(Debug)]
pub struct Received {
    source: Source,
    traffic: Traffic,
    /// The start of the current measurement of the rate, and the bytes read since then.
    measured: (Instant, u64),
}

#[derive(Debug)]
enum Source {
    Http2(RecvStream),
    Plain(Inflow),
}

impl Received {
    pub(super) fn new(stream: RecvStream, traffic: Traffic) -> Self {
        Self { source: Source::Http2(stream), traffic, measured: (Instant::now(), 0) }
    }

    pub(crate) fn plain(inflow: Inflow, traffic: Traffic) -> Self {
        Self { source: Source::Plain(inflow), traffic, measured: (Instant::now(), 0) }
    }

    /// Whether a poll would return `Pending`. This costs far less, but may be false although it would.
    #[inline]
    #[must_use]
    pub fn is_quiet(&self, cx: &Context<'_>) -> bool {
        matches!(&self.source, Source::Plain(inflow) if inflow.is_quiet(cx))
    }

    fn note_read(&mut self, bytes: usize) {
        let (since, total) = &mut self.measured;
        *total += bytes as u64;
        // One window may have waited in memory. Two windows need at least one round trip.
        if *total >= 2 * u64::from(self.traffic.window_bytes()) {
            let micros = u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.traffic.note_rate(*total * 1_000_000 / micros.max(1));
            self.measured = (Instant::now(), 0);
        }
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = Broken;

    #[inline]
    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let next = ready!(match &mut self.source {
            Source::Http2(stream) => poll_http2(stream, cx).map_err(Broken::Http2),
            Source::Plain(inflow) => inflow.poll_frame(cx),
        });
        if let Some(chunk) = next.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            self.note_read(chunk.len());
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Http2(stream) => stream.is_end_stream(),
            Source::Plain(inflow) => inflow.is_end_stream(),
        }
    }
}

fn poll_http2(stream: &mut RecvStream, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
    let next = match ready!(stream.poll_data(cx)) {
        // The release fails only when the stream has ended, and then needs no window.
        Some(data) => {
            Some(data.inspect(|chunk| drop(stream.flow_control().release_capacity(chunk.len()))).map(Frame::data))
        }
        None => ready!(stream.poll_trailers(cx)).transpose().map(|trailers| trailers.map(Frame::trailers)),
    };
    // With this reset, a peer ends a stream early without a fault (RFC 9113, section 8.1).
    Poll::Ready(next.filter(|next| !next.as_ref().is_err_and(|error| error.reason() == Some(Reason::NO_ERROR))))
}

/// A piece of a body that [`send_body`] can send.
pub trait Chunk: Buf {
    /// The piece that ends a body without trailers.
    fn empty() -> Self;
}

impl Chunk for Bytes {
    fn empty() -> Self {
        Self::new()
    }
}

impl Chunk for Chain<Bytes, Bytes> {
    fn empty() -> Self {
        Bytes::new().chain(Bytes::new())
    }
}

/// Sends a body until it ends, or until the stream breaks. An error of the body resets the stream.
///
/// While the peer's window or h2's buffer is full, this holds one chunk, and does not poll the body.
pub async fn send_body<B>(mut body: B, mut stream: SendStream<B::Data>)
where
    B: Body<Data: Chunk> + Unpin,
{
    let mut waiting = None;
    if poll_fn(|cx| poll_send(&mut body, &mut stream, &mut waiting, cx)).await.is_err() {
        stream.send_reset(Reason::INTERNAL_ERROR);
    }
}

fn poll_send<B>(
    body: &mut B,
    stream: &mut SendStream<B::Data>,
    waiting: &mut Option<B::Data>,
    cx: &mut Context<'_>,
) -> Poll<Result<(), h2::Error>>
where
    B: Body<Data: Chunk> + Unpin,
{
    loop {
        if waiting.as_ref().is_some_and(Buf::has_remaining) {
            while stream.capacity() == 0 {
                ready!(stream.poll_capacity(cx)).ok_or(Reason::STREAM_CLOSED)??;
            }
        }
        if let Some(chunk) = waiting.take() {
            let is_last = body.is_end_stream();
            stream.send_data(chunk, is_last)?;
            if is_last {
                return Poll::Ready(Ok(()));
            }
        }
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
            return stream.poll_reset(cx).map_ok(drop);
        };
        let Some(frame) = frame else { return Poll::Ready(stream.send_data(Chunk::empty(), true)) };
        match frame.map_err(|_| Reason::INTERNAL_ERROR)?.into_data() {
            Ok(chunk) => {
                // One byte is enough, because h2 buffers the rest of the chunk.
                stream.reserve_capacity(1);
                *waiting = Some(chunk);
            }
            Err(frame) => return Poll::Ready(stream.send_trailers(frame.into_trailers().unwrap_or_default())),
        }
    }
}
