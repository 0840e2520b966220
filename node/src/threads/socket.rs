//! A connection that follows its worker from thread to thread.
//!
//! A socket belongs to the runtime of one thread. After its worker has moved, that thread still reports the socket's next
//! event. Then the socket moves too. So a move costs nothing for a quiet connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use broky_net::tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{THREAD, TRANSFERS};

/// Reads and writes must use the waker of one task.
#[derive(Debug)]
pub(crate) struct Movable {
    /// `None` after a move has failed.
    stream: Option<Stream>,
    thread: Option<usize>,
    stays: bool,
}

impl Movable {
    /// The worker may have moved during the handshake, so the first use registers the socket again.
    pub(crate) fn new(stream: Stream) -> Self {
        Self { stream: Some(stream), thread: None, stays: false }
    }

    /// For a tunnel through a third node, which cannot be detached.
    pub(crate) fn staying(stream: Stream) -> Self {
        Self { stays: true, ..Self::new(stream) }
    }

    pub(crate) fn get(&self) -> io::Result<&Stream> {
        self.stream.as_ref().ok_or_else(broken)
    }

    /// Only reads move the socket, because it then seems full until the runtime has looked for input.
    #[inline]
    fn here(&mut self, cx: &Context<'_>) -> io::Result<Pin<&mut Stream>> {
        if self.thread != THREAD.get() && !self.stays {
            self.move_here(cx)?;
        }
        self.pinned()
    }

    #[cold]
    fn move_here(&mut self, cx: &Context<'_>) -> io::Result<()> {
        self.thread = THREAD.get();
        if let Some(stream) = self.stream.take() {
            self.stream = Some(stream.detach()?.attach()?);
            // The task may have waited for the other direction, and the old runtime had that waker.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    fn pinned(&mut self) -> io::Result<Pin<&mut Stream>> {
        self.stream.as_mut().map(Pin::new).ok_or_else(broken)
    }
}

fn count(bytes: usize) -> usize {
    let (transfers, all_bytes) = TRANSFERS.get();
    TRANSFERS.set((transfers + 1, all_bytes + bytes));
    crate::memory::process::note_transfer(bytes);
    bytes
}

fn broken() -> io::Error {
    io::ErrorKind::NotConnected.into()
}

impl AsyncRead for Movable {
    #[inline]
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = out.remaining();
        self.here(cx)?.poll_read(cx, out).map_ok(|()| _ = count(room - out.remaining()))
    }
}

impl AsyncWrite for Movable {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.pinned()?.poll_write(cx, bytes).map_ok(count)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.pinned()?.poll_write_vectored(cx, bytes).map_ok(count)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(Stream::is_write_vectored)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pinned()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pinned()?.poll_shutdown(cx)
    }
}
