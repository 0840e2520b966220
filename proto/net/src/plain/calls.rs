//! The calls of a plain connection: the state of each stream, and the effect of each received frame on it.
//!
//! Each direction of a stream has a *credit*. A sender with any credit may send a whole frame, so a window does not cut
//! messages apart. A stream therefore holds at most its window and one frame.
//!
//! A stream stays in the table until this side has dropped both its halves. So a peer cannot exceed the limit of streams
//! by resetting them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};

use super::frame::{Fault, Frame, Kind, READ_BYTES_MAX};
use super::link::Link;
use super::wire::Wire;
use super::{lock, store_waker, wake};
use crate::http2::{Broken, Traffic};

/// When a shorter payload must wait behind others, it is copied. Otherwise it would keep the whole read buffer in memory.
const COPIED_BYTES_MAX: usize = READ_BYTES_MAX / 4;

/// The state that the streams of a connection share. Lock `table` before the wire, never after it.
#[derive(Debug)]
pub(super) struct Calls {
    pub(super) wire: Arc<Wire>,
    pub(super) traffic: Traffic,
    pub(super) table: Mutex<Table>,
    /// Counts the calls of [`Calls::change`].
    pub(super) changes: AtomicU64,
    /// Counts those that may have reset a stream.
    pub(super) resets: AtomicU64,
}

/// Lets a half of a stream skip the table. Its task polls it several times for each message, and mostly nothing has arrived.
#[derive(Default, Debug)]
pub(super) struct Quiet {
    /// The count of the changes that concern the half, when it last had to wait.
    changes: u64,
    /// The waker that the stream has for this half. `None` when the half must look into the table.
    waker: Option<Waker>,
}

impl Calls {
    /// Locks the table for a change that a half may wait for.
    pub(super) fn change(&self, may_reset: bool) -> MutexGuard<'_, Table> {
        let table = lock(&self.table);
        self.changes.fetch_add(1, Ordering::AcqRel);
        if may_reset {
            self.resets.fetch_add(1, Ordering::AcqRel);
        }
        table
    }
}

impl Quiet {
    /// Makes the half wait, with its waker in `slot`. The caller must have locked the table.
    pub(super) fn begin(&mut self, changes: &AtomicU64, slot: &mut Option<Waker>, cx: &Context<'_>) {
        self.changes = changes.load(Ordering::Acquire);
        if !self.wakes(cx) {
            self.waker = Some(cx.waker().clone());
            *slot = Some(cx.waker().clone());
        }
    }

    pub(super) fn end(&mut self) {
        self.waker = None;
    }

    /// Whether the half still has to wait, and the next change of its stream wakes the caller.
    #[inline]
    pub(super) fn lasts(&self, changes: &AtomicU64, cx: &Context<'_>) -> bool {
        self.changes == changes.load(Ordering::Acquire) && self.wakes(cx)
    }

    #[inline]
    fn wakes(&self, cx: &Context<'_>) -> bool {
        self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()))
    }
}

#[derive(Debug)]
pub(super) struct Table {
    pub(super) streams: BTreeMap<u32, Stream>,
    /// The credits with which each stream begins: that of this side, and that of the peer.
    pub(super) first_credits: (u32, u32),
    /// The number of the latest stream that this side has opened.
    pub(super) last_id: u32,
    /// The bytes in the inboxes of all streams.
    pub(super) unread_bytes: usize,
    unread_bytes_max: usize,
    /// Whether no further stream will open. The connection then ends with its last stream.
    pub(super) is_closing: bool,
    /// Why the connection has ended.
    pub(super) end: Option<String>,
    /// The waker of the connection's task.
    pub(super) task: Option<Waker>,
}

#[derive(Default, Debug)]
pub(super) struct Stream {
    pub(super) head: Option<Bytes>,
    pub(super) inbox: Inbox,
    /// The trailers, once the peer has ended its side.
    pub(super) trailers: Option<Bytes>,
    /// Why the stream is broken. The frames that have arrived before stay readable.
    pub(super) reset: Option<String>,
    /// The bytes that this side may send, and those that the peer may send.
    pub(super) credit: i64,
    pub(super) peer_credit: i64,
    pub(super) has_sent_end: bool,
    /// Whether the receiving half is dropped.
    pub(super) is_unread: bool,
    pub(super) waits_for_room: bool,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

/// The unread data of a stream: `chunks`, and then `tail`.
#[derive(Default, Debug)]
pub(super) struct Inbox {
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
}

/// Moves the frames of a connection. Dropping it breaks all streams.
#[derive(Debug)]
pub(super) struct Driver {
    pub(super) link: Link,
    pub(super) calls: Arc<Calls>,
}

impl Driver {
    /// `peer_window` is the window that the peer has announced for its streams.
    pub(super) fn new(link: Link, peer_window: u32, unread_bytes_max: usize) -> Self {
        let traffic = link.traffic().clone();
        let table = Table {
            streams: BTreeMap::new(),
            first_credits: (peer_window, traffic.window_bytes()),
            last_id: 0,
            unread_bytes: 0,
            unread_bytes_max,
            is_closing: false,
            end: None,
            task: None,
        };
        let calls = Arc::new(Calls {
            wire: link.wire().clone(),
            traffic,
            table: Mutex::new(table),
            changes: 0.into(),
            resets: 0.into(),
        });
        Self { link, calls }
    }

