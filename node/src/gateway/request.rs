//! Sends a client's request, and waits for its reply. HTTP and `PubSub` share this.

use std::time::{Duration, Instant};

use broky_proto::error::Refusal;
use broky_proto::request::RESPONDERS_AFTER;
use broky_proto::v1::{self, ErrorCode, OutcomeKind, PushResponse};

use crate::worker::{Reply, Session};

pub(super) const TIMEOUT_MS_DEFAULT: u32 = 10_000;
/// The causes of [`RequestError::NoResponder`] and [`RequestError::Failed`] in both protocols.
pub(super) const NO_RESPONDER: &str = "NO_RESPONDER";
pub(super) const FAILED: &str = "FAILED";
pub(super) const NO_RESPONDER_REASON: &str = "no reply, because no subscription or group matches the key";

/// Why a request has no payload as its reply.
pub(super) enum RequestError {
    /// The request is not stored.
    Refused(Refusal),
    /// The time-out has passed. A responder may have processed the request.
    Late(Refusal),
    /// The node cannot get the reply any more. A responder may have processed the request.
    Interrupted(Refusal),
    /// No subscription or group matches the key. Start a responder.
    NoResponder,
    /// The responder has replied with this error.
    Failed(String),
}

/// Adds the address for the reply to `message`, and passes it to `push`.
pub(super) async fn request<P: Future<Output = Result<PushResponse, Refusal>>>(
    session: &Session,
    message: v1::Message,
    timeout_ms: u32,
    push: impl FnOnce(v1::Message) -> P,
) -> Result<Reply, RequestError> {
    // No responder needs a request after its sender has given up.
    let message = v1::Message { ttl_ms: timeout_ms, ..message };
    let exchange = tokio::time::timeout(Duration::from_millis(timeout_ms.into()), exchange(session, message, push));
    let late = |_| RequestError::Late(Refusal::new(ErrorCode::TimedOut, format!("no reply within {timeout_ms} ms")));
    let reply = exchange.await.map_err(late)??;
    match &reply.error {
        Some(reason) => Err(RequestError::Failed(String::from_utf8_lossy(reason).into_owned())),
        None => Ok(reply),
    }
}

async fn exchange<P: Future<Output = Result<PushResponse, Refusal>>>(
    session: &Session,
    mut message: v1::Message,
    push: impl FnOnce(v1::Message) -> P,
) -> Result<Reply, RequestError> {
    let mut call = session.await_reply().await.map_err(RequestError::Refused)?;
    message.headers.extend(call.headers());
    let asked = v1::RespondersRequest {
        key: message.key.clone(),
        key_partition: message.key_partition.clone(),
        age_ms: 0,
        groups_only: false,
    };
    let begun = Instant::now();
    let response = push(message).await.map_err(RequestError::Refused)?;
    // A request with an unknown outcome may be stored, so its reply can still come.
    if let Some(outcome) = response.outcomes.iter().find(|outcome| outcome.kind() == OutcomeKind::Rejected) {
        return Err(RequestError::Refused(Refusal::of_outcome(outcome)));
    }
    let lacks_responders = async {
        tokio::time::sleep(RESPONDERS_AFTER).await;
        let age_ms = begun.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
        session.lacks_responders(v1::RespondersRequest { age_ms, ..asked }).await
    };
    tokio::select! {
        biased;
        reply = call.reply() => reply.map_err(RequestError::Interrupted),
        Ok(true) = lacks_responders => Err(RequestError::NoResponder),
    }
}
