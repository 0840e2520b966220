//! `POST /v1/push/KEY` and `POST /v1/push`.

use std::sync::Arc;

use broky_proto::error::{Cause, Refusal};
use broky_proto::id::{ProducerId, Sequence};
use broky_proto::v1::{ErrorCode, Message, Outcome, OutcomeKind, PushRequest, PushResponse};
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use super::answer::{Failure, HttpBody, JSON, JSON_LINES, default_cause, status_of};
use super::json::Json;
use super::lines;
use super::query::Query;
use super::read::{RequestBody, check_encoding, read_body};
use super::values::etag;
use crate::gateway::batch::Batch;
use crate::gateway::retry_key::{Kind, Numbers, RetryKey};
use crate::gateway::trace::trace_of;
use crate::memory::account::{Charge, Purpose};
use crate::threads::Cell;
use crate::worker::Session;

/// The cause of a message that waits for the retry of an earlier request, and its reason.
const EARLIER_REJECTED: &str = "EARLIER_REJECTED";
const EARLIER_REJECTED_REASON: &str = "an earlier message of this producer was rejected: repeat that request first, \
    or give it up and push with a new producer number";

/// How the node recognises a repeated request.
pub(super) enum Repeats {
    /// Each request is new.
    Unrecognised,
    /// By this `Idempotency-Key` together with the messages.
    ByKey(HeaderValue),
    /// By the producer id and the first sequence, as in gRPC.
    BySequence { producer: u64, sequence: u64 },
}

/// Pushes the body as one message.
pub(super) async fn push_one(
    session: Session,
    key: Bytes,
    mut query: Query,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    let (retain, ttl_ms) = (query.switch("retain")?, query.number("ttl_ms")?.unwrap_or_default());
    let mut message = Message {
        retain,
        ttl_ms,
        delay_ms: query.number("delay_ms")?.unwrap_or_default(),
        due_ms: query.number("due_ms")?.unwrap_or_default(),
        if_offset: query.number("if_offset")?,
        if_absent: query.switch("if_absent")?,
        announce_expiry: query.switch("announce_expiry")?,
        evictable: query.switch("evictable")?,
        ..envelope(key, &mut query)?
    };
    add_conditions(&mut message, headers)?;
    let repeats = Repeats::of(&mut query, headers)?;
    query.finish(
        "partition, retain, ttl_ms, delay_ms, due_ms, priority, if_offset, if_absent, announce_expiry, evictable, \
         header, producer and sequence",
    )?;
    check_encoding(headers)?;
    let messages = with_payload(message);
    let mut outcomes =
        Outcomes::new(&session, push(&session, headers, (body, ErrorCode::MessageTooLarge), messages, repeats).await?);
    let mut response = HttpBody::Whole(outcomes.next().unwrap_or_default()).respond(outcomes.status(), JSON);
    response.headers_mut().extend(outcomes.response.positions.first().filter(|_| retain).map(|it| etag(it.offset)));
    Ok(response)
}

/// Pushes each line of the body as a message, or each element of an array.
pub(super) async fn push_lines(
    session: Session,
    mut query: Query,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    let repeats = Repeats::of(&mut query, headers)?;
    check_untraced(&mut query, headers)?;
    query.finish("producer, sequence and untraced")?;
    if headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        return Err(Failure::malformed("give `if_offset` or `if_absent` in each message, and no conditional header"));
    }
    check_encoding(headers)?;
    let may_repeat = !matches!(repeats, Repeats::Unrecognised);
    let is_array = Arc::new(Cell::new(false));
    let noted = is_array.clone();
    let account = session.account().clone();
    let messages = move |body: Bytes, batch: &mut Batch| {
        noted.set(lines::is_array(&body));
        lines::messages(&account, &body, |line| batch.add_with_ttl(line.ttl_ms(), line.message))
    };
    let outcomes =
        Outcomes::new(&session, push(&session, headers, (body, ErrorCode::BatchTooLarge), messages, repeats).await?);
    let mut status = outcomes.status();
    // Generic clients repeat a request after these statuses, and would store its committed messages again.
    let invites_retry =
        status.is_server_error() || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
    if invites_retry && !may_repeat && outcomes.response.outcomes.iter().any(|it| it.kind() == OutcomeKind::Committed) {
        status = StatusCode::UNPROCESSABLE_ENTITY;
    }
    if !is_array.get() {
        return Ok(HttpBody::chunks(stream::iter(outcomes.map(Ok))).respond(status, JSON_LINES));
    }
    let array = ["[".into()].into_iter().chain(Outcomes { has_commas: true, ..outcomes }).chain(["]\n".into()]);
    Ok(HttpBody::chunks(stream::iter(array.map(Ok))).respond(status, JSON))
}

