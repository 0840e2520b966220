//! Passes a `Consume` call to the coordinator of its group: to a worker of this node, or through a link to another node.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use broky_group::{GroupName, vbucket_of};
use broky_proto::error::{Cause, Refusal};

use broky_proto::id::Member;
use broky_proto::replicate::PeerError;

use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ErrorCode, JobsAction, JobsRequest};
use broky_shard::{ShardConfig, ShardId};
use bytes::Bytes;
use prost::Message as _;

use tokio::sync::mpsc;

use super::Driver;
use super::call::{MemberCall, ResponseReceiver, ResponseSender};
use crate::memory::account::{Account, Crowding};
use crate::threads::spawn;
use crate::worker::ToWorker;
use crate::worker::peer::{FrameQueue, Method, Outbound, decode_response, encode_request, omits_cause};

/// When this many bytes wait for the client, this node reads no more from the coordinator: 256 KiB.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// When this many requests wait for the link to the coordinator, this node reads no more from the client.
const WAITING_REQUESTS_MAX: usize = 16;
/// While unread answers crowd this node, a call looks for room at this interval, and at most so often. The limit ends the wait of two
/// nodes that keep answers for each other.
const ROOM_PAUSE: Duration = Duration::from_millis(50);
const ROOM_PAUSES_MAX: usize = 40;

/// The kinds of calls that a coordinator gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::worker) enum CallKind {
    /// One request, such as an enqueue or a change, and its response.
    Single,
    /// The stream of a member, or of a worker's MQTT clients.
    Lasting,
}

impl Driver {
    /// Creates the queues for a `Consume` call: see [`MemberCall::new`].
    pub(in crate::worker) fn new_call(&self) -> (MemberCall, mpsc::Sender<Bytes>, ResponseReceiver) {
        MemberCall::new(self.0.shard.read().config().memory.share_bytes(), self.0.clients.account.clone())
    }

    /// Passes a call to the coordinator of its group.
    ///
    /// # Errors
    /// The group's vbucket has no leader at present.
    pub(in crate::worker) fn pass_call(
        &self,
        group: &GroupName,
        kind: CallKind,
        call: MemberCall,
    ) -> Result<(), Refusal> {
        let ShardConfig { me, shards, vbuckets, .. } = *self.0.shard.read().config();
        let vbucket = vbucket_of(group, vbuckets);
        let leader = self.0.peers.map().vbucket(vbucket).and_then(|vbucket| vbucket.leader).ok_or_else(|| {
            let reason = format!("vbucket {vbucket}, which has the records of group {group}, has no leader at present");
            Refusal::new(ErrorCode::NotReady, reason)
        })?;
        let owner = ShardId::of(vbucket, shards);
        if leader != me {
            spawn(self.clone().relay(Some(group.clone()), kind, call, leader, owner));
        } else if let Some(inbox) = self.0.inboxes.get(usize::from(owner.0)) {
            // The send fails only when the node stops.
            let _ = inbox.send(ToWorker::Member(call));
        }
        Ok(())
    }

    /// Proxies a call to its coordinator, which runs on the shard `owner` of the node `leader`. Without a group, the call is a
    /// link to a host of MQTT sessions.
    pub(in crate::worker) async fn relay(
        self,
        group: Option<GroupName>,
        kind: CallKind,
        call: MemberCall,
        leader: Member,
        owner: ShardId,
    ) {
        let method = if group.is_some() { Method::Consume } else { Method::Mqtt };
        let MemberCall { requests, responses } = call;
        let responses = responses.with_room(WAITING_BYTES_MAX);
        let queue = FrameQueue::default();
        let name = self.0.peers.name_of(leader);
        let refuse = |code, problem: &str| {
            responses.end(Refusal::new(code, format!("node {name}, which coordinates the group, {problem}")));
        };
        let opened = match kind {
            CallKind::Single => self.0.peers.open_pooled((leader, owner, Method::Consume), || queue.clone()).await,
            CallKind::Lasting => self.0.peers.open_at(leader, owner, method, &queue).await,
        };
        let stream = match opened {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => {
                self.0.peers.report_unreachable(leader, error.is_gone());
                return refuse(ErrorCode::NotReady, &format!("cannot be reached: {error}"));
            }
            None => return refuse(ErrorCode::NotLeader, "has restarted"),
        };
        let add_cause = async |refusal: Refusal| match &group {
            Some(group) if refusal.code == ErrorCode::GroupMismatch => {
                Box::pin(self.explain_mismatch(refusal, group, leader, owner)).await
            }
            Some(_) | None => refusal,
        };
        // MQTT clients share the messages of a link's frames, so an unread frame would take more memory than a read one.
        let account = group.as_ref().map(|_| &*self.0.clients.account);
        let mut receiving = std::pin::pin!(receive(stream, &responses, account, add_cause));
        tokio::select! {
            biased;
            has_ended = &mut receiving => if !has_ended {
                refuse(ErrorCode::NotLeader, "has closed the link");
            },
            // The member has left. Keep receiving, because the coordinator may still answer the member's last requests
            // with an error.
            () = send(requests, &queue) => drop(receiving.await),
        }
        queue.abandon();
    }

