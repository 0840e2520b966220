//! The client port while the node waits for a cluster. There are no workers yet, so the control thread answers.
//!
//! Health checks get `NOT_SERVING`, and all other requests get `NOT_READY`. When the wait ends, the lobby asks its
//! clients to reconnect. Open `Watch` calls continue.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broky_admin::{Body, serve_connection};
use broky_net::handshakes::Handshakes;
use broky_net::port::{Permit, Port};
use broky_net::tls::NodeTls;
use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use futures_util::FutureExt as _;
use http::{Request, Response, header};
use hyper::body::Incoming;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::deadline::Deadline;
use super::standard::{HEALTH, StandardBody, StandardServices};
use super::status::refuse;
use crate::config::NodeConfig;
use crate::gateway::FIRST_REQUEST_TIMEOUT;
use crate::gateway::http::{WebPages, respond_unready};
use crate::gateway::mqtt;
use crate::gateway::sniff::{Sniffed, sniff};
use crate::helpers::task::spawn;

/// The lobby opens after this time. A node usually has its cluster before that, and its first clients just wait.
const OPEN_AFTER: Duration = Duration::from_millis(800);
const REASON: &str = "this node is in no cluster yet: /readyz on its admin port names the cause";

/// The state that the connections share.
struct Lobby {
    tls: Option<Arc<NodeTls>>,
    handshakes: Handshakes,
    pages: WebPages,
    standard: StandardServices,
    /// Never gets a value. Its sender is dropped when the lobby closes.
    open: watch::Receiver<()>,
}

/// Answers the clients of `listener`, until the caller drops this future.
pub(crate) async fn serve_lobby(
    listener: &TcpListener,
    port: &Arc<Port>,
    config: &NodeConfig,
    standard: StandardServices,
) -> Infallible {
    tokio::time::sleep(OPEN_AFTER).await;
    let (_closes_on_drop, open) = watch::channel(());
    let lobby = Arc::new(Lobby {
        tls: config.tls.clone(),
        pages: WebPages::new(config),
        handshakes: Handshakes::new(1),
        standard,
        open,
    });
    loop {
        // At the port's limit of connections, `accept` returns no permit. Dropping the connection then closes it.
        if let (socket, Some(permit)) = port.accept(listener).await {
            spawn(serve(lobby.clone(), socket, permit));
        }
    }
}

async fn serve(lobby: Arc<Lobby>, socket: TcpStream, mut permit: Permit) {
    let sniffed = sniff(socket, lobby.tls.as_deref(), &lobby.handshakes);
    let sniffed = permit.first_request(FIRST_REQUEST_TIMEOUT, sniffed).await;
    if let Some(Sniffed::Mqtt(stream)) = sniffed {
        return mqtt::refuse_unready(stream, permit).await;
    }
    let Some(Sniffed::Http2(stream) | Sniffed::Http1(stream)) = sniffed else { return };
    let mut open = lobby.open.clone();
    let closing = Box::pin(async move { _ = open.changed().await });
    let served = serve_connection(Box::new(stream), Box::new(move |it| answer(lobby.clone(), it).boxed()), closing);
    // No call here has proved an identity. So at the port's limit, each connection closes in favour of a new one.
    tokio::select! {
        // The client has nothing to lose, so a broken connection needs no log line.
        _ = served => {}
        () = permit.revoked() => {}
    }
}

async fn answer(lobby: Arc<Lobby>, request: Request<Incoming>) -> Response<Body> {
    if request.uri().path().starts_with(HEALTH) {
        let deadline = Deadline::of(&request);
        let response = lobby.standard.clone().call(request.map(StandardBody::new));
        return match deadline {
            None => response.await.map(Body::new),
            Some(deadline) => deadline.limit(response).await.map(Body::new),
        };
    }
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return refuse(Refusal::new(ErrorCode::NotReady, REASON)).map(|_| Body::empty());
    }
    respond_unready(&lobby.pages, &request, Refusal::new(ErrorCode::NotReady, REASON)).map(Body::from)
}
