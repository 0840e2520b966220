//! The socket of a plain connection, and the frames that wait for it.
//!
//! Any task may queue frames, and write them with [`Wire::flush`]. When the socket is full, the wire is *blocked*. Then
//! only the task of the [`Link`](super::Link) writes, because the socket wakes that task.
//!
//! **Invariant:** the queue is bounded when the peer never reads. Above [`QUEUE_BYTES`], a stream may add a frame only after
//! its previous one is written. That also makes the streams take turns.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::frame::{Fault, HEADER_BYTES, Kind, header};
use super::{lock, store_waker, wake};
use crate::http2::Broken;

/// The queue that the streams share without taking turns: 256 KiB.
const QUEUE_BYTES: u64 = 256 << 10;
/// A peer that lets this many bytes of pongs, resets and credits wait does not read: 256 KiB.
const CONTROL_BYTES_MAX: usize = 256 << 10;
/// A longer payload is sent from its own memory.
const COPIED_BYTES_MAX: usize = 1 << 10;
/// An empty queue keeps a buffer up to this size.
const KEPT_BYTES_MAX: usize = 8 << 10;
const SLICES_MAX: usize = 64;

pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// The sending side of a plain connection. After the connection has ended, it drops all frames.
pub struct Wire(Mutex<State>);

/// The number of bytes that a connection has queued before some moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct Position(u64);

#[derive(Default)]
struct State {
    /// `None` after the end.
    socket: Option<Box<dyn Socket>>,
    /// The waker of the link's task.
    link: Option<Waker>,
    /// The queue is `chunks`, and then `tail`.
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
    queued: Position,
    written: Position,
    is_blocked: bool,
    /// Whether a blocked queue has shrunk since [`Wire::take_room`].
    has_new_room: bool,
    /// The bytes of the control frames since this position. The count restarts when the position is written.
    control: (Position, usize),
    /// The link reports this error after the frames that have arrived.
    error: Option<Broken>,
}

impl Wire {
    pub(super) fn new(socket: Box<dyn Socket>) -> Self {
        Self(Mutex::new(State { socket: Some(socket), ..State::default() }))
    }

    /// Queues a frame whose payload consists of `parts`. The caller must bound these frames, and must flush.
    ///
    /// # Panics
    /// When the payload is too long for its kind.
    pub fn send(&self, kind: Kind, stream: u32, parts: &[&Bytes]) {
        lock(&self.0).append(kind, stream, parts);
    }

    /// Queues a frame that the peer has caused, and lets the link write it.
    ///
    /// # Panics
    /// When the payload is too long for its kind.
    pub fn answer(&self, kind: Kind, stream: u32, payload: &[u8]) {
        let state = &mut *lock(&self.0);
        if state.control.0 < state.written {
            state.control = (state.queued, 0);
        }
        state.control.1 += HEADER_BYTES + payload.len();
        if state.control.1 > CONTROL_BYTES_MAX {
            state.fail(Fault::NotReading.into());
        }
        state.append(kind, stream, &[&Bytes::copy_from_slice(payload)]);
        wake(&state.link);
    }

    /// Writes the queued frames, as far as the socket takes them. The link writes the rest.
    pub fn flush(&self) {
        lock(&self.0).flush();
    }

    /// Ends the connection, because it has stalled.
    pub fn abandon(&self) {
        let state = &mut *lock(&self.0);
        state.fail(Broken::Io(io::ErrorKind::TimedOut.into()));
        wake(&state.link);
    }

    /// Queues a frame of a stream whose previous frame ends at `last`. Returns false if the stream must wait: for room, or for
    /// the end of a broken connection.
    pub(super) fn offer(&self, last: &mut Position, kind: Kind, stream: u32, payload: &Bytes) -> bool {
        let state = &mut *lock(&self.0);
        if state.is_full() {
            state.flush();
        }
        if state.is_full() && *last > state.written || state.socket.is_none() || state.error.is_some() {
            return false;
        }
        state.append(kind, stream, &[payload]);
        *last = state.queued;
        true
    }

    /// The end of the queue. A new stream starts with it, so that a peer gains no room by opening streams.
    pub(super) fn end(&self) -> Position {
        lock(&self.0).queued
    }

    /// Whether streams that wait for room should try again.
    pub(super) fn take_room(&self) -> bool {
        std::mem::take(&mut lock(&self.0).has_new_room)
    }

