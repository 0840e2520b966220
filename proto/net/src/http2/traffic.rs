//! Counts the bytes that a connection receives.
//!
//! h2 stops reading while a ping or its answer waits for the socket. Behind a large frame on a slow link, that lasts for
//! seconds. So a blocked write reads a little ahead, and the peer's signs of life still count.
//!
//! Otherwise h2 reads until the socket is empty. A fast sender would fill its whole window before a stream's task runs. So the
//! reading gives way to other tasks after each [`TURN_BYTES`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

const AHEAD_BYTES_MAX: usize = 16 << 10;
const TURN_BYTES: usize = 1 << 20;

/// The received traffic of one connection, including incomplete frames. Clones share the counters.
#[derive(Clone, Debug)]
pub struct Traffic(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    opened_at: Instant,
    /// The time from `opened_at` to the latest received byte.
    heard_ns: AtomicU64,
    received_bytes: AtomicU64,
    window_bytes: AtomicU32,
    /// The highest rate at which the application has read a stream since [`Traffic::take_rate`], in bytes per second.
    rate: AtomicU64,
}

/// A byte stream that updates a [`Traffic`].
#[derive(Debug)]
pub(super) struct Metered<S> {
    stream: S,
    traffic: Traffic,
    /// The bytes that blocked writes have read.
    ahead: Vec<u8>,
    /// The bytes that have arrived since the reading last gave way.
    turn_bytes: usize,
}

impl Traffic {
    /// The traffic of a connection that opens now.
    #[must_use]
    pub fn new(window_bytes: u32) -> Self {
        Self(Arc::new(Counters {
            opened_at: Instant::now(),
            heard_ns: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            window_bytes: AtomicU32::new(window_bytes),
            rate: AtomicU64::new(0),
        }))
    }

    /// When the latest byte arrived. Before the first byte: when the connection opened.
    #[must_use]
    pub fn heard_at(&self) -> Instant {
        self.0.opened_at + Duration::from_nanos(self.0.heard_ns.load(Relaxed))
    }

    /// All bytes that have arrived.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.0.received_bytes.load(Relaxed)
    }

    pub(crate) fn note_received(&self, bytes: usize) {
        let counters = &self.0;
        counters.received_bytes.fetch_add(bytes as u64, Relaxed);
        counters.heard_ns.store(counters.opened_at.elapsed().as_nanos().try_into().unwrap_or(u64::MAX), Relaxed);
    }

    pub(super) fn meter<S>(&self, stream: S) -> Metered<S> {
        Metered { stream, traffic: self.clone(), ahead: Vec::new(), turn_bytes: 0 }
    }

    /// The present window of each stream.
    #[must_use]
    pub fn window_bytes(&self) -> u32 {
        self.0.window_bytes.load(Relaxed)
    }

    pub(super) fn set_window_bytes(&self, bytes: u32) {
        self.0.window_bytes.store(bytes, Relaxed);
    }

    pub(super) fn note_rate(&self, bytes_per_second: u64) {
        self.0.rate.fetch_max(bytes_per_second, Relaxed);
    }

    pub(super) fn take_rate(&self) -> Option<u64> {
        (self.0.rate.load(Relaxed) > 0).then(|| self.0.rate.swap(0, Relaxed))
    }
}

impl<S: AsyncRead + Unpin> Metered<S> {
    fn after_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_pending() && self.ahead.len() < AHEAD_BYTES_MAX {
            let mut bytes = [0; 1 << 10];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(self.poll_stream(cx, &mut read))?;
            if !read.filled().is_empty() {
                self.ahead.extend_from_slice(read.filled());
                cx.waker().wake_by_ref();
            }
        }
        written
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, out))?;
        if out.filled().len() == before {
            return Poll::Ready(Ok(()));
        }
        self.turn_bytes += out.filled().len() - before;
        self.traffic.note_received(out.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.turn_bytes >= TURN_BYTES {
            self.turn_bytes = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.ahead.is_empty() {
            return self.poll_stream(cx, out);
        }
        let count = self.ahead.len().min(out.remaining());
        out.put_slice(self.ahead.drain(..count).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bytes);
        self.after_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(cx, written)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
