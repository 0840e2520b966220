//! The small service `PubSub`, for programs with generated stubs. tonic's generated server serves it.
//!
//! The node does here what a library does for a user of `Broker`: it recognises retries by one key, and keeps the position of
//! a subscription in one token. A failure that a retry can mend has the status `UNAVAILABLE`.
//!
//! The node reads each request before tonic gets it, so that the limits of all other calls apply. It also encodes the batches of
//! a subscription itself ([`unsent`]).

mod batches;
mod jobs;
mod message;
mod orders;
mod push;
mod push_batch;
mod requests;
mod unsent;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use broky_net::http2::Received;
use broky_proto::error::{CAUSE_METADATA, CODE_METADATA, Refusal};
use broky_proto::frame;
use broky_proto::limits::{BATCH_BYTES_MAX, SUBSCRIBE_REQUEST_BYTES_MAX};
use broky_proto::pubsub_v1::pub_sub_server::{PubSub, PubSubServer};
use broky_proto::pubsub_v1::{
    Batch, CancelRequest, EnqueueRequest, GetRequest, JobResponse, Jobs, Message, PushBatchRequest, PushRequest,
    PushResponse, RequestMessage, RequestResponse, SettleRequest, SettleResponse, SubscribeRequest, TakeRequest,
};
use broky_proto::v1::{ErrorCode, ValueRequest};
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
use super::deadline::timeout_of;
use super::read::Messages;
use super::small::SmallFrames;
use super::standard::StandardBody;
use super::status::{bound_message, violation};
use crate::chaos::TIMED_OUT;
use crate::gateway::trace::trace_of;
use crate::gateway::value::{NO_VALUE, read_value};
use crate::memory::account::Purpose;
use crate::worker::{PushTurn, Session, client_name};

pub(super) const SUBSCRIBE: &str = "/broky.pubsub.v1.PubSub/Subscribe";

/// The kind of a call, and the lists of its request.
#[derive(Clone, Copy)]
pub(super) enum Method {
    /// A call that stores messages or jobs.
    Write(Shape),
    Ask(Shape),
    Subscribe,
}

/// One call, with the facts from its headers.
enum Call {
    Push { turn: PushTurn, trace: Vec<(String, Bytes)>, is_repeat: bool, timeout: Option<Duration> },
    Ask { session: Session, timeout: Option<Duration> },
    Subscribe { session: Session, agent: String, timeout: Option<Duration>, opened: mpsc::SyncSender<Batches> },
}

type Answer<T> = Result<tonic::Response<T>, Status>;

impl Method {
    pub(super) fn of(path: &str) -> Option<Self> {
        Some(match path.strip_prefix("/broky.pubsub.v1.PubSub/")? {
            "Push" | "Enqueue" | "Request" => Self::Write(Shape::PUBSUB_PUSH),
            "PushBatch" => Self::Write(Shape::PUBSUB_BATCH),
            "Cancel" => Self::Write(Shape::PUBSUB_GET),
            "Get" => Self::Ask(Shape::PUBSUB_GET),
            "Take" => Self::Ask(Shape::PUBSUB_TAKE),
            "Settle" => Self::Ask(Shape::PUBSUB_SETTLE),
            "Subscribe" => Self::Subscribe,
            _ => return None,
        })
    }

    /// Serves a call. `session` is an error when the user is unknown, or the node is full.
    pub(super) async fn respond(
        self,
        session: Result<Session, Refusal>,
        request: Request<Received>,
        small: SmallFrames,
    ) -> Response<StandardBody> {
        let response = match (session, self) {
            (Ok(session), Self::Write(shape)) if session.harness().is_some() => {
                Box::pin(write_under_chaos(&session, request, shape)).await
            }
            (Ok(session), Self::Write(shape)) => serve_push(&session, request, shape).await,
            (Ok(session), Self::Ask(shape)) => serve_ask(session, request, shape).await,
            (Ok(session), Self::Subscribe) => serve_subscribe(session, request, small).await,
            (Err(refusal), _) => Err(refusal),
        };
        let mut response = response.unwrap_or_else(|refusal| status_of(&refusal).into_http());
        bound_message(response.headers_mut());
        response
    }
}

