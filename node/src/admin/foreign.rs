//! Keeps foreign web pages away from the admin port. An operator's browser can reach that port on their behalf.
//!
//! A page can make its own host name resolve to this machine (DNS rebinding). The browser then lets the page read the
//! answers, but the header `Host` still names the page. So without TLS, `Host` must name this node. With TLS, the
//! browser itself rejects a certificate that lacks the page's name.
//!
//! A page can also post a form directly to this node's address. The browser then names the page in the header `Origin`.

use broky_admin::{Answer, Kind};
use broky_proto::error::{CAUSE_METADATA, Cause};
use http::request::Parts;
use http::{StatusCode, header};

use super::Admin;
use crate::config::hosts::{OwnHosts, host_of};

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

    /// Rejects a request whose `Host` a foreign page could own. A request without `Host` is not from a browser.
    pub(super) fn check(&self, head: &Parts) -> Result<(), Answer> {
        if let (Some(own), Some(host)) = (&self.own, host_of(&head.uri, &head.headers))
            && !own.contains(host)
            && !self.is_exempt(head)
        {
            let reason = format!(
                "the Host header names no host of this node: use its address or TLS, or start it with --allow-host {}",
                crate::helpers::advertise::split(host).0
            );
            let cause = (CAUSE_METADATA, Cause::ForeignHost.name().to_owned());
            return Err(Answer::Refusal(StatusCode::FORBIDDEN, reason, cause));
        }
        Ok(())
    }

    /// Whether a request may name any host. Load balancers, Prometheus and scripts use names that the node cannot know.
    fn is_exempt(&self, head: &Parts) -> bool {
        // Browsers send this header with every request, and other programs rarely do.
        let is_program = !head.headers.contains_key(header::ACCEPT_LANGUAGE);
        match head.uri.path() {
            "/healthz" | "/readyz" => is_program,
            "/messages" => false,
            _ => is_program && !self.is_loopback && head.method.is_safe(),
        }
    }
}

/// Rejects a request whose `Origin` differs from its `Host`, if its route changes something, or shows messages.
pub(super) fn check_origin(kind: Kind, head: &Parts) -> Result<(), Answer> {
    let host = host_of(&head.uri, &head.headers).unwrap_or_default();
    let origin = head.headers.get(header::ORIGIN).map(|origin| origin.to_str().unwrap_or_default());
    let is_foreign =
        origin.is_some_and(|origin| origin.split_once("://").is_none_or(|(_, authority)| authority != host));
    if is_foreign && kind != Kind::Read {
        return Err(Answer::text(StatusCode::FORBIDDEN, "the Origin header names a web page of another host"));
    }
    Ok(())
}
