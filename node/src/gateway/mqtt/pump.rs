//! Moves the bytes between a socket and its call. Both directions use the buffers of the thread, so an idle connection has none.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_mqtt::codec::{Fault, Reason};
use bytes::buf::Chain;
use bytes::{Buf, Bytes, BytesMut};
use tokio::io::ReadBuf;
use tokio::time::{Sleep, sleep};

use super::Transport;
use crate::memory::account::{Charge, Purpose};
use crate::memory::process::{Pressure, pressure};
use crate::worker::{Arrival, Connection, MqttCall};

const READ_BYTES: usize = 16 << 10;
/// After this many reads or writes, other connections get their turn.
const ROUNDS_MAX: usize = 32;
/// The time for the last packets of a connection, and for a write for which the node has no memory.
const GRACE: Duration = Duration::from_secs(2);
/// The messages that can wait behind a write in the broker.
const BACKLOG_BYTES: usize = 256 << 10;
/// The client may take a write of this size a moment later. So it needs no room for answers, which pressure makes scarce.
const USUAL_WRITE_BYTES: usize = 64 << 10;
const NO_MEMORY: Fault = Reason::QUOTA_EXCEEDED.because("the node has no memory for the packets of the client");

thread_local! {
    static INPUT: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
    static OUTPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Pump {
    call: MqttCall,
    unread: BytesMut,
    /// They account for `unread`: the charge for a few reads, and the arrival for a large packet.
    unread_charge: Option<Charge>,
    arrival: Arrival,
    unsent: Option<Box<Unsent>>,
    /// The connection closes at this time.
    deadline: Option<Pin<Box<Sleep>>>,
}

/// The rest of a write.
struct Unsent {
    bytes: Chain<Bytes, Bytes>,
    charge: Option<Charge>,
}

impl Pump {
    pub(super) fn new(call: MqttCall, arrival: Arrival, unread: BytesMut) -> Self {
        Self { call, unread, unread_charge: None, arrival, unsent: None, deadline: None }
    }

    /// Ready when the socket must close.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
        stream: &mut dyn Transport,
    ) -> Poll<()> {
        let is_gone = INPUT.with_borrow_mut(|buffer| self.read(cx, stream, buffer)).is_ready();
        if let Err(fault) = self.account(cx, connection) {
            self.call.fail(fault);
        }
        let is_written = OUTPUT.with_borrow_mut(|buffer| self.write(cx, connection, stream, buffer)).is_ready();
        let is_ending = self.call.is_ending();
        if is_gone || is_ending && is_written {
            return Poll::Ready(());
        }
        if !is_ending && self.unsent.as_ref().is_none_or(|unsent| unsent.charge.is_some()) {
            self.deadline = None;
            return Poll::Pending;
        }
        // A write without a charge can keep a copy of a large message.
        if !is_ending && pressure() != Pressure::None {
            self.call.fail(NO_MEMORY);
            return Poll::Ready(());
        }
        self.deadline
            .get_or_insert_with(|| Box::pin(sleep(GRACE)))
            .as_mut()
            .poll(cx)
            .map(|()| self.call.fail(NO_MEMORY))
    }

    /// Ready when the client has closed the connection, and the call has taken all its packets.
    fn read(&mut self, cx: &mut Context<'_>, stream: &mut dyn Transport, buffer: &mut [u8]) -> Poll<()> {
        let mut has_offered = self.unread.is_empty();
        let mut is_blocked = false;
        for _ in 0..ROUNDS_MAX {
            if !self.call.poll_ready(cx) || is_blocked {
                self.arrival.note_complete();
                return Poll::Pending;
            }
            let mut new = ReadBuf::new(buffer);
            if std::mem::replace(&mut has_offered, true) {
                let read = ready!(Pin::new(&mut *stream).poll_read(cx, &mut new));
                if read.is_err() || new.filled().is_empty() {
                    return Poll::Ready(());
                }
            }
            is_blocked = self.offer(new.filled());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Returns whether the next packet must wait.
    fn offer(&mut self, new: &[u8]) -> bool {
        if self.unread.is_empty() {
            let input = self.call.offer(new);
            self.unread = new.split_at(input.taken_bytes).1.into();
            return input.is_blocked;
        }
        self.unread.extend_from_slice(new);
        let input = self.call.offer(&self.unread);
        if input.taken_bytes > 0 {
            self.arrival.note_complete();
            self.unread = self.unread.split_at(input.taken_bytes).1.into();
        }
        input.is_blocked
    }

    fn account(&mut self, cx: &mut Context<'_>, connection: &Connection) -> Result<(), Fault> {
        let small_bytes = self.unread.len().min(2 * READ_BYTES);
        self.unread_charge = None;
        if self.unread.is_empty() {
            self.unread = BytesMut::new();
        } else {
            self.unread_charge = Some(connection.account().take(Purpose::Call, small_bytes).map_err(|_| NO_MEMORY)?);
        }
        self.arrival.note_buffered(self.unread.len() - small_bytes).map_err(|_| NO_MEMORY)?;
        match self.arrival.poll_timeout(cx) {
            Poll::Ready(_) => Err(Reason::IMPLEMENTATION_SPECIFIC.because("a large packet has stalled for 30 s")),
            Poll::Pending => Ok(()),
        }
    }

    /// Ready when nothing is left to write. A failed write drops its bytes, because the client's last packets may be unread.
    fn write(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
        stream: &mut dyn Transport,
        buffer: &mut Vec<u8>,
    ) -> Poll<()> {
        if let Some(unsent) = &mut self.unsent {
            let _ = ready!(write_all(cx, stream, &mut unsent.bytes));
            self.unsent = None;
            self.deadline.take_if(|_| !self.call.is_ending());
        }
        for _ in 0..ROUNDS_MAX {
            buffer.clear();
            let Some(output) = self.call.write(buffer) else { return Poll::Ready(()) };
            let write_bytes = buffer.len() + output.payload.len();
            let mut bytes = buffer.as_slice().chain(output.payload);
            if write_all(cx, stream, &mut bytes).is_pending() {
                let (head, payload) = bytes.into_inner();
                let purpose = if write_bytes <= USUAL_WRITE_BYTES { Purpose::Reader } else { Purpose::Answer };
                let charge = connection.account().take(purpose, BACKLOG_BYTES + write_bytes).ok();
                self.unsent = Some(Box::new(Unsent { bytes: Bytes::copy_from_slice(head).chain(payload), charge }));
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

fn write_all(cx: &mut Context<'_>, stream: &mut dyn Transport, bytes: &mut impl Buf) -> Poll<io::Result<()>> {
    while bytes.has_remaining() {
        let mut slices = [IoSlice::new(&[]); 2];
        let written = match bytes.chunks_vectored(&mut slices) {
            1 => Pin::new(&mut *stream).poll_write(cx, bytes.chunk()),
            _ => Pin::new(&mut *stream).poll_write_vectored(cx, &slices),
        };
        match ready!(written)? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            count => bytes.advance(count),
        }
    }
    Pin::new(stream).poll_flush(cx)
}
