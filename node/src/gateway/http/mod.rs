//! The HTTP API for browsers, curl and languages without a client. `docs/http.md` describes it.
//!
//! Each route converts its request to a message of `broky.v1`, and calls the same [`Session`](crate::worker::Session) as
//! gRPC. The routes work over HTTP/1.1 ([`serve`]), and on the HTTP/2 connections that also carry gRPC.
//!
//! The only guard of its own is [`WebPages`]: a browser sends requests for any page that it shows, but no gRPC calls.
//!
//! **Invariant:** an answer grows only as fast as its client reads. So a stalled reader holds one chunk of text.

mod answer;
mod enqueue_many;
mod events;
mod handover;
mod http1;
pub(crate) mod jobs;
mod json;
mod lines;
mod member;
mod pages;
mod progress;
mod push;
pub(super) mod query;
mod queue;
mod read;
mod recent;
mod request;
mod upgrade;
mod values;

use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body::Body as _;
use percent_encoding::percent_decode_str;

pub(crate) use self::answer::HttpBody;
use self::answer::{Failure, JSON, fault_of_chaos};
pub(super) use self::http1::{HTTP1_BYTES, serve};
use self::jobs::Verb;
pub use self::jobs::json_of_job;
pub use self::json::json_of_message;
pub use self::lines::{JsonMessage, message_of_json};
pub(crate) use self::pages::WebPages;
use self::query::Query;
use self::read::RequestBody;
use crate::memory::account::Purpose;
use crate::worker::{Connection, Session};

/// The paths of all routes begin with this text.
pub(super) const PREFIX: &str = "/v1/";

/// The path, the type and the text of each file. Files need no identity, and no cluster.
const FILES: [(&str, &str, &str); 2] = [
    ("/v1/broky.js", "text/javascript; charset=utf-8", include_str!("../../../../clients/typescript/broky.js")),
    ("/v1/openapi.json", JSON, include_str!("openapi.json")),
];

/// The route of a path. The bytes are a key.
enum Route {
    Push(Bytes),
    PushLines,
    Subscribe,
    Progress,
    Values,
    Value(Bytes),
    Request(Bytes),
    Jobs(String, Verb),
}

/// Answers one request.
pub(super) async fn respond(
    connection: Arc<Connection>,
    pages: Arc<WebPages>,
    request: Request<read::Incoming>,
) -> Response<HttpBody> {
    let (head, body) = request.into_parts();
    let (version, (body, unread)) = (head.version, RequestBody::new(&head.headers, body));
    let method = head.method.clone();
    let request = Request::from_parts(head, body);
    let (mut response, origin) = match pages.check_origin(&request) {
        Ok(origin) => (call(&connection, &pages, request).await.unwrap_or_else(Failure::into_response), origin),
        Err(failure) => {
            drop(request);
            (failure.into_response(), None)
        }
    };
    // When an answer overtakes an upload over HTTP/2, curl reports a stream error instead of the answer. An HTTP/1
    // connection discards the upload after the answer.
    if version == Version::HTTP_2 {
        unread.discard().await;
    }
    pages.add_headers(origin, response.headers_mut());
    for_method(&method, response)
}

/// Answers a request while the node has no workers.
pub(super) fn respond_unready<B>(pages: &WebPages, request: &Request<B>, refusal: Refusal) -> Response<Bytes> {
    let (mut response, origin) = match pages.check_origin(request) {
        Ok(origin) if request.method() == Method::OPTIONS => (pages::preflight(), origin),
        Ok(origin) if matches!(Route::of(request.uri().path()), Ok(Route::Subscribe)) => {
            (events::refuse(request.headers(), refusal), origin)
        }
        Ok(origin) => (
            file(request.method(), request.uri().path()).unwrap_or_else(|| Failure::from(refusal).into_response()),
            origin,
        ),
        Err(failure) => (failure.into_response(), None),
    };
    pages.add_headers(origin, response.headers_mut());
    for_method(request.method(), response).map(|body| match body {
        HttpBody::Whole(bytes) => bytes,
        HttpBody::Chunks(_) => unreachable!("only a session answers in chunks"),
    })
}

