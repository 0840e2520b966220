//! The side of a connection that makes calls.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Buf;
use h2::SendStream;
use h2::client::{Builder, SendRequest};
use http::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};

use super::keeper::Keeper;
use super::{Broken, KeepAlive, Received, Traffic, Window};

/// The streams that a client opens before it knows the server's limit (RFC 9113, section 6.5.2).
const FIRST_STREAMS_MAX: usize = 100;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// When this many bytes of a stream wait for the socket, the stream takes no more.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// Makes calls on a connection. The connection closes when all its callers and streams are dropped.
#[derive(Clone, Debug)]
pub struct Caller<B: Buf> {
    sender: SendRequest<B>,
    traffic: Traffic,
}

/// Begins HTTP/2 on `stream`. The returned future runs the connection, so it needs a task of its own.
///
/// # Errors
/// When the first write fails.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin, B: Buf>(
    mut builder: Builder,
    stream: S,
    window: Window,
    keep_alive: KeepAlive,
) -> Result<(Caller<B>, impl Future<Output = Result<(), Broken>>), h2::Error> {
    let traffic = Traffic::new(window.bytes());
    let (sender, mut connection) = builder
        .enable_push(false)
        .initial_max_send_streams(FIRST_STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .initial_window_size(window.bytes())
        .handshake(traffic.meter(stream))
        .await?;
    let mut keeper = Keeper::new(connection.ping_pong(), traffic.clone(), window, keep_alive);
    let running = poll_fn(move |cx| match Pin::new(&mut connection).poll(cx)? {
        Poll::Ready(()) => Poll::Ready(Ok(())),
        Poll::Pending => keeper.poll(cx, |bytes| connection.set_initial_window_size(bytes)).map(Err),
    });
    Ok((Caller { sender, traffic }, running))
}

impl<B: Buf> Caller<B> {
    /// Sends the head of a request. Returns the future response, and the stream for [`send_body`](super::send_body).
    ///
    /// # Errors
    /// When the connection takes no more calls. Nothing was sent.
    #[expect(clippy::type_complexity, reason = "an alias cannot name the future")]
    pub fn call(
        &self,
        request: Request<()>,
    ) -> Result<(impl Future<Output = Result<Response<Received>, h2::Error>> + use<B>, SendStream<B>), h2::Error> {
        let (response, stream) = self.sender.clone().send_request(request, false)?;
        let traffic = self.traffic.clone();
        Ok((async { Ok(response.await?.map(|body| Received::new(body, traffic))) }, stream))
    }

    /// Whether the connection has ended, or the server has announced its end.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        matches!(self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }

    /// The received traffic of the connection.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }
}
