//! The stream that relays the `Consume` call of a consumer group's member to the group's coordinator. A node opens this
//! stream when the member has connected to it, but another node is the coordinator. This module has the stream's
//! format, and the coordinator's end.
//!
//! The relaying node passes on the client's requests. Each response begins with a type byte:
//! - [`RESPONSE`]: a `ConsumeResponse` follows, with its gRPC length prefix.
//! - [`REFUSAL`]: an error code and a text follow, and the call ends.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use broky_group::farewell;
use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame::{Deframer, PREFIX_LEN, prefix};
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use broky_shard::Frame;
use bytes::Bytes;
use http_body::Body as _;
use tokio::sync::mpsc;

use crate::threads::spawn;
use crate::worker::{Groups, MemberCall, ResponseReceiver, Worker};

const RESPONSE: u8 = 0;
const REFUSAL: u8 = 1;

/// Adds the gRPC length prefix to a request from a member of a consumer group.
pub(crate) fn encode_request(request: Bytes) -> Frame {
    Frame { head: prefix(request.len()).to_vec().into(), body: request }
}

fn encode_response(response: Result<Bytes, Refusal>) -> Frame {
    let (kind, body) = match response {
        Ok(framed) => (RESPONSE, framed),
        Err(refusal) => {
            let code = u8::try_from(i32::from(refusal.code)).unwrap_or_default();
            (REFUSAL, [&[code], refusal.reason.as_bytes()].concat().into())
        }
    };
    let [a, b, c, d, e] = prefix(1 + body.len());
    Frame { head: vec![a, b, c, d, e, kind].into(), body }
}

/// Decodes a message of a group's coordinator: a `ConsumeResponse` with its gRPC prefix, or the error that ends the
/// call.
pub(crate) fn decode_response(message: &Bytes) -> Result<Bytes, Refusal> {
    match &**message {
        [RESPONSE, framed @ ..] if framed.len() >= PREFIX_LEN => Ok(message.slice_ref(framed)),
        [REFUSAL, code, reason @ ..] => {
            let code = ErrorCode::try_from(i32::from(*code)).unwrap_or_default();
            Err(Refusal::new(code, String::from_utf8_lossy(reason)))
        }
        _ => Err(Refusal::new(ErrorCode::NotReady, "the coordinator of the group speaks another version")),
    }
}

/// The response body with which a group's coordinator sends messages to a member that is connected to another node.
pub(crate) struct MemberBody(ResponseReceiver);

impl MemberBody {
    /// Lets `serve` take the call that another node relays in `request`.
    pub(super) fn new(worker: &Arc<Worker>, request: Received, serve: impl FnOnce(MemberCall)) -> Self {
        let (call, requests, responses) = Groups::of(worker).new_call();
        serve(call);
        spawn(async move {
            tokio::select! {
                () = pass_requests(request, &requests) => {}
                () = requests.closed() => {}
            }
        });
        Self(responses)
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        Poll::Ready(ready!(self.0.poll_next(cx)).map(encode_response))
    }
}

/// Passes the requests of a relayed member to the coordinator, until the stream ends or is invalid.
async fn pass_requests(mut stream: Received, requests: &mpsc::Sender<Bytes>) {
    let mut deframer = Deframer::new(SUBSCRIBE_REQUEST_BYTES_MAX);
    // A send fails only when the call has ended.
    loop {
        match deframer.next_message() {
            Ok(Some(message)) => drop(requests.send(message).await),
            Ok(None) => match poll_fn(|cx| Pin::new(&mut stream).poll_frame(cx)).await {
                Some(Ok(frame)) => frame.into_data().into_iter().for_each(|chunk| deframer.push(chunk)),
                // A node ends the stream in order when its member dies. So the node or the link has failed, and not the member.
                Some(Err(_)) => return drop(requests.send(farewell()).await),
                None => return,
            },
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_and_refusals_round_trip() {
        let responses = [Ok(Bytes::from_static(b"\0\0\0\0\x01x")), Err(Refusal::new(ErrorCode::NotLeader, "moved"))];
        for response in responses {
            let Frame { head, body } = encode_response(response.clone());
            let mut deframer = Deframer::new(100);
            deframer.push([head, body].concat().into());
            assert_eq!(decode_response(&deframer.next_message().unwrap().unwrap()), response);
        }
        assert!(decode_response(&Bytes::new()).is_err());
    }
}