/// Removes the body from the response to `HEAD`.
fn for_method(method: &Method, mut response: Response<HttpBody>) -> Response<HttpBody> {
    if method == Method::HEAD {
        let length = std::mem::replace(response.body_mut(), HttpBody::Whole(Bytes::new())).size_hint().exact();
        response.headers_mut().extend(length.filter(|it| *it > 0).map(|it| (header::CONTENT_LENGTH, it.into())));
    }
    response
}

fn file(method: &Method, path: &str) -> Option<Response<HttpBody>> {
    let (_, content_type, text) = FILES.into_iter().find(|(name, ..)| *name == path)?;
    Some(
        other_method(method, Method::GET)
            .unwrap_or_else(|| HttpBody::Whole(text.into()).respond(StatusCode::OK, content_type)),
    )
}

/// The response to a method other than `own`, which is that of the path.
fn other_method(method: &Method, own: Method) -> Option<Response<HttpBody>> {
    match *method {
        Method::OPTIONS => Some(pages::preflight()),
        Method::HEAD if own == Method::GET => None,
        _ => (*method != own).then(|| Failure::wrong_method(own).into_response()),
    }
}

async fn call(
    connection: &Connection,
    pages: &WebPages,
    request: Request<RequestBody>,
) -> Result<Response<HttpBody>, Failure> {
    let (head, body) = request.into_parts();
    read::check_head(&head)?;
    connection.note_call(&head.headers);
    if upgrade::is_meant(&head) {
        return upgrade::accept(pages, &head);
    }
    if let Some(response) = file(&head.method, head.uri.path()) {
        return Ok(response);
    }
    let route = Route::of(head.uri.path())?;
    if let Some(response) = other_method(&head.method, route.method()) {
        return Ok(response);
    }
    let mut query = Query::parse(head.uri.query().unwrap_or_default());
    let credentials = credentials(&route, &head.headers, &mut query)?;
    if !connection.has_proof(&credentials) {
        pages.check_host(&head)?;
    }
    let session = if matches!(route, Route::Progress) {
        connection.uncounted_session(&credentials).await
    } else if matches!(route, Route::Jobs(_, Verb::Join)) && head.version < Version::HTTP_2 {
        connection.join_session(&credentials).await
    } else {
        connection.session(&credentials).await
    };
    if let Route::Subscribe = route {
        return events::subscribe(session, head.headers, query).await;
    }
    let session = session?;
    let _query = session.account().take(Purpose::Request, query.bytes())?;
    if session.harness().is_some() && route.is_write() {
        return Box::pin(write_under_chaos(session, route, query, &head, body)).await;
    }
    serve_route(session, route, query, &head, body).await
}

async fn write_under_chaos(
    session: Session,
    route: Route,
    query: Query,
    head: &Parts,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    let write = serve_route(session.clone(), route, query, head, body);
    let served = session.write_under_chaos(write, |it| it.as_ref().is_ok_and(|it| it.status().is_success())).await;
    served.unwrap_or_else(|| Ok(fault_of_chaos()))
}

async fn serve_route(
    session: Session,
    route: Route,
    query: Query,
    head: &Parts,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    match route {
        Route::Push(key) => push::push_one(session, key, query, &head.headers, body).await,
        Route::PushLines => push::push_lines(session, query, &head.headers, body).await,
        Route::Progress => progress::report(session, query, body).await,
        Route::Values => values::values(&session, query, &head.headers).await,
        Route::Request(key) => request::request(session, key, query, &head.headers, body).await,
        Route::Value(key) => values::value(&session, key, query, &head.headers).await,
        // This future is by far the largest. Without the box, each request of any route would allocate its size.
        Route::Jobs(group, verb) => Box::pin(jobs::serve(session, group, verb, query, head, body)).await,
        Route::Subscribe => unreachable!("a subscription was answered"),
    }
}