async fn serve_push(
    session: &Session,
    request: Request<Received>,
    shape: Shape,
) -> Result<Response<StandardBody>, Refusal> {
    let is_repeat = request.headers().contains_key("grpc-previous-rpc-attempts");
    let timeout = timeout_of(&request);
    let call = Call::Push { turn: session.push_turn().await, trace: trace_of(request.headers()), is_repeat, timeout };
    call.serve(session, request, shape).await
}

async fn write_under_chaos(
    session: &Session,
    request: Request<Received>,
    shape: Shape,
) -> Result<Response<StandardBody>, Refusal> {
    let timeout = timeout_of(&request);
    let is_stored = |served: &Result<Response<StandardBody>, Refusal>| {
        served.as_ref().is_ok_and(|response| !response.headers().contains_key("grpc-status"))
    };
    let served = session.write_under_chaos(serve_push(session, request, shape), is_stored).await;
    served.unwrap_or_else(|| Ok(fault_of_chaos(timeout).into_http()))
}

/// A fault ends the call as its deadline would. gRPC repeats `UNAVAILABLE` by itself, so the program would never see that.
fn fault_of_chaos(timeout: Option<Duration>) -> Status {
    Status::new(if timeout.is_some() { Code::DeadlineExceeded } else { Code::Unavailable }, TIMED_OUT)
}

async fn serve_ask(
    session: Session,
    request: Request<Received>,
    shape: Shape,
) -> Result<Response<StandardBody>, Refusal> {
    let call = Call::Ask { session: session.clone(), timeout: timeout_of(&request) };
    call.serve(&session, request, shape).await
}

async fn serve_subscribe(
    session: Session,
    request: Request<Received>,
    small: SmallFrames,
) -> Result<Response<StandardBody>, Refusal> {
    let agent = client_name(request.headers());
    // grpcurl needs no padding, and would print it.
    let small = if agent.starts_with("grpcurl") { SmallFrames::default() } else { small };
    let (opened, batches) = mpsc::sync_channel(1);
    let call = Call::Subscribe { session: session.clone(), agent, timeout: timeout_of(&request), opened };
    let response = call.serve(&session, request, Shape::PUBSUB_SUBSCRIBE).await?;
    let Ok(batches) = batches.try_recv() else { return Ok(response) };
    Ok(response.map(|_| StandardBody::new(Unsent::new(session, batches, small))))
}

impl Call {
    async fn serve(
        self,
        session: &Session,
        mut request: Request<Received>,
        shape: Shape,
    ) -> Result<Response<StandardBody>, Refusal> {
        // A subscription or a take copies its patterns several times.
        let (bytes_max, too_large, copies) = match &self {
            Self::Push { .. } if request.uri().path().ends_with("Batch") => {
                (BATCH_BYTES_MAX, ErrorCode::BatchTooLarge, 3)
            }
            Self::Push { .. } => (BATCH_BYTES_MAX, ErrorCode::MessageTooLarge, 1),
            Self::Ask { .. } | Self::Subscribe { .. } => (SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded, 4),
        };
        let uri = std::mem::take(request.uri_mut());
        let mut requests = Messages::new(session, request, bytes_max, too_large);
        let message = requests.next().await.ok_or_else(|| violation("the call holds no request"))??;
        drop(requests);
        if matches!(self, Self::Ask { .. }) {
            // The session charges the decoded call, but cannot refuse it any more.
            session.account().check(Purpose::Request, message.len())?;
        }
        let mut reservation = Some(session.account().take(Purpose::Decoding, copies * shape.weigh(&message)?)?);
        let prefix = Bytes::copy_from_slice(&frame::prefix(message.len()));
        let mut request = Request::new(Full::new(prefix.chain(message)));
        // A request can wait for an hour, and needs its memory only until it is pushed.
        if let Some(charge) = reservation.take_if(|_| uri.path().ends_with("/Request")) {
            request.extensions_mut().insert(Arc::new(charge));
        }
        *request.uri_mut() = uri;
        let Ok(response) = PubSubServer::new(self).call(request).await;
        Ok(response)
    }
}

#[tonic::async_trait]
impl PubSub for Call {
    type SubscribeStream = stream::Empty<Result<Batch, Status>>;

