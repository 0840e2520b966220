//! The side of a connection that answers calls.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Buf;
use h2::server::{Builder, Connection, SendResponse};
use http::header::CONTENT_LENGTH;
use http::{Request, Response};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};

use super::keeper::Keeper;
use super::traffic::Metered;
use super::{Broken, Chunk, KeepAlive, Received, Traffic, Window, send_body};

/// A request, and the handle for [`respond`].
pub type Call<B> = (Request<Received>, SendResponse<B>);

/// An accepted connection. It moves bytes only during [`Server::poll_call`].
#[derive(Debug)]
pub struct Server<S, B: Buf> {
    connection: Connection<Metered<S>, B>,
    keeper: Keeper,
}

impl<S: AsyncRead + AsyncWrite + Unpin, B: Buf> Server<S, B> {
    /// Begins HTTP/2 on `stream`.
    ///
    /// # Errors
    /// When the client does not send the preface of HTTP/2 within the time-out of `keep_alive`.
    pub async fn begin(mut builder: Builder, stream: S, window: Window, keep_alive: KeepAlive) -> Result<Self, Broken> {
        let traffic = Traffic::new(window.bytes());
        let handshake = builder.initial_window_size(window.bytes()).handshake(traffic.meter(stream));
        let limit = keep_alive.interval + keep_alive.timeout;
        let mut connection = tokio::time::timeout(limit, handshake).await.map_err(|_| Broken::Silent(limit))??;
        let keeper = Keeper::new(connection.ping_pong(), traffic, window, keep_alive);
        Ok(Self { connection, keeper })
    }

    /// The next call. `None` when the connection has ended in order.
    pub fn poll_call(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Call<B>>, Broken>> {
        let Poll::Ready(call) = self.connection.poll_accept(cx)? else {
            return self.keeper.poll(cx, |bytes| self.connection.set_initial_window_size(bytes)).map(Err);
        };
        let receive = |body| Received::new(body, self.keeper.traffic.clone());
        Poll::Ready(Ok(call.map(|(request, responder)| (request.map(receive), responder))))
    }

    /// Takes no more calls. The connection ends after its open calls.
    pub fn shut_down(&mut self) {
        self.connection.graceful_shutdown();
    }

    /// Replaces the limits for silence.
    pub fn set_keep_alive(&mut self, keep_alive: KeepAlive) {
        self.keeper.set_keep_alive(keep_alive);
    }

    /// Gives the streams a fixed window of at least this size.
    pub fn widen(&mut self, bytes: u32) {
        self.keeper.widen(bytes);
    }

    /// The received traffic of the connection.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.keeper.traffic
    }
}

/// Sends the response to a call. Drops `response` or its body as soon as the client resets the stream.
pub async fn respond<B>(mut responder: SendResponse<B::Data>, response: impl Future<Output = Response<B>>)
where
    B: Body<Data: Chunk> + Unpin,
{
    let (mut head, body) = tokio::select! {
        biased;
        // After a stall, a call arrives together with its reset. Its push must not overwrite the caller's later ones.
        _ = poll_fn(|cx| responder.poll_reset(cx)) => return,
        response = response => response.into_parts(),
    };
    let is_empty = body.is_end_stream();
    if let Some(bytes) = body.size_hint().exact().filter(|_| !is_empty) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| bytes.into());
    }
    match responder.send_response(Response::from_parts(head, ()), is_empty) {
        Ok(stream) if !is_empty => send_body(body, stream).await,
        Ok(_) => {}
        Err(error) => tracing::debug!(%error, "a response cannot be sent"),
    }
}
