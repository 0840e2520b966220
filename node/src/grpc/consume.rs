//! Serves `Consume` calls: passes the requests of a consumer group's member to the group's coordinator, and sends the
//! coordinator's responses.

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ErrorCode};
use bytes::Bytes;
use http::{Response, header};
use http_body::Frame;
use hyper::body::Incoming;
use prost::Message as _;
use tokio::sync::mpsc;

use super::body::ServerBody;
use super::read::Messages;
use super::small::SmallFrames;
use super::status::{ok_trailers, refusal_trailers, respond, violation};
use crate::access::User;
use crate::worker::{MemberCall, ResponseReceiver, StopWatch, Worker, group_name};

/// A client must send its first request within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The response body of a `Consume` call. Another task reads the requests, because the transport does not poll this
/// response body while the client leaves messages unread.
pub(crate) struct Consume {
    stop: StopWatch,
    responses: ResponseReceiver,
    small: SmallFrames,
    is_over: bool,
}

impl Consume {
    pub(crate) fn response(
        worker: Rc<Worker>,
        user: Arc<User>,
        request: http::Request<Incoming>,
        small: SmallFrames,
    ) -> Response<ServerBody> {
        let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let agent = agent.unwrap_or_default().to_owned();
        let messages = Messages::new(worker.clone(), request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        let stop = StopWatch::new(worker.clients.stop.clone());
        let (call, requests, responses) = worker.new_call();
        tokio::task::spawn_local(read(worker, user, messages, agent, call, requests));
        respond(ServerBody::Consume(Box::new(Self { stop, responses, small, is_over: false })))
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let response = match self.stop.poll(cx) {
            Poll::Ready(()) => Some(Err(Refusal::new(ErrorCode::ShuttingDown, "the node is shutting down"))),
            Poll::Pending => ready!(self.responses.poll_next(cx)),
        };
        self.is_over = !matches!(response, Some(Ok(_)));
        Poll::Ready(Some(match response {
            Some(Ok(response)) => Frame::data(self.small.fill_up(response)),
            Some(Err(refusal)) => Frame::trailers(refusal_trailers(&refusal)),
            None => Frame::trailers(ok_trailers()),
        }))
    }
}

/// Reads the requests of a client until it leaves, or until its call has ended.
async fn read(
    worker: Rc<Worker>,
    user: Arc<User>,
    mut messages: Messages,
    agent: String,
    call: MemberCall,
    requests: mpsc::Sender<Bytes>,
) {
    let responses = call.responses.clone();
    let reading = async {
        let first = tokio::time::timeout(JOIN_TIMEOUT, next(&mut messages)).await;
        let first = first.map_err(|_| {
            Refusal::new(ErrorCode::TimedOut, format!("no group was joined within {} s", JOIN_TIMEOUT.as_secs()))
        })??;
        let Some(first) = first else { return Err(violation("the stream ended without joining a group")) };
        join(&worker, &user, first, &agent, call, &requests).await?;
        while let Some(request) = next(&mut messages).await? {
            // The send fails when the coordinator has ended the call.
            let _ = requests.send(request).await;
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = reading => ended,
        () = responses.closed() => Ok(()),
    };
    if let Err(refusal) = ended {
        responses.end(refusal);
    }
}

/// Passes the call to the coordinator of the consumer group. The first request names the group. If the client sends no
/// name for the member, the name is `agent`, the client's `user-agent` header.
async fn join(
    worker: &Rc<Worker>,
    user: &User,
    first: Bytes,
    agent: &str,
    call: MemberCall,
    requests: &mpsc::Sender<Bytes>,
) -> Result<(), Refusal> {
    let decoded = ConsumeRequest::decode(first.clone());
    let decoded = decoded.map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
    let Some(Request::Join(mut join)) = decoded.request else {
        return Err(violation("the first request must be `join`"));
    };
    let group = group_name(&join.group)?;
    worker.clients.access.check_join(user, &join)?;
    let first = if join.name.is_empty() {
        agent.clone_into(&mut join.name);
        ConsumeRequest { request: Some(Request::Join(join)) }.encode_to_vec().into()
    } else {
        first
    };
    // The queue is empty, so this does not wait.
    let _ = requests.send(first).await;
    worker.consume(&group, call)
}

async fn next(messages: &mut Messages) -> Result<Option<Bytes>, Refusal> {
    std::future::poll_fn(|cx| messages.poll_message(cx)).await.transpose()
}