/// Applies the parameter `untraced`. A client sets it for the messages of several callers, which must not share one trace.
/// The client cannot see the trace context itself, because its instrumentation adds that later.
pub(super) fn check_untraced(query: &mut Query, headers: &HeaderMap) -> Result<(), Failure> {
    if query.switch("untraced")? && !trace_of(headers).is_empty() {
        let reason = "the request has a traceparent, although it is `untraced`: send each message alone";
        return Err(Failure { cause: Some("TRACED"), ..Failure::malformed(reason) });
    }
    Ok(())
}

/// A message without a payload, from the parameters `partition`, `priority` and `header`.
pub(super) fn envelope(key: Bytes, query: &mut Query) -> Result<Message, Failure> {
    let header = |pair: Bytes| {
        let at = pair.iter().position(|byte| *byte == b'=')?;
        Some((String::from_utf8(pair.slice(..at).into()).ok()?, pair.slice(at + 1..)))
    };
    let headers = query.all("header").into_iter().map(header).collect::<Option<_>>();
    let headers = headers.ok_or_else(|| Failure::malformed("header must be NAME=VALUE, with a name in UTF-8"))?;
    let priority = query.number("priority")?.unwrap_or_default();
    Ok(Message {
        key,
        priority,
        key_partition: query.one("partition")?.unwrap_or_default(),
        headers,
        ..Message::default()
    })
}

/// Makes a body the payload of this message.
pub(super) fn with_payload(message: Message) -> impl FnOnce(Bytes, &mut Batch) -> Result<(), Refusal> {
    move |payload, batch| {
        batch.add(Message { payload, ..message });
        Ok(())
    }
}

/// Applies the headers `If-Match` and `If-None-Match`. A form that a message cannot express is an error.
fn add_conditions(message: &mut Message, headers: &HeaderMap) -> Result<(), Failure> {
    for tag in headers.get_all(header::IF_MATCH) {
        // A proxy that compresses a response marks its tag as weak.
        let offset = tag.to_str().ok().and_then(|tag| tag.trim_start_matches("W/").trim_matches('"').parse().ok());
        let offset = offset.filter(|_| message.if_offset.is_none());
        message.if_offset = Some(offset.ok_or_else(|| {
            Failure::malformed("If-Match takes one ETag, such as \"17\", and no if_offset beside it")
        })?);
    }
    for tag in headers.get_all(header::IF_NONE_MATCH) {
        message.if_absent =
            (tag == "*").then_some(true).ok_or_else(|| Failure::malformed("If-None-Match takes only *"))?;
    }
    Ok(())
}

/// Reads a body and pushes its `messages`. The error code is for a body over the limit.
pub(super) async fn push(
    session: &Session,
    headers: &HeaderMap,
    (body, too_large): (RequestBody, ErrorCode),
    messages: impl FnOnce(Bytes, &mut Batch) -> Result<(), Refusal> + Send + 'static,
    repeats: Repeats,
) -> Result<PushResponse, Refusal> {
    let turn = session.push_turn().await;
    let mut body = read_body(session, body, too_large).await?;
    // Only a batch is parsed.
    if too_large == ErrorCode::BatchTooLarge {
        body = lines::turn_for(session, body).await;
    }
    let retry_key = repeats.retry_key(session, Kind::Http, body.len()).await?;
    let mut batch = Batch::new(session, trace_of(headers), retry_key);
    messages(body, &mut batch)?;
    let ((ProducerId(producer_id), Sequence(sequence)), other_form) = repeats.numbers(batch.retry_key());
    let request = batch.finish(&PushRequest { producer_id, sequence, want_positions: true, ..PushRequest::default() });
    let Repeats::BySequence { producer, .. } = repeats else { return turn.push(request, other_form).await };
    let _kept = session.account().force(Purpose::Request, request.len());
    let attempt = async || {
        let response = turn.push(request.clone(), None).await?;
        if response.outcomes.iter().any(|it| it.kind() != OutcomeKind::Committed) {
            session.forget_failures(ProducerId(producer)).await;
        }
        Ok::<_, Refusal>(response)
    };
    let mut response = attempt().await?;
    // The request may have failed only behind an abandoned attempt. Another node can have stored the retry of that attempt.
    if is_blocked(&response.outcomes) {
        response = attempt().await?;
    }
    if is_blocked(&response.outcomes) {
        explain_blocked(&mut response.outcomes);
    }
    Ok(response)
}

/// Whether a request has failed only behind an earlier request.
fn is_blocked(outcomes: &[Outcome]) -> bool {
    outcomes.iter().any(|it| it.retry) && outcomes.iter().all(|it| !it.retry || it.code() == ErrorCode::OutOfSequence)
}

/// The retry of such a request cannot help.
fn explain_blocked(outcomes: &mut [Outcome]) {
    for outcome in outcomes.iter_mut().filter(|it| it.retry && it.kind() == OutcomeKind::Rejected) {
        outcome.retry = false;
        outcome.cause = EARLIER_REJECTED.to_owned();
        outcome.reason = EARLIER_REJECTED_REASON.to_owned();
    }
}

