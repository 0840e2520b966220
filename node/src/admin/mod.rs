//! The admin port: HTTP for operators, probes and Prometheus. Clients do not use it.
//!
//! [`routes`] lists every URL with its handler, and [`json`] has the types of the answers. The crate `broky_admin` has the
//! HTTP server and the status page.

mod connections;
mod copies;
mod foreign;
mod groups;
pub mod json;
mod messages;
mod metrics;
mod mqtt;
pub(crate) mod report;
mod routes;
pub(crate) mod token;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use broky_admin::{Answer, Caller, Guard, Tls};
use broky_control::{ClusterStatus, Control};
use broky_net::port::Port;
use broky_net::tls::NodeTls;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, StatusCode, header};
use tokio::net::TcpListener;

use self::report::events::keep_watching;
use self::report::{Journal, keep_history};
use crate::access::Credential;
use crate::config::NodeConfig;
use crate::exchange::Workers;
use crate::facts::Facts;
use crate::helpers::task::{AbortOnDrop, spawn};
use crate::memory::account::Account;
use crate::ready::Readiness;
use crate::worker::Recovery;

/// The parts of the node that the admin HTTP server reads.
pub(crate) struct Admin {
    pub(crate) name: String,
    pub(crate) control: Control,
    pub(crate) address: String,
    pub(crate) config: NodeConfig,
    pub(crate) workers: Workers,
    pub(crate) client_port: Arc<Port>,
    pub(crate) account: Arc<Account>,
    pub(crate) admin_port: Arc<Port>,
    /// The file with the [`token`] for local callers without an identity, if the node has one.
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) started: Instant,
    pub(crate) journal: Journal,
    pub(crate) facts: Arc<Facts>,
    pub(crate) readiness: Arc<Readiness>,
}

/// Serves the requests to the admin port, if the node has one. Never returns.
pub(crate) async fn serve(listener: Option<TcpListener>, admin: Arc<Admin>) {
    let port = admin.admin_port.clone();
    let tls = match admin.config.tls.clone() {
        Some(tls) if admin.tls().is_some() => Tls::Required(tls),
        Some(tls) => Tls::Offered(tls),
        None => Tls::Off,
    };
    let _keeping = [spawn(keep_history(admin.clone())), spawn(keep_watching(admin.clone()))].map(AbortOnDrop);
    let Some(listener) = listener else { return std::future::pending().await };
    let routes = routes::routes(&admin);
    let guard = Arc::new(Admission { hosts: foreign::Hosts::new(&admin), admin });
    broky_admin::serve(listener, tls, port, guard, routes).await;
}

/// Checks the user and the header `Host` of each request.
struct Admission {
    admin: Arc<Admin>,
    hosts: foreign::Hosts,
}

impl Guard for Admission {
    fn admit<'a>(&'a self, head: &'a Parts, caller: &'a Caller, is_open: bool) -> BoxFuture<'a, Result<(), Answer>> {
        Box::pin(async move {
            self.hosts.check(head)?;
            if is_open {
                return Ok(());
            }
            if head.headers.contains_key(header::AUTHORIZATION) {
                self.admin.config.access.refresh().await;
            }
            self.admin.authorize(caller, &head.headers)
        })
    }
}

impl Admin {
    /// The certificate of an admin port that requires TLS. A port that only this machine can reach does not.
    fn tls(&self) -> Option<&Arc<NodeTls>> {
        self.config.tls.as_ref().filter(|_| !self.config.admin_listen.ip().is_loopback())
    }

    /// The cluster as this node sees it, with the readiness of the whole node. `recovery` is that of this node.
    fn cluster(&self, recovery: &Recovery) -> ClusterStatus {
        ClusterStatus { waiting_for: self.readiness.obstacle_besides_workers(recovery), ..self.control.status() }
    }

    /// Checks that the client is an admin user, if the node has an access file or TLS. `headers` can contain a token.
    fn authorize(&self, caller: &Caller, headers: &HeaderMap) -> Result<(), Answer> {
        let access = &self.config.access;
        // The certificate of a node needs no entry in the access file, because it already opens the port for nodes.
        if caller.is_node || !self.config.has_identities() {
            return Ok(());
        }
        let credential = access.credential(true, caller.certificate.as_deref(), headers);
        // Each local command begins with this refusal, so it does not count as a failed login.
        if let Some(file) = self.token_file.as_ref().filter(|_| caller.is_local && credential == Credential::Nothing) {
            return Err(token::refusal(file));
        }
        match access.identify(&credential) {
            Ok(user) if user.is_admin => Ok(()),
            Ok(user) => {
                access.note_denied(&user, 1, "admin");
                Err(Answer::text(StatusCode::FORBIDDEN, format_args!("{} is no admin", user.name)))
            }
            Err(refusal) => Err(Answer::text(StatusCode::UNAUTHORIZED, refusal.reason)),
        }
    }

    /// When the node's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub(crate) fn certificate_expires(&self) -> Option<u64> {
        let expires = self.config.tls.as_ref()?.expires();
        Some(expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }
}
