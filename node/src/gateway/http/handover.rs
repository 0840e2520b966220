//! Takes an event stream over from hyper, whose buffers would be most of the memory of a quiet stream.
//!
//! hyper writes the head of the response. After the next flush, the connection drops hyper, and [`Handover::send`] writes
//! the body. The connection closes with the stream.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use atomic_refcell::AtomicRefCell;
use bytes::Buf as _;
use futures_util::future::poll_immediate;
use futures_util::stream;
use http::{HeaderValue, Response, Version, header};
use http_body::Body as _;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::task::unconstrained;

use super::HttpBody;
use crate::gateway::sniff::Replayed;
use crate::memory::account::{Charge, Purpose};
use crate::threads::Cell;
use crate::worker::Connection;

/// The first size of hyper's read buffer, and the memory that a larger request adds for good.
const FIRST_BUFFER_BYTES: usize = 8 << 10;
const GROWTH_BYTES: usize = 128 << 10;

/// A stream lets the others run after this many bytes. So streams with the same messages stay close, and share their JSON.
const TURN_BYTES: usize = 128 << 10;

/// The extension of a response whose body lasts for long.
#[derive(Clone, Copy)]
pub(super) struct Lasting;

/// The body of a [`Lasting`] response.
pub(super) struct Handover {
    body: HttpBody,
    is_chunked: bool,
}

/// A socket that hyper borrows.
pub(super) struct Lent<'a> {
    pub(super) stream: AtomicRefCell<&'a mut Replayed>,
    /// The bytes that hyper has read since the last response.
    read_bytes: Cell<usize>,
    growth: AtomicRefCell<Option<Charge>>,
    unflushed: Cell<Option<Handover>>,
    /// Set when hyper has sent the head of this response.
    pub(super) flushed: Cell<Option<Handover>>,
}

impl<'a> Lent<'a> {
    pub(super) fn new(stream: &'a mut Replayed) -> Self {
        Self {
            stream: AtomicRefCell::new(stream),
            read_bytes: Cell::default(),
            growth: AtomicRefCell::default(),
            unflushed: Cell::default(),
            flushed: Cell::default(),
        }
    }

    /// After a large request, charges the grown buffer. Without room for it, the response closes the connection.
    pub(super) fn charge_growth(
        &self,
        connection: &Connection,
        mut response: Response<HttpBody>,
    ) -> Response<HttpBody> {
        let mut growth = self.growth.borrow_mut();
        if self.read_bytes.take() >= FIRST_BUFFER_BYTES && growth.is_none() {
            *growth = connection.account().take(Purpose::Reader, GROWTH_BYTES).ok();
            response
                .headers_mut()
                .extend(growth.is_none().then(|| (header::CONNECTION, HeaderValue::from_static("close"))));
        }
        response
    }

    /// The response for hyper. `version` is that of the request.
    pub(super) fn keep_lasting(&self, version: Version, mut response: Response<HttpBody>) -> Response<HttpBody> {
        if response.extensions().get::<Lasting>().is_some() && !response.body().is_end_stream() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            let body = std::mem::replace(response.body_mut(), HttpBody::chunks(stream::pending()));
            self.unflushed.set(Some(Handover { body, is_chunked: version == Version::HTTP_11 }));
        }
        response
    }
}

impl Handover {
    /// Sends the body. Fails when the client closes its side, or lags while the node has no memory for its data.
    pub(super) async fn send(mut self, connection: &Connection, stream: &mut Replayed) -> io::Result<()> {
        let mut turn_bytes = 0;
        loop {
            let next = poll_fn(|cx| match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(frame) => Poll::Ready(frame.transpose().map_err(io::Error::other)),
                Poll::Pending => stream.poll_gone(cx).map(|()| Err(io::ErrorKind::UnexpectedEof.into())),
            });
            let data = next.await?.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
            // The buffer of a chunk grows by doubling.
            let held_bytes = 2 * data.len();
            let buffer_bytes = stream.buffer_bytes();
            let mut written = pin!(write(stream, &data, self.is_chunked));
            match poll_immediate(unconstrained(written.as_mut())).await {
                Some(written) => written?,
                None => {
                    let account = connection.account();
                    account.check(Purpose::Answer, held_bytes + buffer_bytes).map_err(io::Error::other)?;
                    let _charge = account.force(Purpose::Answer, held_bytes);
                    written.await?;
                }
            }
            if data.is_empty() {
                return Ok(());
            }
            turn_bytes += data.len();
            if turn_bytes < TURN_BYTES {
                tokio::task::consume_budget().await;
            } else {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Empty data is the last chunk (RFC 9112, section 7.1).
async fn write(stream: &mut Replayed, data: &[u8], is_chunked: bool) -> io::Result<()> {
    let (size, end) = if is_chunked { (format!("{:x}\r\n", data.len()), "\r\n") } else { (String::new(), "") };
    stream.write_all_buf(&mut size.as_bytes().chain(data).chain(end.as_bytes())).await?;
    stream.flush().await
}

impl AsyncRead for &Lent<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = out.remaining();
        let read = Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, out);
        self.read_bytes.set(self.read_bytes.get() + room - out.remaining());
        read
    }
}

impl AsyncWrite for &Lent<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.borrow().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.stream.borrow_mut()).poll_flush(cx))?;
        self.flushed.set(self.flushed.take().or(self.unflushed.take()));
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_shutdown(cx)
    }
}
