//! Proxies the `Consume` call of a consumer group's member to the group's coordinator at another node.

use std::rc::Rc;

use broky_proto::error::Refusal;
use broky_proto::id::Member;
use broky_proto::v1::ErrorCode;
use broky_shard::ShardId;
use tokio::sync::mpsc;

use super::call::{MemberCall, ResponseSender};
use crate::worker::Worker;
use crate::worker::peer::{FrameQueue, Method, Outbound, decode_response, encode_request};

/// When this many bytes wait for the client, this node reads no more from the coordinator: 256 KiB.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// When this many requests wait for the link to the coordinator, this node reads no more from the client.
const WAITING_REQUESTS_MAX: usize = 16;

impl Worker {
    /// Proxies the call of a group member to its coordinator, which runs on the shard `owner` of the node `leader`.
    pub(super) async fn relay_member(self: Rc<Self>, call: MemberCall, leader: Member, owner: ShardId) {
        let MemberCall { requests, responses } = call;
        let responses = responses.with_room(WAITING_BYTES_MAX);
        let queue = FrameQueue::default();
        let name = self.peers.name_of(leader);
        let refuse = |code, problem: &str| {
            responses.end(Refusal::new(code, format!("node {name}, which coordinates the group, {problem}")));
        };
        let stream = match self.peers.open_at(leader, owner, Method::Consume, &queue).await {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => {
                self.peers.report_unreachable(leader, error.is_gone());
                return refuse(ErrorCode::NotReady, &format!("cannot be reached: {error}"));
            }
            None => return refuse(ErrorCode::NotLeader, "has restarted"),
        };
        let mut receiving = std::pin::pin!(receive(stream, &responses));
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
}

/// Sends the requests of a member to the coordinator until the member leaves.
async fn send(mut requests: mpsc::Receiver<bytes::Bytes>, queue: &FrameQueue) {
    while let Some(request) = requests.recv().await {
        queue.push(encode_request(request));
        queue.until_shorter_than(WAITING_REQUESTS_MAX).await;
    }
    queue.close();
}

/// Passes the responses of the coordinator on to the client. Returns true when the coordinator has ended the call with
/// an error, and false when the stream has ended without one.
async fn receive(mut stream: Outbound, responses: &ResponseSender) -> bool {
    while let Some(Ok(message)) = stream.next().await {
        match decode_response(&message) {
            Ok(response) => responses.send(response).await,
            Err(refusal) => {
                responses.end(refusal);
                return true;
            }
        }
    }
    false
}
