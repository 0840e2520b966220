//! The HTTP/1 connection of a client.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broky_net::port::Permit;
use futures_util::FutureExt as _;
use http_body_util::Either;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Notify;

use super::{WebPages, respond};
use crate::gateway::FIRST_REQUEST_TIMEOUT;
use crate::gateway::sniff::{Replayed, dismiss};
use crate::worker::Connection;

/// Time that a client has for the head of each further request. It exceeds the 60 s for which proxies keep an idle
/// connection, so that the node does not close one while a proxy sends a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The longest head of a request. When this many bytes wait for the socket, hyper does not poll the answer for more.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Serves the requests of a connection until it ends.
pub(in crate::gateway) async fn serve(
    connection: Connection,
    mut stream: Replayed,
    mut permit: Permit,
    pages: Arc<WebPages>,
) {
    if exchange(Rc::new(connection), &mut stream, &mut permit, pages).await {
        // The client may still be sending a body that the node has rejected.
        dismiss(&mut stream, b"").await;
    }
}

/// Returns whether the client may have an answer to read, and the node does not stop.
async fn exchange(
    connection: Rc<Connection>,
    stream: &mut Replayed,
    permit: &mut Permit,
    pages: Arc<WebPages>,
) -> bool {
    let (stop, asked) = (connection.stop_watch(), Notify::new());
    let service = service_fn(|request: http::Request<_>| {
        asked.notify_one();
        // hyper keeps the memory of this future for the whole connection, so the large one is in a box.
        Box::pin(respond(connection.clone(), pages.clone(), request.map(Either::Left))).map(Ok::<_, Infallible>)
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let first = async {
        tokio::select! {
            biased;
            _ = served.as_mut() => Err(true),
            () = asked.notified() => Ok(()),
            () = poll_fn(|cx| stop.poll(cx)) => Err(false),
        }
    };
    if let Err(has_answer) = permit.first_request(FIRST_REQUEST_TIMEOUT, first).await.unwrap_or(Err(false)) {
        return has_answer;
    }
    permit.note_request();
    tokio::select! {
        ended = served.as_mut() => {
            ended.unwrap_or_else(|error| tracing::debug!(%error, "an HTTP connection broke"));
            true
        }
        () = poll_fn(|cx| stop.poll(cx)) => {
            served.as_mut().graceful_shutdown();
            served.await.unwrap_or_else(|error| tracing::debug!(%error, "an HTTP connection broke"));
            false
        }
    }
}
