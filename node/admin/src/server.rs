//! The HTTP server of the admin port. Each connection serves one request. The client has [`HEAD_TIMEOUT`] to send the
//! head of the request. After that, the answer must be complete within [`ANSWER_TIMEOUT`].
//!
//! There is no keep-alive, because an idle connection would hold a file descriptor. Probes, scrapers and people send
//! only a few requests a minute, so a new connection for each request costs little.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse as _;
use broky_net::port::{Permit, Port};
use broky_net::tls::{NodeTls, Stream, begins_with_tls};
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tower_service::Service as _;

use super::routes::router;
use super::{Admin, page};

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

/// An extension of a request: the name in the client's certificate.
#[derive(Clone)]
pub(super) struct Certificate(pub(super) String);

/// Accepts the connections of the admin port, and serves one request on each. Never returns.
///
/// With `tls`, clients must use TLS. Then only admin users may request data other than probes and metrics.
pub(super) async fn serve(listener: TcpListener, tls: Option<Arc<NodeTls>>, port: Arc<Port>, admin: Arc<Admin>) {
    let router = router(admin.clone());
    loop {
        // At the port's limit of connections, `accept` returns no permit. Dropping the connection then closes it.
        if let (stream, Some(permit)) = port.accept(&listener).await {
            tokio::spawn(serve_one(stream, tls.clone(), permit, admin.clone(), router.clone()));
        }
    }
}

/// Performs the TLS handshake, if the port uses TLS. `None` when only one side uses TLS, or when the client's
/// certificate is wrong.
async fn begin(socket: TcpStream, tls: Option<&NodeTls>, port: &Port) -> Option<Stream> {
    let complain = |error: &str| {
        if port.note_failed_handshake(error) {
            tracing::warn!(error, "a client cannot connect to the admin port");
        }
    };
    let answer = match (tls, begins_with_tls(&socket).await.ok()?) {
        (None, false) => return Some(Stream::Plain(socket)),
        (Some(tls), true) => {
            return tls.accept_admin(socket).await.inspect_err(|error| complain(&error.to_string())).ok();
        }
        (None, true) => {
            // Log no warning for a local client, because this failure is normal there. `broky` commands on the node's
            // machine try TLS first, and then retry without TLS.
            if !socket.peer_addr().ok()?.ip().is_loopback() {
                complain("the client uses TLS, and this port does not");
            }
            NO_TLS
        }
        (Some(_), false) => {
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

async fn serve_one(
    socket: TcpStream,
    tls: Option<Arc<NodeTls>>,
    mut permit: Permit,
    admin: Arc<Admin>,
    router: Router,
) {
    let port = permit.port().clone();
    let tls = tls.as_deref();
    let Some(Some(stream)) = permit.first_request(HEAD_TIMEOUT, begin(socket, tls, &port)).await else { return };
    let certificate = stream.peer_name();
    // The certificate of a node needs no entry in the access file, because it already opens the port for nodes.
    let is_trusted = tls.is_none_or(|tls| tls.is_node(&stream));
    let asked = Notify::new();
    let service = service_fn(|mut request: Request<Incoming>| {
        asked.notify_one();
        if let Some(name) = &certificate {
            request.extensions_mut().insert(Certificate(name.clone()));
        }
        // A browser needs the files of the status page to ask for a token.
        let is_open = is_trusted || OPEN.contains(&request.uri().path()) || page::has_file(request.uri().path());
        let mut router = router.clone();
        let admin = admin.clone();
        let certificate = certificate.clone();
        async move {
            if request.headers().contains_key(http::header::AUTHORIZATION) {
                admin.config.access.refresh().await;
            }
            let allowed = if is_open { Ok(()) } else { admin.authorize(certificate.as_deref(), request.headers()) };
            match allowed {
                Ok(()) => router.call(request).await,
                Err(refusal) => Ok(refusal.into_response()),
            }
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().keep_alive(false);
    let mut exchange = pin!(builder.serve_connection(TokioIo::new(stream), service));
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
        Ok(Err(error)) => tracing::debug!(%error, "a request to the admin port failed"),
        Err(_) => tracing::debug!("the answer of the admin port was not read in time"),
    }
}
