//! `GET /messages`: shows the content of messages. The list of jobs has the same guards.
//!
//! The other routes admit a node's certificate, and any caller while there is neither TLS nor an access file. This route always
//! identifies its caller as the client port does, and needs the permission to subscribe to the pattern. So it shows nothing
//! that the caller could not subscribe to.
//!
//! A browser can reach a loopback port on behalf of a foreign web page. So the route has the `Origin` check
//! of a `POST`. It also rejects requests that the browser marks as coming from another site, because the duration of a
//! search reveals whether a key exists.

use std::net::IpAddr;
use std::sync::Arc;

use broky_admin::{Answer, Call};
use broky_delivery::Pattern;
use http::StatusCode;
use tokio::sync::Semaphore;

use super::Admin;
use super::report::messages::{FOUND_MAX, Wanted};
use crate::access::User;
use crate::gateway::Query;

/// A node gathers at most this many searches at a time.
const SEARCHES_MAX: usize = 4;
/// The number of messages without `limit`.
const LIMIT_DEFAULT: usize = 20;

/// The permits for [`list`].
pub(super) fn searches() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(SEARCHES_MAX))
}

pub(super) async fn list(admin: Arc<Admin>, call: Call, searches: Arc<Semaphore>) -> Answer {
    let wanted = check(&admin, &call);
    match (wanted, searches.try_acquire()) {
        (Ok(wanted), Ok(_permit)) => Answer::json(&admin.all_messages(wanted).await),
        (Err(refusal), _) => refusal,
        (Ok(_), Err(_)) => Answer::text(
            StatusCode::TOO_MANY_REQUESTS,
            format_args!("{SEARCHES_MAX} searches are running: retry in a second"),
        ),
    }
}

/// Identifies the sender of a request for the content of messages.
pub(super) fn reader(admin: &Admin, call: &Call) -> Result<Arc<User>, Answer> {
    if call.head.headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
        return Err(Answer::text(StatusCode::FORBIDDEN, "the request comes from a web page of another site"));
    }
    let config = &admin.config;
    if config.tls.is_none() && is_wider(config.admin_listen.ip(), config.listen.ip()) {
        let reason =
            "only this machine can reach the client port, so an admin port for other machines shows no messages";
        return Err(Answer::text(StatusCode::FORBIDDEN, reason));
    }
    let access = &config.access;
    // On a node with TLS, a caller without an identity has no rights, although a loopback port has no TLS.
    let credential = access.credential(config.tls.is_some(), call.certificate.as_deref(), &call.head.headers);
    access.identify(&credential).map_err(|refusal| Answer::text(StatusCode::UNAUTHORIZED, refusal.reason))
}

/// Reads the request, and checks that its sender may see the messages.
fn check(admin: &Admin, call: &Call) -> Result<Wanted, Answer> {
    let user = reader(admin, call)?;
    let wanted = parse(&call.query).map_err(|reason| Answer::text(StatusCode::BAD_REQUEST, reason))?;
    admin
        .config
        .access
        .check_patterns(&user, &[wanted.pattern.clone().into()])
        .map_err(|refusal| Answer::text(StatusCode::FORBIDDEN, refusal.reason))?;
    Ok(wanted)
}

/// Whether other machines can reach the admin port, but not the client port.
pub(super) fn is_wider(admin: IpAddr, clients: IpAddr) -> bool {
    clients.is_loopback() && !admin.is_loopback()
}

/// Reads `pattern=P&from=F&limit=N`. The error names the wrong parameter.
fn parse(query: &str) -> Result<Wanted, String> {
    let query = Query::parse(query);
    let pattern = query.first("pattern").ok_or("?pattern= is missing")?.to_vec();
    Pattern::parse(&pattern).map_err(|error| format!("the pattern is not valid: {error}"))?;
    let is_for_retained = match query.first("from") {
        None | Some(b"newest") => false,
        Some(b"retained") => true,
        Some(_) => return Err("from must be newest or retained".to_owned()),
    };
    let number = |digits| str::from_utf8(digits).ok()?.parse().ok();
    let limit = query.first("limit").map_or(Some(LIMIT_DEFAULT), number);
    let limit = limit.filter(|limit| (1..=FOUND_MAX).contains(limit));
    Ok(Wanted { pattern, is_for_retained, limit: limit.ok_or(format!("limit must be 1 to {FOUND_MAX}"))? })
}