/// The `authorization` header of a request. A subscription can have its token in the query instead.
fn credentials(route: &Route, headers: &HeaderMap, query: &mut Query) -> Result<HeaderMap, Failure> {
    let value = match (query.one("token")?, route) {
        (None, _) => headers.get(header::AUTHORIZATION).cloned(),
        (Some(token), Route::Subscribe) => {
            let value = HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat());
            Some(value.map_err(|_| Failure::malformed("the token has a control character"))?)
        }
        (
            Some(_),
            Route::Push(_)
            | Route::PushLines
            | Route::Progress
            | Route::Values
            | Route::Value(_)
            | Route::Request(_)
            | Route::Jobs(..),
        ) => {
            let reason = "only /v1/subscribe takes a token in the query: send the header `Authorization: Bearer TOKEN`";
            return Err(Failure::malformed(reason));
        }
    };
    Ok(value.map(|value| (header::AUTHORIZATION, value)).into_iter().collect())
}

impl Route {
    fn of(path: &str) -> Result<Self, Failure> {
        let key = |key: &str| Bytes::from_iter(percent_decode_str(key));
        let Some(rest) = path.strip_prefix(PREFIX) else { return Err(not_found(path)) };
        match rest.split_once('/').map_or((rest, None), |(name, key)| (name, Some(key))) {
            ("push", None) => Ok(Self::PushLines),
            ("subscribe", None) => Ok(Self::Subscribe),
            ("progress", None) => Ok(Self::Progress),
            ("values", None) => Ok(Self::Values),
            ("push" | "request", Some("")) | ("request", None) => Err(Failure::malformed("the path names no key")),
            ("push", Some(rest)) => Ok(Self::Push(key(rest))),
            ("request", Some(rest)) => Ok(Self::Request(key(rest))),
            ("values", Some(rest)) if !rest.is_empty() => Ok(Self::Value(key(rest))),
            ("groups", Some(rest)) => rest
                .split_once('/')
                .and_then(|(name, verb)| {
                    Some(Self::Jobs(percent_decode_str(name).decode_utf8_lossy().into_owned(), Verb::of(verb)?))
                })
                .ok_or_else(|| not_found(path)),
            _ => Err(not_found(path)),
        }
    }

    /// Whether the route stores messages or jobs.
    fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Push(_) | Self::PushLines | Self::Request(_) | Self::Jobs(_, Verb::Enqueue | Verb::EnqueueMany)
        )
    }

    fn method(&self) -> Method {
        match self {
            Self::Push(_) | Self::PushLines | Self::Progress | Self::Request(_) => Method::POST,
            Self::Subscribe | Self::Values | Self::Value(_) => Method::GET,
            Self::Jobs(_, verb) => verb.method(),
        }
    }
}

fn not_found(path: &str) -> Failure {
    if path.starts_with("/broky.") || path.starts_with("/grpc.") {
        let failure = Failure::new(ErrorCode::ProtocolViolation, "gRPC needs HTTP/2");
        return failure.with_status(StatusCode::HTTP_VERSION_NOT_SUPPORTED);
    }
    let reason = "this port serves gRPC, /v1/push, /v1/push/KEY, /v1/subscribe, /v1/progress, /v1/values, /v1/values/KEY, \
                  /v1/request/KEY, and /v1/groups/NAME/ with enqueue, cancel, take, ack, nack, postpone, dead-letter, extend, counts, jobs, \
                  jobs/retry, jobs/delete, join, leave, create, update or delete; \
                  openapi.json beside them describes them; metrics and status are on the admin port";
    Failure::new(ErrorCode::Unimplemented, reason).with_status(StatusCode::NOT_FOUND)
}