    /// Finds out whether a mismatch means a missing group, for a coordinator that names no causes. A count of the jobs states
    /// nothing about the group, so it is a mismatch only when the group is missing.
    async fn explain_mismatch(&self, mismatch: Refusal, group: &GroupName, leader: Member, owner: ShardId) -> Refusal {
        let count = JobsRequest {
            group: group.to_string(),
            action: JobsAction::Count.into(),
            stale: true,
            ..JobsRequest::default()
        };
        let queue = FrameQueue::default();
        queue.push(encode_request(ConsumeRequest { request: Some(Request::Jobs(count)) }.encode_to_vec().into()));
        let answer = match self.0.peers.open_at(leader, owner, Method::Consume, &queue).await {
            Some(Ok(mut stream)) => stream.next().await.and_then(Result::ok),
            Some(Err(_)) | None => None,
        };
        queue.abandon();
        match answer.as_ref().map(decode_response) {
            Some(Err(refusal)) if refusal.code == ErrorCode::GroupMismatch => mismatch.with_cause(Cause::NoSuchGroup),
            Some(Err(refusal)) if refusal.code.is_retryable() => refusal,
            Some(_) => mismatch,
            None => Refusal::new(ErrorCode::NotReady, format!("group {group}: the coordinator does not answer; retry")),
        }
    }
}

/// Sends the requests of a member to the coordinator until the member leaves.
async fn send(mut requests: mpsc::Receiver<Bytes>, queue: &FrameQueue) {
    while let Some(request) = requests.recv().await {
        queue.push(encode_request(request));
        queue.until_shorter_than(WAITING_REQUESTS_MAX).await;
    }
    queue.close();
}

/// Passes the responses of the coordinator on to the client. Returns true when the coordinator has ended the call, with
/// or without an error. Returns false when the stream has broken, or when a stopping node has dropped the call.
/// `add_cause` completes a refusal that has arrived without the field for its cause.
async fn receive(
    mut stream: Outbound,
    responses: &ResponseSender,
    account: Option<&Account>,
    add_cause: impl AsyncFnOnce(Refusal) -> Refusal,
) -> bool {
    let mut has_answered = false;
    while let Some(Ok(message)) = next_with_room(&mut stream, account).await {
        has_answered = true;
        match decode_response(&message) {
            Ok(response) => responses.send(response).await,
            Err(refusal) => {
                let refusal = if omits_cause(&message) { add_cause(refusal).await } else { refusal };
                responses.end(refusal);
                return true;
            }
        }
    }
    has_answered && stream.has_ended_in_order()
}

/// The coordinator's next message. This node cannot refuse jobs, so it leaves them at the coordinator while it is crowded.
async fn next_with_room(stream: &mut Outbound, account: Option<&Account>) -> Option<Result<Bytes, PeerError>> {
    for _ in 0..ROOM_PAUSES_MAX {
        let is_crowded = || account.and_then(Account::crowding) == Some(Crowding::Severe);
        match poll_fn(|cx| if is_crowded() { Poll::Ready(None) } else { stream.poll_next(cx).map(Some) }).await {
            Some(next) => return next,
            None => tokio::time::sleep(ROOM_PAUSE).await,
        }
    }
    stream.next().await
}