    /// For the link's task: continues to write, and reads.
    #[inline]
    pub(super) fn poll_read(&self, cx: &mut Context<'_>, mut into: impl BufMut) -> Poll<Result<usize, Broken>> {
        let state = &mut *lock(&self.0);
        store_waker(&mut state.link, cx);
        if state.written < state.queued || state.is_blocked {
            state.write(cx);
        }
        let Some(socket) = &mut state.socket else { unreachable!("only the end of the link closes the socket") };
        if !matches!(state.error, Some(Broken::Plain(_)))
            && let Poll::Ready(read) = pin!(socket.read_buf(&mut into)).poll(cx)
        {
            return Poll::Ready(read.map_err(Broken::Io));
        }
        state.error.take().map_or(Poll::Pending, |error| Poll::Ready(Err(error)))
    }

    /// For the link's task: writes all frames, and then ends this side of the connection.
    pub(super) fn poll_finish(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *lock(&self.0);
        ready!(state.poll_write(cx))?;
        state.socket.as_mut().map_or(Poll::Ready(Ok(())), |socket| Pin::new(socket).poll_shutdown(cx))
    }

    /// Closes the socket, and frees the queued frames.
    pub(super) fn close(&self) {
        let closed = std::mem::take(&mut *lock(&self.0));
        drop(closed);
    }
}

impl std::fmt::Debug for Wire {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wire").finish_non_exhaustive()
    }
}

impl State {
    fn is_full(&self) -> bool {
        self.queued.0 - self.written.0 >= QUEUE_BYTES
    }

    #[inline]
    fn append(&mut self, kind: Kind, stream: u32, parts: &[&Bytes]) {
        if self.socket.is_none() || self.error.is_some() {
            return;
        }
        let len = parts.iter().map(|part| part.len()).sum();
        self.tail.extend_from_slice(&header(kind, stream, len));
        for part in parts {
            if part.len() <= COPIED_BYTES_MAX {
                self.tail.extend_from_slice(part);
            } else {
                self.chunks.extend((!self.tail.is_empty()).then(|| self.tail.split().freeze()));
                self.chunks.push_back(Bytes::clone(part));
            }
        }
        self.queued.0 += (HEADER_BYTES + len) as u64;
    }

    /// Writes for any task. A full socket wakes the link, which has no waker only before its first poll.
    fn flush(&mut self) {
        if self.written < self.queued
            && !self.is_blocked
            && let Some(link) = self.link.take()
        {
            self.write(&mut Context::from_waker(&link));
            self.link = Some(link);
            if self.error.is_some() {
                wake(&self.link);
            }
        }
        self.is_blocked |= self.link.is_none() && self.socket.is_some();
    }

    fn write(&mut self, cx: &mut Context<'_>) {
        let before = self.written;
        let outcome = self.poll_write(cx);
        self.has_new_room |= self.is_blocked && (self.written > before || outcome.is_ready());
        self.is_blocked = outcome.is_pending();
        if let Poll::Ready(Err(error)) = outcome {
            self.fail(Broken::Io(error));
        }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.queued {
            let Some(socket) = self.socket.as_mut().map(Pin::new) else { break };
            let count = if self.chunks.is_empty() {
                ready!(socket.poll_write(cx, &self.tail))?
            } else {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let pieces = self.chunks.iter().map(|chunk| &chunk[..]).chain([&self.tail[..]]);
                let used = slices.iter_mut().zip(pieces).map(|(slice, piece)| *slice = IoSlice::new(piece)).count();
                ready!(socket.poll_write_vectored(cx, slices.split_at(used).0))?
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.advance(count);
        }
        self.socket.as_mut().map_or(Poll::Ready(Ok(())), |socket| Pin::new(socket).poll_flush(cx))
    }

    fn advance(&mut self, mut count: usize) {
        self.written.0 += count as u64;
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.len() <= count) {
            count -= chunk.len();
        }
        match self.chunks.front_mut() {
            Some(chunk) => chunk.advance(count),
            None if count < self.tail.len() => self.tail.advance(count),
            None if self.is_blocked || self.tail.capacity() > KEPT_BYTES_MAX => self.tail = BytesMut::new(),
            None => self.tail.clear(),
        }
    }

    fn fail(&mut self, error: Broken) {
        self.error.get_or_insert(error);
        self.chunks.clear();
        self.tail = BytesMut::new();
        self.written = self.queued;
    }
}
