//! Answers the queries of the admin port: reports, metrics, and the commands that drain or remove a node.
//!
//! The crate `endpoints` has the HTTP server, which parses the requests.

pub(crate) mod answer;
pub(crate) mod metrics;
pub(crate) mod page;
pub(crate) mod report;
pub(crate) mod routes;
pub(crate) mod server;

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use self::answer::{Answer, Backend, BoxFuture, Query};
use crate::task::AbortOnDrop;
use crate::worker::{Deletion, Inbox, ToWorker, WorkerStats, group_name};
use broky_control::{Control, NoVerdict, ProposeError};
use broky_net::port::Port;
use broky_proto::id::NodeId;
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::state::NodeRefusal;
use http::{HeaderMap, StatusCode};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::advertise::split;
use crate::config::NodeConfig;

use self::report::events::keep_watching;
use self::report::{Journal, keep_history};
use crate::process::host_name;

/// How long the admin server waits for a worker's answer.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts of the node that the admin HTTP server reads.
pub(crate) struct Admin {
    pub(crate) name: String,
    pub(crate) control: Control,
    pub(crate) address: String,
    pub(crate) config: NodeConfig,
    /// The inbox of each worker thread, for requests such as `ToWorker::Logs`. Empty until the workers have started.
    pub(crate) inboxes: Arc<OnceLock<Vec<Inbox>>>,
    pub(crate) client_port: Arc<Port>,
    pub(crate) admin_port: Arc<Port>,
    pub(crate) started: Instant,
    pub(crate) journal: Journal,
}

/// Serves the requests to the admin port. Never returns.
pub(crate) async fn serve(listener: TcpListener, admin: Arc<Admin>) {
    let port = admin.admin_port.clone();
    // A port that only this machine can reach does not use TLS.
    let tls = admin.config.tls.clone().filter(|_| !admin.config.admin_listen.ip().is_loopback());
    admin.answer_peers();
    let _keeping =
        [tokio::spawn(keep_history(admin.clone())), tokio::spawn(keep_watching(admin.clone()))].map(AbortOnDrop);
    self::server::serve(listener, tls, port, admin).await;
}

impl Backend for Admin {
    fn answer(self: Arc<Self>, query: Query) -> BoxFuture<'static, Answer> {
        Box::pin(async move {
            match query {
                Query::Metrics => metrics(&self).await,
                Query::Ready => readiness(&self).await,
                Query::Status => status(&self).await,
                Query::Logs => logs(&self).await,
                Query::Overview => Answer::Json(self.overview().await),
                Query::Subscribers => Answer::Json(self.all_subscribers().await),
                Query::Groups => Answer::Json(self.all_groups().await),
                Query::Explain { key, key_partition } => match self.explain(key, key_partition).await {
                    Some(explained) => Answer::Json(explained),
                    None => Answer::text(StatusCode::SERVICE_UNAVAILABLE, "this node is in no cluster yet"),
                },
                Query::CanStop(name) => can_stop(&self, &name).await,
                Query::DeleteGroup(name) => delete_group(&self, &name).await,
                Query::Drain { node, force } => propose(&self, &node, |node| Command::Drain { node, force }).await,
                Query::Forget(name) => propose(&self, &name, |node| Command::Forget { node }).await,
            }
        })
    }

    fn authorize(&self, certificate: Option<&str>, headers: &HeaderMap) -> Result<(), Answer> {
        let access = &self.config.access;
        match access.identify(&access.credential(true, certificate, headers)) {
            Ok(user) if user.is_admin => Ok(()),
            Ok(user) => {
                access.note_denied(&user, 1, "admin");
                Err(Answer::text(StatusCode::FORBIDDEN, format_args!("{} is no admin", user.name)))
            }
            Err(refusal) => Err(Answer::text(StatusCode::UNAUTHORIZED, refusal.reason)),
        }
    }

    /// Whether the value of a `Host` header names this node. True for any IP address, `localhost`, this machine's name,
    /// and the advertised name.
    fn is_own_host(&self, host: &str) -> bool {
        let (host, _) = split(host);
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let advertised = self.config.advertise.as_deref().map(|host| split(host).0);
        bare.parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || host.eq_ignore_ascii_case(&host_name())
            || advertised.is_some_and(|advertised| host.eq_ignore_ascii_case(advertised))
    }
}

impl Admin {
    /// When the node's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub(crate) fn certificate_expires(&self) -> Option<u64> {
        let expires = self.config.tls.as_ref()?.expires();
        Some(expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }

    /// Sends a request, such as `ToWorker::Logs`, to each worker in turn, and returns the answers. `None` when a worker
    /// does not answer.
    pub(crate) async fn ask_workers<T>(&self, question: impl Fn(oneshot::Sender<T>) -> ToWorker) -> Option<Vec<T>> {
        let mut answers = Vec::new();
        for inbox in self.inboxes.get().into_iter().flatten() {
            answers.push(ask(inbox, &question).await?);
        }
        Some(answers)
    }
}

/// Sends a request to a worker, and returns the answer. `question` builds the request from the reply channel. `None`
/// when the worker does not answer within [`STATS_TIMEOUT`].
pub(crate) async fn ask<T>(inbox: &Inbox, question: impl FnOnce(oneshot::Sender<T>) -> ToWorker) -> Option<T> {
    let (answer, answered) = oneshot::channel();
    inbox.send(question(answer)).ok()?;
    tokio::time::timeout(STATS_TIMEOUT, answered).await.ok()?.ok()
}