    /// Passes frames to their streams. Returns each `Open` and `Leave`, and `None` when the connection has ended in order.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame>, Broken>> {
        self.poll_frames(cx).map_err(|error| {
            self.calls.change(true).break_all(&error.to_string());
            error
        })
    }

    fn poll_frames(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame>, Broken>> {
        while let Poll::Ready(frame) = self.link.poll_frame(cx)? {
            let Some(frame) = frame else { return Poll::Ready(Ok(None)) };
            if matches!(frame.kind, Kind::Open | Kind::Leave) {
                return Poll::Ready(Ok(Some(frame)));
            }
            let handled = self.calls.change(frame.kind == Kind::Reset).handle_frame(frame);
            handled.map_err(|fault| self.link.reject(fault))?;
        }
        let mut table = lock(&self.calls.table);
        store_waker(&mut table.task, cx);
        if self.calls.wire.take_room() {
            table.streams.values().filter(|stream| stream.waits_for_room).for_each(|stream| wake(&stream.writer));
        }
        if table.is_closing && table.streams.is_empty() {
            drop(table);
            return self.calls.wire.poll_finish(cx).map_ok(|()| None).map_err(Broken::Io);
        }
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.calls.change(true).break_all("the connection is closed");
    }
}

impl Table {
    /// Adds a stream that is not in the table.
    pub(super) fn insert(&mut self, id: u32) {
        let (credit, peer_credit) = self.first_credits;
        let stream = Stream { credit: credit.into(), peer_credit: peer_credit.into(), ..Stream::default() };
        assert!(self.streams.insert(id, stream).is_none(), "stream {id} is open already");
    }

    /// A stream of which this side holds a half.
    pub(super) fn held(&mut self, id: u32) -> &mut Stream {
        self.streams.get_mut(&id).unwrap_or_else(|| unreachable!("stream {id} is dropped"))
    }

    fn handle_frame(&mut self, Frame { kind, stream: id, payload }: Frame) -> Result<(), Fault> {
        // The peer may have sent the frame before it got the reset.
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| stream.reset.is_none()) else { return Ok(()) };
        match kind {
            Kind::Data | Kind::Head | Kind::End if stream.trailers.is_some() => Err(Fault::Unexpected(kind, id))?,
            Kind::Data if stream.peer_credit <= 0 => Err(Fault::BeyondWindow(id))?,
            Kind::Data => {
                stream.peer_credit -= signed(payload.len());
                if !stream.is_unread && !payload.is_empty() {
                    self.unread_bytes += payload.len();
                    stream.inbox.push(payload);
                }
                if self.unread_bytes > self.unread_bytes_max {
                    return Err(Fault::Unread(self.unread_bytes_max));
                }
            }
            Kind::Head => stream.head = Some(Bytes::copy_from_slice(&payload)),
            Kind::End => stream.trailers = Some(Bytes::copy_from_slice(&payload)),
            Kind::Reset => stream.break_off(&format!("the stream was reset: {}", String::from_utf8_lossy(&payload))),
            Kind::Credit => {
                let bytes = <[u8; 4]>::try_from(&payload[..]).map_err(|_| Fault::Malformed(kind))?;
                stream.credit = stream.credit.saturating_add(u32::from_be_bytes(bytes).into());
                wake(&stream.writer);
                return Ok(());
            }
            Kind::Open | Kind::Leave | Kind::Ping | Kind::Pong | Kind::Fail => unreachable!("{kind:?} has no stream"),
        }
        wake(&stream.reader);
        Ok(())
    }

    fn break_all(&mut self, reason: &str) {
        self.is_closing = true;
        self.end.get_or_insert_with(|| reason.to_owned());
        self.streams.values_mut().for_each(|stream| stream.break_off(reason));
    }
}

impl Stream {
    pub(super) fn break_off(&mut self, reason: &str) {
        self.reset.get_or_insert_with(|| reason.to_owned());
        wake(&self.reader);
        wake(&self.writer);
    }
}

impl Inbox {
    fn push(&mut self, payload: Bytes) {
        let is_copied = !self.is_empty() && payload.len() < COPIED_BYTES_MAX;
        if !self.tail.is_empty() && (!is_copied || self.tail.len() >= READ_BYTES_MAX) {
            self.chunks.push_back(std::mem::take(&mut self.tail).freeze());
        }
        match is_copied {
            true => self.tail.extend_from_slice(&payload),
            false => self.chunks.push_back(payload),
        }
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        self.chunks.pop_front().or_else(|| (!self.tail.is_empty()).then(|| std::mem::take(&mut self.tail).freeze()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.tail.is_empty()
    }
}

/// A length, as a change of a credit.
pub(super) fn signed(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}
