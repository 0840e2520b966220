//! Serves HTTP/1 or HTTP/2 on one connection. The client port uses this too, while its node waits for a cluster.

use std::convert::Infallible;
use std::future::poll_fn;

use axum::BoxError;
use axum::response::Response;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};

/// A connection of any type.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

type Respond = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response> + Send + Sync;

/// Serves requests until the connection ends. HTTP/1 ends after one request. After `closing`, only open requests continue.
pub fn serve_connection(
    socket: Box<dyn Socket>,
    respond: Box<Respond>,
    closing: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), BoxError>> {
    let service = service_fn(move |request: Request<Incoming>| respond(request).map(Ok::<_, Infallible>));
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().keep_alive(false);
    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(socket), service).into_owned());
    let mut closing = closing.fuse();
    Box::pin(poll_fn(move |cx| {
        if closing.poll_unpin(cx).is_ready() {
            connection.as_mut().graceful_shutdown();
        }
        connection.as_mut().poll(cx)
    }))
}
