//! The side of a plain connection that answers calls.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Method, Request, Response, Uri};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};

use super::calls::Driver;
use super::frame::{Fault, Frame, Kind};
use super::link::Link;
use super::stream::{Outflow, halves, send_body};
use super::wire::Wire;
use super::{head, lock, opening};
use crate::http2::{Broken, KeepAlive, Received, Traffic, Window};

/// A client opens about 100 streams. The rest is for cancelled calls that the server has not dropped yet.
const STREAMS_MAX: usize = 256;
/// The unread bytes of all streams of a connection: 128 MiB. Each stream's window is far smaller.
const UNREAD_BYTES_MAX: usize = 128 << 20;

/// An accepted plain connection. It reads only during [`Server::poll_call`].
#[derive(Debug)]
pub struct Server {
    driver: Driver,
    is_leaving: bool,
}

impl Server {
    /// Reads the client's offer from `socket`, and accepts it.
    ///
    /// # Errors
    /// When the socket fails, or does not begin with an offer.
    pub async fn begin(
        mut socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        window: Window,
        keep_alive: KeepAlive,
    ) -> Result<Self, Broken> {
        let peer_window = opening::accept(&mut socket, window.bytes()).await.map_err(Broken::Io)?;
        let driver = Driver::new(Link::new(socket, window, keep_alive), peer_window, UNREAD_BYTES_MAX);
        Ok(Self { driver, is_leaving: false })
    }

    /// The next call, with the stream for [`respond`]. `None` when the connection has ended in order.
    #[expect(clippy::type_complexity, reason = "it mirrors the server of HTTP/2")]
    pub fn poll_call(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<(Request<Received>, Outflow)>, Broken>> {
        while let Some(frame) = ready!(self.driver.poll(cx))? {
            if frame.kind == Kind::Leave {
                lock(&self.driver.calls.table).is_closing = true;
            } else if let Some(call) = self.open(&frame).map_err(|fault| self.driver.link.reject(fault))? {
                return Poll::Ready(Ok(Some(call)));
            }
        }
        Poll::Ready(Ok(None))
    }

    /// `None` when the connection has too many streams.
    fn open(&self, frame: &Frame) -> Result<Option<(Request<Received>, Outflow)>, Fault> {
        let calls = &self.driver.calls;
        let (path, headers) = head::decode(&frame.payload).ok_or(Fault::Malformed(Kind::Open))?;
        let uri = Uri::try_from(path).map_err(|_| Fault::Malformed(Kind::Open))?;
        let mut table = lock(&calls.table);
        if table.is_closing || table.streams.contains_key(&frame.stream) {
            return Err(Fault::Unexpected(Kind::Open, frame.stream));
        }
        if table.streams.len() >= STREAMS_MAX {
            let reason = format!("a connection has at most {STREAMS_MAX} calls");
            calls.wire.answer(Kind::Reset, frame.stream, reason.as_bytes());
            return Ok(None);
        }
        table.insert(frame.stream);
        let (inflow, outflow) = halves(calls, frame.stream, table.first_credits.1);
        let mut request = Request::new(Received::plain(inflow, calls.traffic.clone()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        Ok(Some((request, outflow)))
    }

    /// Asks the client to open no more calls. The connection ends after the client's confirmation and its open calls.
    pub fn shut_down(&mut self) {
        if !std::mem::replace(&mut self.is_leaving, true) {
            self.driver.calls.wire.answer(Kind::Leave, 0, &[]);
        }
    }

    /// The received traffic of the connection.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        self.driver.link.traffic()
    }
}

/// Sends the response to a call. Drops `response` or its body as soon as the client resets the stream. [`send_body`]
/// explains `flush`.
pub async fn respond<B>(mut outflow: Outflow, response: impl Future<Output = Response<B>>, flush: impl Fn(&Arc<Wire>))
where
    B: Body<Data = Bytes> + Unpin,
{
    let (parts, body) = tokio::select! {
        biased;
        response = response => response.into_parts(),
        () = poll_fn(|cx| outflow.poll_reset(cx)) => return,
    };
    outflow.begin_with(head::encode(parts.status.as_str(), &parts.headers));
    drop(parts);
    send_body(body, outflow, flush).await;
}
