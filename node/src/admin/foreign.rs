//! Keeps foreign web pages away from the admin port. An operator's browser can reach that port on their behalf.
//!
//! A page can make its own host name resolve to this machine (DNS rebinding). The browser then lets the page read the
//! answers, but the header `Host` still names the page. So without TLS, `Host` must name this node. With TLS, the
//! browser itself rejects a certificate that lacks the page's name.
//!
//! A page can also post a form directly to this node's address. The browser then names the page in the header `Origin`.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header};

use super::Admin;
use super::routes::Answer;
use crate::hosts::{OwnHosts, host_of};

/// The `Host` headers that the admin port accepts.
pub(super) struct Hosts {
    /// `None` with TLS.
    own: Option<OwnHosts>,
    is_loopback: bool,
}

impl Hosts {
    pub(super) fn new(admin: &Admin) -> Self {
        let own = admin.tls().is_none().then(|| OwnHosts::new(&admin.config));
        Self { own, is_loopback: admin.config.admin_listen.ip().is_loopback() }
    }

    /// Whether a request may name any host. Load balancers, Prometheus and scripts use names that the node cannot know.
    fn is_exempt(&self, request: &Request) -> bool {
        // Browsers send this header with every request, and other programs rarely do.
        let is_program = !request.headers().contains_key(header::ACCEPT_LANGUAGE);
        match request.uri().path() {
            "/healthz" | "/readyz" => is_program,
            "/messages" => false,
            _ => is_program && !self.is_loopback && request.method().is_safe(),
        }
    }
}

/// Rejects a request whose `Host` a foreign page could own. A request without `Host` is not from a browser.
pub(super) async fn check_host(State(hosts): State<Arc<Hosts>>, request: Request, next: Next) -> Response {
    if let (Some(own), Some(host)) = (&hosts.own, host_of(request.uri(), request.headers()))
        && !own.contains(host)
        && !hosts.is_exempt(&request)
    {
        let reason = format!(
            "the Host header names no host of this node: use its address or TLS, or start it with --allow-host {}",
            crate::advertise::split(host).0
        );
        return Answer::text(StatusCode::FORBIDDEN, reason).into_response();
    }
    next.run(request).await
}

/// Rejects a request whose `Origin` differs from its `Host`. Every route that changes something, or shows messages,
/// needs this check.
pub(super) async fn check_origin(request: Request, next: Next) -> Response {
    let host = host_of(request.uri(), request.headers()).unwrap_or_default();
    let origin = request.headers().get(header::ORIGIN).map(|origin| origin.to_str().unwrap_or_default());
    if origin.is_some_and(|origin| origin.split_once("://").is_none_or(|(_, authority)| authority != host)) {
        return Answer::text(StatusCode::FORBIDDEN, "the Origin header names a web page of another host")
            .into_response();
    }
    next.run(request).await
}
