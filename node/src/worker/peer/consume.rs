//! The stream that relays the `Consume` call of a consumer group's member to the group's coordinator. A node opens this
//! stream when the member has connected to it, but another node is the coordinator. This module has the stream's
//! format, and the coordinator's end.
//!
//! The relaying node passes on the client's requests. Each response begins with a type byte:
//! - [`RESPONSE`]: a `ConsumeResponse` follows, with its gRPC length prefix.
//! - [`REFUSAL`]: the call ends. An error code follows, the name of the cause or nothing, a colon, and the reason.
//! - [`REFUSAL_WITHOUT_CAUSE`]: the same with only a code and a reason, while the cluster may have a node of 0.7.0.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use broky_group::farewell;
use broky_net::http2::Received;
use broky_proto::error::{Cause, Refusal};
use broky_proto::frame::{Deframer, PREFIX_LEN, prefix};
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use broky_ring::level::Level;
use broky_shard::Frame;
use bytes::Bytes;
use http_body::Body as _;
use tokio::sync::mpsc;

use crate::facts::shortages;
use crate::memory::account::{Account, Charge, Purpose};
use crate::threads::{OwnedTask, Task, spawn};
use crate::worker::groups::ResponseSender;
use crate::worker::{Groups, MemberCall, ResponseReceiver, Worker};

const RESPONSE: u8 = 0;
const REFUSAL_WITHOUT_CAUSE: u8 = 1;
const REFUSAL: u8 = 2;

/// Adds the gRPC length prefix to a request from a member of a consumer group.
pub(crate) fn encode_request(request: Bytes) -> Frame {
    Frame { head: prefix(request.len()).to_vec().into(), body: request }
}

fn encode_response(response: Result<Bytes, Refusal>, level: impl FnOnce() -> Level) -> Frame {
    let (kind, body) = match response {
        Ok(framed) => (RESPONSE, framed),
        Err(refusal) => {
            let code = u8::try_from(i32::from(refusal.code)).unwrap_or_default();
            let (kind, text) = match level() >= Level::KEEPING {
                true => (REFUSAL, format!("{}:{}", refusal.cause.map_or("", Cause::name), refusal.reason)),
                false => (REFUSAL_WITHOUT_CAUSE, refusal.reason),
            };
            (kind, [&[code], text.as_bytes()].concat().into())
        }
    };
    let [a, b, c, d, e] = prefix(1 + body.len());
    Frame { head: vec![a, b, c, d, e, kind].into(), body }
}

/// Decodes a message of a group's coordinator: a `ConsumeResponse` with its gRPC prefix, or the error that ends the
/// call.
pub(crate) fn decode_response(message: &Bytes) -> Result<Bytes, Refusal> {
    let code_of = |byte: u8| ErrorCode::try_from(i32::from(byte)).unwrap_or_default();
    match &**message {
        [RESPONSE, framed @ ..] if framed.len() >= PREFIX_LEN => Ok(message.slice_ref(framed)),
        [REFUSAL, code, text @ ..] => {
            let text = String::from_utf8_lossy(text);
            let (cause, reason) = text.split_once(':').unwrap_or_default();
            Err(Refusal { code: code_of(*code), cause: Cause::from_name(cause), reason: reason.to_owned() })
        }
        [REFUSAL_WITHOUT_CAUSE, code, reason @ ..] => {
            Err(Refusal::new(code_of(*code), String::from_utf8_lossy(reason)))
        }
        _ => Err(Refusal::new(ErrorCode::NotReady, "the coordinator of the group speaks another version")),
    }
}

/// Whether a message is a refusal in the form that has no field for the cause.
pub(crate) fn omits_cause(message: &[u8]) -> bool {
    message.first() == Some(&REFUSAL_WITHOUT_CAUSE)
}

/// The response body with which a group's coordinator sends messages to a member that is connected to another node.
pub(crate) struct MemberBody {
    responses: Arc<Mutex<ResponseReceiver>>,
    worker: Arc<Worker>,
    /// Passes the requests on.
    passing: Task,
    _review: Option<OwnedTask>,
}

/// Charges or refuses the first request of a relayed call, like that of a local client. All other nodes together could
/// otherwise send more than the coordinator's node can hold.
struct Admission {
    responses: ResponseSender,
    account: Arc<Account>,
}

