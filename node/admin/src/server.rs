//! The HTTP server of the admin port. Each connection serves one request. The client has [`HEAD_TIMEOUT`] to send the
//! head of the request. After that, the answer must be complete within [`ANSWER_TIMEOUT`].
//!
//! There is no keep-alive, because an idle connection would hold a file descriptor. Probes, scrapers and people send
//! only a few requests a minute, so a new connection for each request costs little.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::{IntoResponse as _, Response};
use broky_net::port::{Permit, Port};
use broky_net::tls::{NodeTls, Stream, begins_with_tls};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tower_service::Service as _;

use crate::router::{Certificate, router};
use crate::{Answer, Route, page, serve_connection};

/// The subject of the log lines, by which operators select them.
const LOG: &str = "broky_node::admin::server";

/// How long a client may take to send the head of its request: the request line and the headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for the rest of a request: the node produces the answer, and the client reads it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The pages that need no token or certificate. Probes and monitoring systems often have neither.
const OPEN: [&str; 3] = ["/healthz", "/readyz", "/metrics"];
/// The answer to a client that does not use TLS.
const TLS_REQUIRED: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 47\r\nconnection: close\r\n\r\n\
    this port requires TLS: use https and --tls-ca\n";
/// The answer to a client that uses TLS on a port without TLS. The content does not matter: any plain text shows the
/// client that the port has no TLS.
const NO_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
/// How many bytes the node reads from a client before it answers with [`TLS_REQUIRED`] or [`NO_TLS`].
const HEAD_BYTES: usize = 4 << 10;

/// Decides which requests reach their routes.
pub trait Guard: Send + Sync {
    /// Checks a request. One that `is_open` needs no identity.
    fn admit<'a>(&'a self, head: &'a Parts, caller: &'a Caller, is_open: bool) -> BoxFuture<'a, Result<(), Answer>>;
}

/// The facts that a connection has about its client.
#[derive(Clone)]
pub struct Caller {
    /// The name in the client's certificate.
    pub certificate: Option<String>,
    /// Whether that is the certificate of a node.
    pub is_node: bool,
    /// Whether the client runs on this machine.
    pub is_local: bool,
}

/// Whether the clients of the port use TLS.
#[derive(Clone)]
pub enum Tls {
    /// No client may.
    Off,
    /// A client may, to show its certificate.
    Offered(Arc<NodeTls>),
    /// Each client must.
    Required(Arc<NodeTls>),
}

/// Accepts the connections of the admin port, and serves one request on each. Never returns.
pub fn serve(
    listener: TcpListener,
    tls: Tls,
    port: Arc<Port>,
    guard: Arc<dyn Guard>,
    routes: Vec<Route>,
) -> BoxFuture<'static, ()> {
    let router = router(routes);
    Box::pin(async move {
        loop {
            // At the port's limit of connections, `accept` returns no permit. Dropping the connection then closes it.
            if let (stream, Some(permit)) = port.accept(&listener).await {
                tokio::spawn(serve_one(stream, tls.clone(), permit, guard.clone(), router.clone()));
            }
        }
    })
}

/// Performs the TLS handshake, if the port uses TLS. `None` when only one side uses TLS, or when the client's
/// certificate is wrong.
async fn begin(socket: TcpStream, tls: &Tls, port: &Port) -> Option<Stream> {
    let complain = |error: &str| {
        if port.note_failed_handshake(error) {
            tracing::warn!(target: LOG, error, "a client cannot connect to the admin port");
        }
    };
    let answer = match (tls, begins_with_tls(&socket).await.ok()?) {
        (Tls::Off | Tls::Offered(_), false) => return Some(Stream::Plain(socket)),
        (Tls::Offered(tls) | Tls::Required(tls), true) => {
            return tls.accept_admin(socket).await.inspect_err(|error| complain(&error.to_string())).ok();
        }
        (Tls::Off, true) => {
            // Log no warning for a local client, because this failure is normal there. `broky` commands on the node's
            // machine try TLS first, and then retry without TLS.
            if !socket.peer_addr().ok()?.ip().is_loopback() {
                complain("the client uses TLS, and this port does not");
            }
            NO_TLS
        }
        (Tls::Required(_), false) => {
            complain("the client does not use TLS");
            TLS_REQUIRED
        }
    };
    let mut stream = Stream::Plain(socket);
    // Read the request first. When a socket closes with unread bytes, the system resets the connection, and the client
    // misses the answer.
    let _ = stream.read(&mut [0; HEAD_BYTES]).await;
    let _ = stream.write_all(answer).await;
    let _ = stream.shutdown().await;
    while stream.read(&mut [0; HEAD_BYTES]).await.is_ok_and(|count| count > 0) {}
    None
}

async fn serve_one(socket: TcpStream, tls: Tls, mut permit: Permit, guard: Arc<dyn Guard>, router: Router) {
    let port = permit.port().clone();
    let client = socket.peer_addr().ok();
    let is_local = client
        .zip(socket.local_addr().ok())
        .is_some_and(|(client, own)| client.ip() == own.ip() || client.ip().to_canonical().is_loopback());
    let Some(Some(stream)) = permit.first_request(HEAD_TIMEOUT, begin(socket, &tls, &port)).await else { return };
    let is_node = matches!(&tls, Tls::Offered(tls) | Tls::Required(tls) if tls.is_node(&stream));
    let caller = Caller { certificate: stream.peer_name(), is_node, is_local };
    let asked = Arc::new(Notify::new());
    let notice = asked.clone();
    let on_request = move |mut request: Request<Incoming>| {
        notice.notify_one();
        request.extensions_mut().insert(client);
        respond(request, caller.clone(), guard.clone(), router.clone()).boxed()
    };
    let mut exchange = serve_connection(Box::new(stream), Box::new(on_request), Box::pin(pending()));
    let head = async {
        tokio::select! {
            biased;
            _ = exchange.as_mut() => false,
            () = asked.notified() => true,
        }
    };
    if permit.first_request(HEAD_TIMEOUT, head).await != Some(true) {
        return;
    }
    permit.note_request();
    match tokio::time::timeout(ANSWER_TIMEOUT, exchange).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(target: LOG, %error, "a request to the admin port failed"),
        Err(_) => tracing::debug!(target: LOG, "the answer of the admin port was not read in time"),
    }
}

async fn respond(request: Request<Incoming>, caller: Caller, guard: Arc<dyn Guard>, mut router: Router) -> Response {
    let (mut head, body) = request.into_parts();
    // A browser needs the files of the status page to ask for a token.
    let is_open = OPEN.contains(&head.uri.path()) || page::has_file(head.uri.path());
    if let Err(refusal) = guard.admit(&head, &caller, is_open).await {
        return refusal.into_response();
    }
    // A route's `{name}` would also match an empty name.
    if head.uri.path().contains("//") {
        return StatusCode::NOT_FOUND.into_response();
    }
    head.extensions.insert(Certificate(caller.certificate));
    let Ok(response) = router.call(Request::from_parts(head, body)).await;
    response
}
