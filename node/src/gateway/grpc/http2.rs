//! The HTTP/2 connection of a client. It carries gRPC calls, and requests of the HTTP API.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broky_net::port::Permit;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::service::ClientService;
use super::small::SmallFrames;
use super::standard::StandardServices;
use crate::gateway::http::WebPages;
use crate::gateway::sniff::Replayed;
use crate::task::LocalExecutor;
use crate::worker::Connection;

/// How many bytes a client may send on one stream before the node reads them.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// How many bytes a client may send on all streams of a connection together before the node reads them. This is much
/// more than one stream may send. So a stream that the node does not read leaves room for the other streams.
///
/// The window must also be large because of the h2 library's protection against floods of small frames. For each unread
/// frame of n < 256 bytes, h2 counts a penalty of 256 - n bytes. It closes the connection when the penalties exceed
/// half of this window, or 64 MiB. A stream window full of the smallest pushes (10 bytes) counts as 12.3 MiB, so a
/// connection survives five such streams.
const CONNECTION_WINDOW_BYTES: u32 = 128 << 20;
/// The largest HTTP/2 frame. A batch that fits into one frame arrives in one piece, so the node need not join its
/// parts.
const FRAME_BYTES_MAX: u32 = 1 << 20;
const STREAMS_MAX: u32 = 1024;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// When this many bytes of a stream wait for the socket, the transport does not poll the stream for more.
const SEND_BUFFER_BYTES: usize = 256 << 10;
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// When a client does not answer a ping for this long, the node closes the connection. The time is long enough for a
/// subscriber that is briefly suspended, for example by a debugger or a closed laptop lid.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(40);
const RESETS_PENDING_MAX: usize = 20;
const RESETS_OF_OURS_MAX: usize = 256;

/// Serves the calls of a connection until the connection ends.
pub(in crate::gateway) async fn serve(
    connection: Connection,
    stream: Replayed,
    mut permit: Permit,
    standard: StandardServices,
    pages: Arc<WebPages>,
) {
    let revoked = permit.revoked();
    let stop = connection.stop_watch();
    let service =
        ClientService { connection: Rc::new(connection), permit, small: SmallFrames::default(), standard, pages };
    let connection = http2::Builder::new(LocalExecutor)
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(RESETS_PENDING_MAX)
        .max_local_error_reset_streams(RESETS_OF_OURS_MAX)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        // The port is at its limit of connections, and the client has made no call. So this connection closes in
        // favour of a new connection.
        () = revoked => return,
        () = std::future::poll_fn(|cx| stop.poll(cx)) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection broke");
    }
}