impl MemberBody {
    /// Lets `serve` take the call that another node relays in `request`.
    pub(super) fn new(worker: &Arc<Worker>, request: Received, serve: impl FnOnce(MemberCall)) -> Self {
        let (call, requests, responses) = Groups::of(worker).new_call();
        let admission = Admission { responses: call.responses.clone(), account: worker.clients.account.clone() };
        serve(call);
        let passing = spawn(async move {
            tokio::select! {
                () = pass_requests(request, &requests, admission) => {}
                () = requests.closed() => {}
            }
        });
        Self { responses: Arc::new(Mutex::new(responses)), worker: Arc::clone(worker), passing, _review: None }
    }

    /// Ends the call when its unread jobs take memory that other clients need. The member's own node holds few of them, so it
    /// has no reason to close the member's connection.
    pub(super) fn with_review(self) -> Self {
        let (responses, worker, passing) = (self.responses.clone(), self.worker.clone(), self.passing.clone());
        let unsent = responses.lock().unwrap_or_else(PoisonError::into_inner).unsent();
        let review = spawn(async move {
            unsent.until_overdue().await;
            let refusal = Refusal::new(ErrorCode::SlowSubscriber, "the member does not read its messages");
            responses.lock().unwrap_or_else(PoisonError::into_inner).discard(refusal);
            passing.abort();
            worker.facts.shortages.note(shortages::Cause::UnreadAnswers);
        });
        Self { _review: Some(OwnedTask(review)), ..self }
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        let response = ready!(self.responses.lock().unwrap_or_else(PoisonError::into_inner).poll_next(cx));
        let level = || self.worker.peers.map().level();
        let charged = |it: Bytes| self.worker.clients.account.force(Purpose::Answer, it.len()).attach(it);
        Poll::Ready(response.map(|response| encode_response(response.map(charged), level)))
    }
}

/// Passes the requests of a relayed member to the coordinator, until the stream ends or is invalid.
async fn pass_requests(mut stream: Received, requests: &mpsc::Sender<Bytes>, admission: Admission) {
    let mut deframer = Deframer::new(SUBSCRIBE_REQUEST_BYTES_MAX);
    let mut admission = Some(admission);
    let mut charge = Charge::default();
    // A send fails only when the call has ended.
    while let Ok(next) = deframer.next_message() {
        if let Some(Admission { responses, account }) = &admission {
            drop(charge);
            charge = match account.take(Purpose::Request, next.as_ref().map_or(deframer.buffered(), Bytes::len)) {
                Ok(charge) => charge,
                Err(refusal) => return responses.end(refusal),
            };
        }
        match next {
            Some(message) => {
                // A member outlives its first request by far.
                if admission.take().is_none() {
                    charge = Charge::default();
                }
                drop(requests.send(message).await);
            }
            None => match poll_fn(|cx| Pin::new(&mut stream).poll_frame(cx)).await {
                Some(Ok(frame)) => frame.into_data().into_iter().for_each(|chunk| deframer.push(chunk)),
                // A node ends the stream in order when its member dies. So the node or the link has failed, and not the member.
                Some(Err(_)) => return drop(requests.send(farewell()).await),
                None => return,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(response: Result<Bytes, Refusal>, level: Level) -> Bytes {
        let Frame { head, body } = encode_response(response, || level);
        let mut deframer = Deframer::new(100);
        deframer.push([head, body].concat().into());
        deframer.next_message().unwrap().unwrap()
    }

    fn missing_group() -> Refusal {
        Refusal::new(ErrorCode::GroupMismatch, "group a: gone").with_cause(Cause::NoSuchGroup)
    }

    #[test]
    fn responses_and_refusals_round_trip() {
        let moved = Refusal::new(ErrorCode::NotLeader, "group a: moved");
        for response in [Ok(Bytes::from_static(b"\0\0\0\0\x01x")), Err(moved), Err(missing_group())] {
            let message = sent(response.clone(), Level::KEEPING);
            assert_eq!(decode_response(&message), response);
            assert!(!omits_cause(&message));
        }
        assert!(decode_response(&Bytes::new()).is_err());
    }

    #[test]
    fn refusal_keeps_its_earlier_form_during_an_upgrade() {
        let message = sent(Err(missing_group()), Level::OLDEST);
        assert_eq!(message, b"\x01\x15group a: gone"[..]);
        assert!(omits_cause(&message));
        assert_eq!(decode_response(&message), Err(Refusal { cause: None, ..missing_group() }));
    }
}
