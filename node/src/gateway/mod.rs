//! The protocols of clients. Each protocol has a folder here, and [`ClientPort`] chooses it by a connection's first
//! bytes.
//!
//! A session speaks the messages of `broky.v1`: it takes encoded requests, and a token as the header `authorization`.
//! Its deliveries have a gRPC prefix of five bytes. Another protocol converts to and from these.
//!
//! **Invariant:** a gateway translates bytes, and holds no rule. Permissions, rate limits and bounds are behind
//! [`Session`](crate::worker::Session).

mod batch;
mod deliveries;
mod grpc;
mod http;
mod metered;
mod mqtt;
mod order;
mod position;
mod request;
mod retry_key;
mod sniff;
mod taker;
mod trace;
mod value;

use std::sync::Arc;
use std::time::Duration;

use broky_net::handshakes::Handshakes;
use broky_net::port::Permit;
use broky_net::tls::NodeTls;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use self::grpc::{StandardServices, serve_lobby};
use self::http::WebPages;
pub(crate) use self::http::jobs;
pub(crate) use self::http::query::Query;
pub use self::http::{JsonMessage, json_of_job, json_of_message, message_of_json};
use self::mqtt::Proof;
use self::sniff::{Replayed, Sniffed, sniff};
use crate::config::NodeConfig;
use crate::memory::account::{Charge, Purpose};
use crate::threads::deferred_while;
use crate::worker::{Connection, Gateway, Protocol};

/// Time that a client has for the head of its first HTTP/1 request, and for its first bytes at a node in no cluster.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a client has for its TLS handshake and its first bytes. A small device or a modem needs several seconds.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(15);

/// The memory of a connection, as measured: before its first bytes, with HTTP/2, and in addition with TLS.
pub(crate) const SILENT_BYTES: usize = 2 << 10;
const HTTP2_BYTES: usize = 44 << 10;
const TLS_BYTES: usize = 12 << 10;
/// A full node explains its refusal to this many connections at a time, each for this long. It closes further ones.
const REFUSALS_MAX: usize = 128;
const REFUSAL_TIME: Duration = Duration::from_secs(1);

/// The memory with which the node serves a connection.
enum Room {
    Admitted(Charge),
    Refused { _slot: OwnedSemaphorePermit },
}

/// One worker's share of the client port.
pub(crate) struct ClientPort {
    /// The certificate of this node. `None` without TLS.
    tls: Option<Arc<NodeTls>>,
    handshakes: Handshakes,
    standard: StandardServices,
    pages: Arc<WebPages>,
    refusals: Arc<Semaphore>,
}

impl ClientPort {
    /// `workers` is the number of workers that share the port.
    pub(crate) fn new(config: &NodeConfig, standard: StandardServices, workers: u16) -> Self {
        let pages = Arc::new(WebPages::new(config));
        let refusals = Arc::new(Semaphore::new(REFUSALS_MAX.div_ceil(workers.into())));
        Self { tls: config.tls.clone(), handshakes: Handshakes::new(workers.into()), standard, pages, refusals }
    }

    /// Charges a connection whose protocol needs `bytes`. With `None`, the caller must close it.
    fn admit(
        &self,
        connection: &mut Connection,
        stream: &mut Replayed,
        protocol: Protocol,
        bytes: usize,
    ) -> Option<Room> {
        stream.measure(connection.gauge(), connection.unsent());
        connection.note_protocol(protocol);
        connection.note_tls(stream.is_encrypted(), stream.client_name());
        let tls_bytes = if stream.is_encrypted() { TLS_BYTES } else { 0 };
        match connection.account().take(Purpose::Connection, bytes + tls_bytes) {
            Ok(charge) => Some(Room::Admitted(charge)),
            Err(refusal) => {
                connection.refuse(refusal);
                Some(Room::Refused { _slot: self.refusals.clone().try_acquire_owned().ok()? })
            }
        }
    }
}

impl Gateway for ClientPort {
    async fn serve(self: Arc<Self>, mut connection: Connection, stream: TcpStream, mut permit: Permit) {
        let stop = connection.stop_watch();
        // Each step is in a box, so that a connection holds only the memory of its current step.
        let sniffed = deferred_while(|| true, Box::pin(sniff(stream, self.tls.as_deref(), &self.handshakes)));
        let sniffed = tokio::select! {
            sniffed = Box::pin(permit.first_request(FIRST_BYTES_TIMEOUT, sniffed)) => sniffed,
            // A silent connection must not delay the stop, because the node's vbuckets wait for a new leader.
            () = std::future::poll_fn(|cx| stop.poll(cx)) => return,
        };
        drop(stop);
        match sniffed {
            Some(Sniffed::Http2(mut stream)) => {
                let protocol = if stream.offers_plain() { Protocol::Plain } else { Protocol::Grpc };
                let Some(room) = self.admit(&mut connection, &mut stream, protocol, HTTP2_BYTES) else { return };
                let served =
                    Box::pin(grpc::serve(connection, stream, permit, self.standard.clone(), self.pages.clone()));
                match &room {
                    Room::Admitted(_) => served.await,
                    Room::Refused { .. } => _ = Box::pin(tokio::time::timeout(REFUSAL_TIME, served)).await,
                }
            }
            Some(Sniffed::Http1(mut stream)) => {
                let Some(room) = self.admit(&mut connection, &mut stream, Protocol::Http, http::HTTP1_BYTES) else {
                    return;
                };
                Box::pin(http::serve(connection, stream, permit, room, self.pages.clone())).await;
            }
            Some(Sniffed::Mqtt(mut stream)) => {
                let Some(room) = self.admit(&mut connection, &mut stream, Protocol::Mqtt, mqtt::MQTT_BYTES) else {
                    return;
                };
                Box::pin(mqtt::serve(&connection, Box::new(stream), &mut permit, &room, Proof::Optional)).await;
            }
            Some(Sniffed::Other) => tracing::debug!("a connection did not begin as HTTP or MQTT"),
            Some(Sniffed::Refused(error)) => match permit.port().note_failed_handshake(&error.to_string()) {
                true => tracing::warn!(client = ?connection.client(), %error, "a client cannot connect"),
                false => tracing::debug!(%error, "a client cannot connect"),
            },
            Some(Sniffed::Late) => permit.note_timeout(),
            Some(Sniffed::Silent) | None => tracing::debug!("a connection sent nothing"),
        }
    }
}
