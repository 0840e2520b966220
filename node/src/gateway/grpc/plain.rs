//! The plain connection of one of broky's own clients. It carries only the calls of `Broker`.

use std::future::{poll_fn, ready};
use std::sync::Arc;

use broky_net::http2::{Broken, Traffic, Window};
use broky_net::plain::{Server, Wire, respond};
use http::StatusCode;

use super::connection::KEEP_ALIVE;
use super::crowd::Crowd;
use super::service::ClientService;
use super::small::SmallFrames;
use super::status::not_grpc;
use crate::gateway::sniff::Replayed;
use crate::threads::{Urgency, deferred_while, flush_soon, spawn};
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
    let crowd = Crowd::new(service.connection.clone());
    let mut is_new = true;
    loop {
        let next = poll_fn(|cx| {
            if service.connection.must_end(&stop, cx) {
                server.shut_down();
            }
            server.poll_call(cx)
        });
        let (request, responder) = match deferred_while(|| is_new, next).await {
            Ok(Some(call)) => call,
            end => {
                Box::pin(crowd.close(server)).await;
                return end.map(drop);
            }
        };
        is_new = false;
        let method = request.uri().path().strip_prefix("/broky.v1.Broker/");
        let urgency = if matches!(method, Some("Subscribe" | "Consume")) { Urgency::Delivery } else { Urgency::Answer };
        let flush = move |wire: &Arc<Wire>| flush_soon(urgency, wire);
        match method {
            Some("Subscribe") => crowd.spawn(respond(responder, service.call(request), flush)),
            Some(_) => _ = spawn(respond(responder, service.call(request), flush)),
            None => _ = spawn(respond(responder, ready(not_grpc(StatusCode::NOT_FOUND)), flush)),
        }
    }
}
