//! The HTTP/1 connection of a client.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use broky_net::port::Permit;
use futures_util::FutureExt as _;
use http::{HeaderValue, header};
use http_body_util::Either;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::{Notify, watch};

use super::handover::{Handover, Lent};
use super::{WebPages, respond};
use crate::gateway::metered::Metered;
use crate::gateway::mqtt::{self, Proof, WebSocket};
use crate::gateway::sniff::{Replayed, dismiss};
use crate::gateway::{FIRST_REQUEST_TIMEOUT, REFUSAL_TIME, Room};
use crate::threads::Cell;
use crate::worker::{Connection, Protocol};

/// Time that a client has for the head of each further request. It exceeds the 60 s for which proxies keep an idle
/// connection, so that the node does not close one while a proxy sends a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The longest head of a request. When this many bytes wait for the socket, hyper does not poll the answer for more.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// How long a client that has closed its side can wait for its answers. It may also be gone.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(30);
/// The memory of a connection, as measured, and hyper's share of it.
pub(in crate::gateway) const HTTP1_BYTES: usize = HYPER_BYTES + (1 << 10);
const HYPER_BYTES: usize = 28 << 10;

/// An extension of a request: whether the client has closed its side of the connection.
#[derive(Clone)]
pub(super) struct HalfClosed(pub(super) watch::Receiver<bool>);

/// The step after hyper has ended.
enum Next {
    Close,
    /// Let the client read its answer. It may still be sending a body that the node has rejected.
    Dismiss,
    Stream(Handover),
    Mqtt(Proof),
}

/// Serves the requests of a connection until it ends.
pub(in crate::gateway) async fn serve(
    connection: Connection,
    mut stream: Replayed,
    mut permit: Permit,
    mut room: Room,
    pages: Arc<WebPages>,
) {
    let connection = Arc::new(connection);
    let keeps_alive = matches!(room, Room::Admitted(_));
    let exchanged = Box::pin(exchange(&connection, &mut stream, &mut permit, pages, keeps_alive));
    let next = match room {
        Room::Admitted(_) => exchanged.await,
        Room::Refused { .. } => tokio::time::timeout(REFUSAL_TIME, exchanged).await.unwrap_or(Next::Close),
    };
    // The buffers of a WebSocket take the place of hyper's.
    if let (Room::Admitted(charge), false) = (&mut room, matches!(next, Next::Mqtt(_))) {
        charge.resize(charge.bytes() - HYPER_BYTES);
    }
    let has_answer = match next {
        Next::Close => false,
        Next::Dismiss => true,
        Next::Mqtt(proof) => {
            connection.note_protocol(Protocol::MqttOnWebSocket);
            let stream = Box::new(WebSocket::new(&connection, stream));
            return Box::pin(mqtt::serve(&connection, stream, &mut permit, &room, proof)).await;
        }
        Next::Stream(body) => body.send(&connection, &mut stream).await.is_ok(),
    };
    if has_answer {
        let stop = connection.stop_watch();
        tokio::select! {
            biased;
            () = dismiss(&mut stream, b"") => {}
            () = poll_fn(|cx| stop.poll(cx)) => {}
        }
    }
}

async fn exchange(
    connection: &Arc<Connection>,
    stream: &mut Replayed,
    permit: &mut Permit,
    pages: Arc<WebPages>,
    keeps_alive: bool,
) -> Next {
    let stop = connection.stop_watch();
    let asked = Notify::new();
    let lent = &Lent::new(stream);
    let upgraded = &Cell::new(None);
    let after_hyper = || upgraded.get().map_or(Next::Dismiss, Next::Mqtt);
    let is_half_closed = watch::Sender::new(false);
    let service = service_fn(|mut request: http::Request<_>| {
        asked.notify_one();
        let version = request.version();
        request.extensions_mut().insert(HalfClosed(is_half_closed.subscribe()));
        // hyper keeps the memory of this future for the whole connection, so the large one is in a box.
        Box::pin(respond(connection.clone(), pages.clone(), request.map(Either::Left))).map(move |mut response| {
            if connection.is_dismissed() {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            upgraded.set(response.extensions().get::<Proof>().copied());
            let response = lent.keep_lasting(version, lent.charge_growth(connection, response));
            Ok::<_, Infallible>(response.map(|body| Metered::new(body, connection.unsent())))
        })
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    let mut served =
        pin!(builder.half_close(true).keep_alive(keeps_alive).serve_connection(TokioIo::new(lent), service));
    let first = async {
        tokio::select! {
            biased;
            _ = served.as_mut() => Err(after_hyper()),
            () = asked.notified() => Ok(()),
            () = poll_fn(|cx| stop.poll(cx)) => Err(Next::Close),
        }
    };
    if let Err(next) = permit.first_request(FIRST_REQUEST_TIMEOUT, first).await.unwrap_or(Err(Next::Close)) {
        return next;
    }
    permit.note_request();
    let ended = poll_fn(|cx| {
        if stop.poll(cx).is_ready() {
            served.as_mut().graceful_shutdown();
        }
        let ended = served.as_mut().poll(cx).map_err(|error| tracing::debug!(%error, "an HTTP connection broke"));
        lent.flushed.take().map_or(ended.map(|_| after_hyper()), |body| Poll::Ready(Next::Stream(body)))
    });
    let abandoned = async {
        poll_fn(|cx| lent.stream.borrow_mut().poll_end(cx)).await;
        is_half_closed.send_replace(true);
        tokio::time::sleep(HALF_CLOSED_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        next = ended => next,
        () = abandoned => Next::Close,
    }
}