fn unresponsive() -> Answer {
    Answer::text(StatusCode::SERVICE_UNAVAILABLE, "a worker does not answer")
}

async fn metrics(admin: &Admin) -> Answer {
    let (Some(workers), Some(groups)) = (admin.ask_workers(ToWorker::Stats).await, admin.own_groups(true).await) else {
        return unresponsive();
    };
    Answer::Metrics(metrics::collect(admin, &workers, groups))
}

async fn readiness(admin: &Admin) -> Answer {
    if let Some(reason) = admin.control.not_ready() {
        return Answer::text(StatusCode::SERVICE_UNAVAILABLE, reason);
    }
    if admin.inboxes.get().is_none() {
        return Answer::text(StatusCode::SERVICE_UNAVAILABLE, "starting");
    }
    match admin.ask_workers(ToWorker::Stats).await {
        Some(_) => Answer::text(StatusCode::OK, "ready"),
        None => unresponsive(),
    }
}

async fn status(admin: &Admin) -> Answer {
    let Some(workers) = admin.ask_workers(ToWorker::Stats).await else { return unresponsive() };
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    let cluster = admin.control.status();
    let status = serde_json::json!({
        "name": admin.name,
        "cluster_id": cluster.cluster_id,
        "address": admin.address,
        "uptime_seconds": admin.started.elapsed().as_secs_f64(),
        "certificate_expires": admin.certificate_expires(),
        "access_hash": admin.config.access.file_hash(),
        "workers": workers.len(),
        "vbuckets_led": sum(|w| w.led as u64),
        "connections": sum(|w| w.connections as u64),
        "subscriptions": sum(|w| w.subscriptions as u64),
        "pushed_messages": sum(|w| w.shard.pushed_messages),
        "delivered_messages": sum(|w| w.delivery.delivered_messages),
        "dropped_messages": sum(|w| w.delivery.dropped_messages),
        "memory_used_bytes": sum(|w| w.memory_used_bytes as u64),
        "memory_max_bytes": admin.config.memory_bytes,
        "cluster": cluster,
    });
    Answer::Json(status)
}

async fn delete_group(admin: &Arc<Admin>, name: &str) -> Answer {
    let name = match group_name(name) {
        Ok(name) => name,
        Err(refusal) => return Answer::text(StatusCode::BAD_REQUEST, refusal.reason),
    };
    match admin.delete_group(name).await {
        Deletion::Deleted => Answer::text(StatusCode::OK, "deleted"),
        Deletion::Unknown => Answer::text(StatusCode::NOT_FOUND, "no group has this name"),
        Deletion::InUse { members } => {
            Answer::text(StatusCode::CONFLICT, format_args!("the group has members: {}", members.join(", ")))
        }
        Deletion::Failed { reason } => Answer::text(StatusCode::SERVICE_UNAVAILABLE, reason),
    }
}

/// Returns one entry for each vbucket log on this node: the vbucket's number, its lineage, the first offset and the end
/// offset. Compare the answers of two nodes to see how far one node is behind the other.
async fn logs(admin: &Admin) -> Answer {
    let Some(logs) = admin.ask_workers(ToWorker::Logs).await else { return unresponsive() };
    let logs: Vec<_> =
        logs.iter().flatten().map(|log| (log.vbucket.0, log.lineage.0, log.start.0, log.end.0)).collect();
    Answer::Json(serde_json::json!(logs))
}

/// Reports whether the cluster tolerates a stop of the node called `name`. The status is 200 if the node may stop. It
/// is 409, with the reasons, if the node must not stop.
async fn can_stop(admin: &Admin, name: &str) -> Answer {
    match admin.control.may_stop(name).await {
        Ok(verdict) if verdict.obstacles.is_empty() => Answer::text(StatusCode::OK, format_args!("{name} may stop")),
        Ok(verdict) => Answer::text(StatusCode::CONFLICT, format_args!("{name} must not stop: {verdict}")),
        Err(error @ NoVerdict::UnknownNode) => Answer::text(StatusCode::NOT_FOUND, error),
        Err(error @ NoVerdict::NoLeader) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

/// Proposes an operator's command about the node called `name`.
async fn propose(admin: &Admin, name: &str, command: impl FnOnce(NodeId) -> Command) -> Answer {
    let map = admin.control.map().borrow().clone();
    let Some((node, _)) = map.nodes().find(|(_, node)| node.name == name) else {
        return Answer::text(StatusCode::NOT_FOUND, format!("no node is called {name:?}"));
    };
    match admin.control.propose(command(node)).await {
        Ok(Outcome::Node(Ok(Effect::Changed))) => Answer::text(StatusCode::OK, "done"),
        Ok(Outcome::Node(Ok(Effect::Unchanged))) => Answer::text(StatusCode::OK, "so it was already"),
        Ok(Outcome::Node(Err(NodeRefusal::Unregistered))) => Answer::text(StatusCode::NOT_FOUND, "no such node"),
        Ok(Outcome::Node(Err(refusal @ NodeRefusal::BelowMinIsr { .. }))) => {
            Answer::text(StatusCode::CONFLICT, format_args!("{refusal}; --force drains it all the same"))
        }
        Ok(Outcome::Node(Err(refusal))) => Answer::text(StatusCode::CONFLICT, refusal),
        Ok(_) => Answer::text(StatusCode::INTERNAL_SERVER_ERROR, "the answer to another question"),
        Err(error @ ProposeError::NoLeader) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, error),
        Err(error @ ProposeError::Unknown) => Answer::text(StatusCode::GATEWAY_TIMEOUT, error),
    }
}
