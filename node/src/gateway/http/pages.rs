//! Keeps foreign web pages out.
//!
//! A browser sends requests for any page that it shows, also to addresses that only its machine can reach. It names a
//! foreign page in the header `Origin`, and the node rejects all origins that the operator has not allowed. A page that
//! makes its own name resolve to the node is not foreign to the browser. [`OwnHosts`] stops that page.
//!
//! Source: <https://fetch.spec.whatwg.org/#http-cors-protocol>.

use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};

use super::answer::{Failure, HttpBody};
use crate::config::hosts::{OwnHosts, host_of};
use crate::config::{NodeConfig, Origin};
use crate::helpers::advertise::split;

/// The web pages that may use a node.
pub(crate) struct WebPages {
    origins: Vec<Origin>,
    hosts: OwnHosts,
}

impl WebPages {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        Self { origins: config.allowed_origins.clone(), hosts: OwnHosts::new(config) }
    }

    /// Rejects the request of a foreign page. Returns the origin of an allowed page.
    pub(super) fn check_origin<B>(&self, request: &Request<B>) -> Result<Option<HeaderValue>, Failure> {
        let headers = request.headers();
        let Some(origin) = headers.get(header::ORIGIN) else {
            // For an image or a script, a browser omits `Origin`. The page cannot read the answer, but can time it.
            return match headers.get("sec-fetch-site").filter(|site| *site != "same-origin" && *site != "none") {
                Some(_) => Err(Failure::new(ErrorCode::Denied, "a web page of another site links to this request")),
                None => Ok(None),
            };
        };
        let text = origin.to_str().unwrap_or_default();
        // A proxy can serve a page and the API under one name.
        let is_own = text.split_once("://").is_some_and(|(_, it)| Some(it) == host_of(request.uri(), headers));
        if is_own || self.is_listed(text) || self.is_listed("*") {
            return Ok(Some(origin.clone()));
        }
        let reason = format!("web pages of {origin:?} may not use this node: allow them with --allow-origin");
        Err(Failure::new(ErrorCode::Denied, reason))
    }

    /// Rejects a request whose `Host` a foreign page could own.
    pub(super) fn check_host(&self, head: &Parts) -> Result<(), Failure> {
        // A browser always sends the header.
        let Some(host) = host_of(&head.uri, &head.headers) else { return Ok(()) };
        if self.hosts.contains(host) || self.is_listed("*") {
            return Ok(());
        }
        let reason = format!(
            "the header Host has {host:?}, which is no name of this node: use its address, TLS or a token, or start it \
             with --allow-host {}",
            split(host).0
        );
        Err(Failure::new(ErrorCode::Denied, reason))
    }

    /// Adds the headers of every response. `origin` is the result of [`WebPages::check_origin`].
    pub(super) fn add_headers(&self, origin: Option<HeaderValue>, headers: &mut HeaderMap) {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let Some(origin) = origin else { return };
        if self.is_listed(origin.to_str().unwrap_or_default()) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("etag, retry-after, traceparent, tracestate, broky-stream"),
        );
        headers.insert(header::VARY, HeaderValue::from_static("origin"));
    }

    fn is_listed(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| allowed.as_str() == origin)
    }
}

/// The answer to a browser that asks whether an allowed page may send a request.
pub(super) fn preflight() -> Response<HttpBody> {
    let mut response = Response::new(HttpBody::Whole(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    let allowed = "authorization, cache-control, content-type, idempotency-key, if-match, if-none-match, last-event-id, \
                   traceparent, tracestate, broky-name";
    response.headers_mut().extend([
        (header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST")),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(allowed)),
        (header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("7200")),
    ]);
    response
}
