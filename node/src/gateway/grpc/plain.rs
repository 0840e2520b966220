//! The plain connection of one of broky's own clients. It carries only the calls of `Broker`.

use std::future::{poll_fn, ready};
use std::sync::Arc;

use broky_net::http2::{Broken, Traffic, Window};
use broky_net::plain::{Server, Wire, respond};
use futures_util::FutureExt as _;
use http::StatusCode;

use super::connection::KEEP_ALIVE;
use super::service::ClientService;
use super::small::SmallFrames;
use super::status::not_grpc;
use crate::gateway::sniff::Replayed;
use crate::threads::{Urgency, flush_soon, give_way, spawn};
use crate::worker::StopWatch;

/// Serves the calls of a connection until the connection ends.
pub(super) async fn serve(
    stream: Replayed,
    window: Window,
    stop: StopWatch,
    service: impl FnOnce(&Traffic, SmallFrames) -> Arc<ClientService>,
) -> Result<(), Broken> {
    let mut server = Server::begin(stream, window, KEEP_ALIVE).await?;
    let service = service(server.traffic(), SmallFrames::default());
    loop {
        let next = poll_fn(|cx| {
            if stop.poll(cx).is_ready() {
                server.shut_down();
            }
            server.poll_call(cx)
        });
        let (request, responder) = match next.await {
            Ok(Some(call)) => call,
            end => {
                // A thousand clients can leave at once, and closing takes as long as opening.
                give_way().await;
                return end.map(drop);
            }
        };
        let method = request.uri().path().strip_prefix("/broky.v1.Broker/");
        let urgency = if matches!(method, Some("Subscribe" | "Consume")) { Urgency::Delivery } else { Urgency::Answer };
        let flush = move |wire: &Arc<Wire>| flush_soon(urgency, wire);
        match method {
            Some("Subscribe") => {
                let response = service.call(request);
                spawn(respond(responder, give_way().then(|()| response), flush))
            }
            Some(_) => spawn(respond(responder, service.call(request), flush)),
            None => spawn(respond(responder, ready(not_grpc(StatusCode::NOT_FOUND)), flush)),
        };
    }
}
