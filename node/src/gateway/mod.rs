//! The protocols of clients. Each protocol has a folder here, and [`ClientPort`] chooses it by a connection's first
//! bytes.
//!
//! A session speaks the messages of `broky.v1`: it takes encoded requests, and a token as the header `authorization`.
//! Its deliveries have a gRPC prefix of five bytes. Another protocol converts to and from these.
//!
//! **Invariant:** a gateway translates bytes, and holds no rule. Permissions, rate limits and bounds are behind
//! [`Session`](crate::worker::Session).

mod grpc;
mod http;
mod sniff;

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broky_net::handshakes::Handshakes;
use broky_net::port::Permit;
use broky_net::tls::NodeTls;
use tokio::net::TcpStream;

pub(crate) use self::grpc::{StandardServices, serve_lobby};
use self::http::WebPages;
pub(crate) use self::http::jobs;
pub use self::http::{Origin, OriginError, message_of_json};
use self::sniff::{Sniffed, sniff};
use crate::config::NodeConfig;
use crate::worker::{Connection, Gateway};

/// Time that a client has to send the HTTP/2 preface, or the head of its first HTTP/1 request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// One worker's share of the client port.
pub(crate) struct ClientPort {
    /// The certificate of this node. `None` without TLS.
    tls: Option<Arc<NodeTls>>,
    handshakes: Handshakes,
    standard: StandardServices,
    pages: Arc<WebPages>,
}

impl ClientPort {
    /// `workers` is the number of workers that share the port.
    pub(crate) fn new(config: &NodeConfig, standard: StandardServices, workers: u16) -> Self {
        let pages = Arc::new(WebPages::new(config));
        Self { tls: config.tls.clone(), handshakes: Handshakes::new(workers.into()), standard, pages }
    }
}

impl Gateway for ClientPort {
    async fn serve(self: Rc<Self>, connection: Connection, stream: TcpStream, mut permit: Permit) {
        let sniffed = pin!(sniff(stream, self.tls.as_deref(), &self.handshakes));
        let stop = connection.stop_watch();
        let sniffed = tokio::select! {
            sniffed = permit.first_request(FIRST_REQUEST_TIMEOUT, sniffed) => sniffed,
            // A silent connection must not delay the stop, because the node's vbuckets wait for a new leader.
            () = std::future::poll_fn(|cx| stop.poll(cx)) => return,
        };
        drop(stop);
        match sniffed {
            Some(Sniffed::Http2(stream)) => {
                connection.note_tls(stream.is_encrypted(), stream.client_name());
                // `Box::pin` allocates the large HTTP/2 state only now that the preface has arrived. Without it, that
                // state would be part of this task, and every silent connection would occupy the memory.
                Box::pin(grpc::serve(connection, stream, permit, self.standard.clone(), self.pages.clone())).await;
            }
            Some(Sniffed::Http1(stream)) => {
                connection.note_tls(stream.is_encrypted(), stream.client_name());
                Box::pin(http::serve(connection, stream, permit, self.pages.clone())).await;
            }
            Some(Sniffed::Other) => tracing::debug!("a connection did not begin as HTTP"),
            Some(Sniffed::Refused(error)) => match permit.port().note_failed_handshake(&error.to_string()) {
                true => tracing::warn!(client = ?connection.client(), %error, "a client cannot connect"),
                false => tracing::debug!(%error, "a client cannot connect"),
            },
            Some(Sniffed::Late) => permit.note_timeout(),
            Some(Sniffed::Silent) | None => tracing::debug!("a connection sent nothing"),
        }
    }
}
