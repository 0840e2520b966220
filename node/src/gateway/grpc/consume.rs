//! Serves `Consume` calls: passes the requests of a consumer group's member to the group's coordinator, and sends the
//! coordinator's responses.

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::access::User;
use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ErrorCode};
use bytes::Bytes;
use hyper::body::Incoming;
use prost::Message as _;
use tokio::sync::mpsc;

use super::read::Messages;
use super::small::SmallFrames;
use super::status::{user_agent, violation};
use crate::worker::{MemberCall, ResponseReceiver, StopWatch, Worker, group_name};
use tokio::task::spawn_local;

/// A client must send its first request within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The response body of a `Consume` call.
///
/// A separate task reads the client's requests. When the client reads slowly, flow control keeps hyper from polling
/// this body. The client's acks must still reach the coordinator during that time.
pub(crate) struct Consume {
    stop: StopWatch,
    responses: ResponseReceiver,
    small: SmallFrames,
}

impl Consume {
    pub(crate) fn new(
        worker: Rc<Worker>,
        user: Arc<User>,
        request: http::Request<Incoming>,
        small: SmallFrames,
    ) -> Self {
        let agent = user_agent(request.headers());
        let messages = Messages::new(worker.clone(), request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        let stop = StopWatch::new(worker.clients.stop.clone());
        let (call, requests, responses) = worker.new_call();
        spawn_local(read(worker, user, messages, agent, call, requests));
        Self { stop, responses, small }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.stop.check(cx)?;
        self.responses.poll_next(cx).map_ok(|response| self.small.fill_up(response))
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
            // Ignore a failed send: it means that the coordinator has already ended the call.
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
    let mut join = MemberCall::decode_join(first.clone())?;
    let group = group_name(&join.group)?;
    worker.clients.access.check_join(user, &join)?;
    let first = if join.name.is_empty() {
        agent.clone_into(&mut join.name);
        ConsumeRequest { request: Some(Request::Join(join)) }.encode_to_vec().into()
    } else {
        first
    };
    // Queue the join request for the coordinator. No task reads the channel yet, but the send cannot block, because the
    // channel is still empty.
    let _ = requests.send(first).await;
    worker.consume(&group, call)
}

async fn next(messages: &mut Messages) -> Result<Option<Bytes>, Refusal> {
    std::future::poll_fn(|cx| messages.poll_message(cx)).await.transpose()
}