    async fn push(&self, request: tonic::Request<PushRequest>) -> Answer<PushResponse> {
        let Self::Push { turn, trace, is_repeat, .. } = self else { wrong_kind() };
        push::check_repeat(*is_repeat, &request.get_ref().retry_key)?;
        push::push(turn, request.into_inner(), trace).await.map(tonic::Response::new)
    }

    async fn push_batch(&self, request: tonic::Request<PushBatchRequest>) -> Answer<PushResponse> {
        let Self::Push { turn, trace, is_repeat, .. } = self else { wrong_kind() };
        push::check_repeat(*is_repeat, &request.get_ref().retry_key)?;
        push_batch::push(turn, request.into_inner(), trace).await.map(tonic::Response::new)
    }

    async fn subscribe(&self, request: tonic::Request<SubscribeRequest>) -> Answer<Self::SubscribeStream> {
        let Self::Subscribe { session, agent, timeout, opened } = self else { wrong_kind() };
        let batches = Batches::open(session, request.into_inner(), agent, *timeout).await;
        let sent = opened.try_send(batches.map_err(|refusal| status_of(&refusal))?);
        assert!(sent.is_ok(), "a call opens one subscription");
        Ok(tonic::Response::new(stream::empty()))
    }

    async fn get(&self, request: tonic::Request<GetRequest>) -> Answer<Message> {
        let Self::Ask { session, .. } = self else { wrong_kind() };
        let GetRequest { key, key_partition } = request.into_inner();
        let request = ValueRequest { key: key.into(), key_partition: key_partition.into() };
        let found = read_value(session, request, false).await.map_err(|refusal| status_of(&refusal))?;
        let value = found.ok_or_else(|| Status::not_found(format!("NO_VALUE: {NO_VALUE}")))?;
        Ok(tonic::Response::new(message::of(value)))
    }

    async fn enqueue(&self, request: tonic::Request<EnqueueRequest>) -> Answer<JobResponse> {
        let Self::Push { turn, trace, is_repeat, .. } = self else { wrong_kind() };
        push::check_repeat(*is_repeat, &request.get_ref().retry_key)?;
        orders::enqueue(turn.session(), request.into_inner(), trace).await.map(tonic::Response::new)
    }

    async fn cancel(&self, request: tonic::Request<CancelRequest>) -> Answer<JobResponse> {
        let Self::Push { turn, is_repeat, .. } = self else { wrong_kind() };
        push::check_repeat(*is_repeat, &request.get_ref().retry_key)?;
        orders::cancel(turn.session(), request.into_inner()).await.map(tonic::Response::new)
    }

    async fn request(&self, request: tonic::Request<RequestMessage>) -> Answer<RequestResponse> {
        let Self::Push { turn, trace, timeout, .. } = self else { wrong_kind() };
        let (_, extensions, request) = request.into_parts();
        requests::request(turn, (request, extensions), trace, *timeout).await.map(tonic::Response::new)
    }

    async fn take(&self, request: tonic::Request<TakeRequest>) -> Answer<Jobs> {
        let Self::Ask { session, timeout } = self else { wrong_kind() };
        jobs::take(session, request.into_inner(), *timeout).await.map(tonic::Response::new)
    }

    async fn settle(&self, request: tonic::Request<SettleRequest>) -> Answer<SettleResponse> {
        let Self::Ask { session, .. } = self else { wrong_kind() };
        let response = jobs::settle(session, request.into_inner()).await;
        response.map(tonic::Response::new).map_err(|refusal| status_of(&refusal))
    }
}

fn wrong_kind() -> ! {
    unreachable!("the path decides the kind of a call")
}

fn status_of(refusal: &Refusal) -> Status {
    // A full backlog lasts longer than a retry policy.
    let invites_retry = refusal.code.is_retryable() && refusal.code != ErrorCode::BacklogFull;
    let code = if invites_retry { Code::Unavailable } else { Code::from_i32((refusal.code.status() as u16).into()) };
    status_with(code, refusal)
}

fn status_with(code: Code, refusal: &Refusal) -> Status {
    let mut status = Status::new(code, refusal.to_string());
    status.metadata_mut().insert(CODE_METADATA, MetadataValue::from_static(refusal.code.name()));
    if let Some(cause) = refusal.cause {
        status.metadata_mut().insert(CAUSE_METADATA, MetadataValue::from_static(cause.name()));
    }
    status
}