impl Repeats {
    pub(super) fn of(query: &mut Query, headers: &HeaderMap) -> Result<Self, Failure> {
        let key = headers.get("idempotency-key").filter(|key| !key.is_empty());
        match (query.number("producer")?, query.number("sequence")?, key) {
            (None, None, None) => Ok(Self::Unrecognised),
            (None, None, Some(key)) => Ok(Self::ByKey(key.clone())),
            (Some(producer @ 1..), Some(sequence @ 1..), None) => Ok(Self::BySequence { producer, sequence }),
            (_, _, None) => Err(Failure::malformed("producer and sequence belong together, and both begin at 1")),
            (_, _, Some(_)) => Err(Failure::malformed("give either Idempotency-Key, or producer and sequence")),
        }
    }

    /// `None` without an `Idempotency-Key`.
    pub(super) async fn retry_key(
        &self,
        session: &Session,
        kind: Kind<'_>,
        request_bytes: usize,
    ) -> Result<Option<RetryKey>, Refusal> {
        let Self::ByKey(key) = self else { return Ok(None) };
        session.await_retry_keys(request_bytes).await?;
        Ok(Some(RetryKey::new(session, kind, key.as_bytes())))
    }

    /// See [`RetryKey::numbers`]. `retry_key` has seen the messages.
    pub(super) fn numbers(&self, retry_key: Option<&RetryKey>) -> (Numbers, Option<Numbers>) {
        match self {
            Self::BySequence { producer, sequence } => ((ProducerId(*producer), Sequence(*sequence)), None),
            Self::ByKey(_) | Self::Unrecognised => retry_key.map(RetryKey::numbers).unwrap_or_default(),
        }
    }
}

/// The status of a push with this outcome.
fn status(outcome: &Outcome) -> StatusCode {
    match outcome.kind() {
        OutcomeKind::Committed => StatusCode::OK,
        OutcomeKind::Rejected if outcome.cause == Cause::ConditionFailed.name() => StatusCode::PRECONDITION_FAILED,
        OutcomeKind::Rejected if outcome.cause == EARLIER_REJECTED => StatusCode::CONFLICT,
        OutcomeKind::Rejected => status_of(outcome.code()),
        OutcomeKind::Unknown | OutcomeKind::Unspecified => StatusCode::GATEWAY_TIMEOUT,
    }
}

/// Yields one line for each message of a request, in chunks.
struct Outcomes {
    response: PushResponse,
    /// The index of the next message.
    next: u32,
    has_commas: bool,
    _charge: Charge,
}

impl Outcomes {
    fn new(session: &Session, response: PushResponse) -> Self {
        let bytes = size_of_val(&response.outcomes[..]) + size_of_val(&response.positions[..]);
        Self { response, next: 0, has_commas: false, _charge: session.account().force(Purpose::Answer, bytes) }
    }

    /// The status of the first failure that a retry can mend, or else of the first failure.
    fn status(&self) -> StatusCode {
        let failures = self.response.outcomes.iter().filter(|outcome| outcome.kind() != OutcomeKind::Committed);
        failures.min_by_key(|outcome| !outcome.retry).map_or(StatusCode::OK, status)
    }

    /// Writes the line of the next message. `None` after the last one.
    fn write(&mut self, json: &mut Json) -> Option<()> {
        let (PushResponse { outcomes, positions, .. }, index) = (&self.response, self.next);
        let outcome = outcomes.get(outcomes.partition_point(|it| it.first + it.count <= index))?;
        self.next += 1;
        let name = match outcome.kind() {
            OutcomeKind::Committed => "committed",
            OutcomeKind::Rejected => "rejected",
            OutcomeKind::Unknown | OutcomeKind::Unspecified => "unknown",
        };
        json.raw(if self.has_commas && index > 0 { ",{" } else { "{" }).field("outcome", name);
        match outcome.kind() == OutcomeKind::Committed {
            true => json.field("duplicate", &outcome.duplicate),
            false => {
                json.field("code", outcome.code().name()).field("reason", &outcome.reason);
                let named = Some(outcome.cause.as_str()).filter(|cause| !cause.is_empty());
                if let Some(cause) = named.or(default_cause(outcome.code())) {
                    json.field("cause", cause);
                }
                json.field("retry", &outcome.retry)
            }
        };
        let position = positions.get(positions.partition_point(|it| it.first + it.count <= index));
        if let Some(position) = position.filter(|position| position.first <= index) {
            let offset = position.offset + u64::from(index - position.first);
            json.field("vbucket", &position.vbucket).field("offset", &offset.to_string());
        }
        json.raw("}\n");
        Some(())
    }
}

impl Iterator for Outcomes {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut json = Json::default();
        while json.fill() && self.write(&mut json).is_some() {}
        Some(json.take()).filter(|chunk| !chunk.is_empty())
    }
}
