//! The HTTP/2 connection of a client. It carries gRPC calls, and requests of the HTTP API.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::time::Duration;

use broky_net::http2::{Broken, KeepAlive, Server, Traffic, Window, respond};

use super::connection::KEEP_ALIVE;
use super::crowd::{Crowd, SUBSCRIBE};
use super::deadline::Deadline;
use super::early::SILENCE_MAX;
use super::pubsub;
use super::service::ClientService;
use super::small::SmallFrames;
use super::status::refuse;
use crate::gateway::sniff::Replayed;
use crate::threads::spawn;
use crate::worker::{PINGS_HEADER, StopWatch};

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
/// Stock clients queue further calls in silence. So subscriptions get an error well below this limit ([`Crowd::check_room`]).
const STREAMS_MAX: u32 = 5 << 10;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// When this many bytes of a stream wait for the socket, the transport does not poll the stream for more.
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// While the node stalls, the deadlines of all calls of a client can expire.
const RESETS_PENDING_MAX: usize = STREAMS_MAX as usize;
const RESETS_OF_OURS_MAX: usize = 256;
const FREQUENT_PINGS: KeepAlive = KeepAlive { interval: SILENCE_MAX, timeout: Duration::from_secs(58) };
const WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Serves the calls of a connection until the connection ends.
pub(super) async fn serve(
    stream: Replayed,
    window: Window,
    stop: StopWatch,
    service: impl FnOnce(&Traffic, SmallFrames) -> Arc<ClientService>,
) -> Result<(), Broken> {
    let mut server = Server::begin(settings(), stream, window, KEEP_ALIVE).await?;
    let service = service(server.traffic(), SmallFrames::of_http2());
    let crowd = Crowd::new(service.connection.clone());
    let mut has_watched = false;
    loop {
        let next = poll_fn(|cx| {
            if service.connection.must_end(&stop, cx) {
                server.shut_down();
            }
            server.poll_call(cx)
        });
        let (request, responder) = match next.await {
            Ok(Some(call)) => call,
            end => {
                Box::pin(crowd.close(server)).await;
                return end.map(drop);
            }
        };
        if request.headers().contains_key(PINGS_HEADER) {
            server.set_keep_alive(FREQUENT_PINGS);
        }
        let path = request.uri().path();
        // Behind a balancer of connections, the client would ask this node for its health without end.
        if path == WATCH && std::mem::replace(&mut has_watched, true) && !service.standard.readiness().wants_clients() {
            server.shut_down();
        }
        let is_subscription = [SUBSCRIBE, pubsub::SUBSCRIBE].contains(&path);
        if is_subscription && let Err(refusal) = crowd.check_room() {
            spawn(respond(responder, ready(refuse(refusal))));
            continue;
        }
        match Deadline::of(&request) {
            None if is_subscription => crowd.spawn(respond(responder, service.call(request))),
            Some(deadline) if is_subscription => crowd.spawn(deadline.respond(responder, service.call(request))),
            None => _ = spawn(respond(responder, service.call(request))),
            Some(deadline) => _ = spawn(deadline.respond(responder, service.call(request))),
        }
    }
}

fn settings() -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(RESETS_PENDING_MAX)
        .max_local_error_reset_streams(Some(RESETS_OF_OURS_MAX));
    builder
}
