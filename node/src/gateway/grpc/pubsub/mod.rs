//! The small service `PubSub`, for programs with generated stubs. tonic's generated server serves it.
//!
//! The node does here what a library does for a user of `Broker`: it recognises retries by one key, and keeps the position of
//! a subscription in one token. A failure that a retry can mend has the status `UNAVAILABLE`.
//!
//! The node reads each request before tonic gets it, so that the limits of all other calls apply. It also encodes the batches of
//! a subscription itself ([`unsent`]).

mod batches;
mod push;
mod unsent;

use std::sync::mpsc;

use broky_net::http2::Received;
use broky_proto::error::{CODE_METADATA, Refusal};
use broky_proto::frame;
use broky_proto::limits::{BATCH_BYTES_MAX, SUBSCRIBE_REQUEST_BYTES_MAX};
use broky_proto::pubsub_v1::pub_sub_server::{PubSub, PubSubServer};
use broky_proto::pubsub_v1::{Batch, PushRequest, PushResponse, SubscribeRequest};
use broky_proto::v1::ErrorCode;
use broky_proto::wire::Shape;
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, stream};
use http::{Request, Response};
use http_body_util::Full;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tower_service::Service as _;

use self::batches::Batches;
use self::unsent::Unsent;
use super::read::Messages;
use super::small::SmallFrames;
use super::standard::StandardBody;
use super::status::{bound_message, violation};
use crate::gateway::trace::trace_of;
use crate::process_memory::Reservation;
use crate::worker::{PushTurn, Session, client_name};

const PUSH: &str = "/broky.pubsub.v1.PubSub/Push";
pub(super) const SUBSCRIBE: &str = "/broky.pubsub.v1.PubSub/Subscribe";

/// One call, with the facts from its headers.
enum Call {
    Push { turn: PushTurn, trace: Vec<(String, Bytes)> },
    Subscribe { session: Session, agent: String, opened: mpsc::SyncSender<Batches> },
}

pub(super) fn serves(path: &str) -> bool {
    path == PUSH || path == SUBSCRIBE
}

/// Serves a call. `session` is an error when the user is unknown, or the node is full.
pub(super) async fn respond(
    session: Result<Session, Refusal>,
    request: Request<Received>,
    small: SmallFrames,
) -> Response<StandardBody> {
    let response = match session {
        Ok(session) if request.uri().path() == PUSH => serve_push(&session, request).await,
        Ok(session) => serve_subscribe(session, request, small).await,
        Err(refusal) => Err(refusal),
    };
    let mut response = response.unwrap_or_else(|refusal| status_of(&refusal).into_http());
    bound_message(response.headers_mut());
    response
}

async fn serve_push(session: &Session, request: Request<Received>) -> Result<Response<StandardBody>, Refusal> {
    let call = Call::Push { turn: session.push_turn().await, trace: trace_of(request.headers()) };
    call.serve(PUSH, Messages::new(session, request, BATCH_BYTES_MAX, ErrorCode::MessageTooLarge)).await
}

async fn serve_subscribe(
    session: Session,
    request: Request<Received>,
    small: SmallFrames,
) -> Result<Response<StandardBody>, Refusal> {
    let agent = client_name(request.headers());
    // grpcurl needs no padding, and would print it.
    let small = if agent.starts_with("grpcurl") { SmallFrames::default() } else { small };
    let requests = Messages::new(&session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
    let (opened, batches) = mpsc::sync_channel(1);
    let response = Call::Subscribe { session: session.clone(), agent, opened }.serve(SUBSCRIBE, requests).await?;
    let Ok(batches) = batches.try_recv() else { return Ok(response) };
    Ok(response.map(|_| StandardBody::new(Unsent::new(session, batches, small))))
}

impl Call {
    async fn serve(self, path: &'static str, mut requests: Messages) -> Result<Response<StandardBody>, Refusal> {
        let message = requests.next().await.ok_or_else(|| violation("the call holds no request"))??;
        drop(requests);
        let shape = if path == PUSH { Shape::PUBSUB_PUSH } else { Shape::PUBSUB_SUBSCRIBE };
        // A subscription copies its patterns several times while it opens.
        let copies = if path == PUSH { 1 } else { 4 };
        let _reservation = Reservation::new(copies * shape.weigh(&message)?)?;
        let prefix = Bytes::copy_from_slice(&frame::prefix(message.len()));
        let mut request = Request::new(Full::new(prefix.chain(message)));
        *request.uri_mut() = http::Uri::from_static(path);
        let Ok(response) = PubSubServer::new(self).call(request).await;
        Ok(response)
    }
}

#[tonic::async_trait]
impl PubSub for Call {
    type SubscribeStream = stream::Empty<Result<Batch, Status>>;

    async fn push(&self, request: tonic::Request<PushRequest>) -> Result<tonic::Response<PushResponse>, Status> {
        let Self::Push { turn, trace } = self else { unreachable!("the path decides the kind of a call") };
        push::push(turn, request.into_inner(), trace).await.map(tonic::Response::new)
    }

    async fn subscribe(
        &self,
        request: tonic::Request<SubscribeRequest>,
    ) -> Result<tonic::Response<Self::SubscribeStream>, Status> {
        let Self::Subscribe { session, agent, opened } = self else {
            unreachable!("the path decides the kind of a call")
        };
        let batches = Batches::open(session, request.into_inner(), agent).await;
        let sent = opened.try_send(batches.map_err(|refusal| status_of(&refusal))?);
        assert!(sent.is_ok(), "a call opens one subscription");
        Ok(tonic::Response::new(stream::empty()))
    }
}

fn status_of(refusal: &Refusal) -> Status {
    // A full backlog lasts longer than a retry policy.
    let invites_retry = refusal.code.is_retryable() && refusal.code != ErrorCode::BacklogFull;
    let code = if invites_retry { Code::Unavailable } else { Code::from_i32((refusal.code.status() as u16).into()) };
    let mut status = Status::new(code, refusal.to_string());
    status.metadata_mut().insert(CODE_METADATA, MetadataValue::from_static(refusal.code.name()));
    status
}
